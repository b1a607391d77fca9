"""Orthogonalizes a merged delta, so that its few largest singular values no longer dominate the outer step.

    G = X X^T / |X X^T|        X' = (G + zero I) (G + pole I)^-1 X, scaled to the norm of X

All norms are Frobenius norms. Exact orthogonalization, as in IsoLoCo (arXiv 2607.03011), multiplies X by G^(-1/2), and
needs an eigendecomposition. This rational function follows it roughly, and needs one Cholesky factorization. It has the
form of one QDWH step (Nakatsukasa, Bai and Gygi, 2010).

X is a matrix, or a *band* of one (bands.py). docs/internals/numerics.md, section 6, has the exact rule.
"""

from functools import partial
from itertools import combinations_with_replacement
from math import sqrt
from typing import NamedTuple

import numpy as np

from atoll.method.cholesky import Cholesky, MapJobs, map_serially, tiles

GAIN_MAX = 50.0
"""Factor by which the weakest directions grow relative to the strongest, at full power. It equals zero / pole."""
CENTER = 0.007
"""Geometric mean of the zero and the pole. A direction with this eigenvalue of G grows by the root of the gain."""
CENTER_ROWS_MIN = 64
"""A band with fewer rows, such as a LoRA adapter, has larger eigenvalues of G. Its center rises in proportion."""
UPDATE_RATIO_FROM = 0.003
UPDATE_RATIO_TO = 0.02
"""Range of |delta| / |weights| over which orthogonalization fades in, if `update_ratio_gate` is set."""
COSINE_FROM = 0.5
COSINE_TO = 0.8
"""Range of cos(delta, momentum) over which orthogonalization fades out. A tuned pretraining has lower cosines."""
MOMENTUM_MIN = 1e-12
"""Norm below which momentum counts as zero. An idle expert's momentum decays until its squares underflow."""
NORM_MIN = 1e-15
NORM_MAX = 1e15
"""Range of a band's norm in which its squares are safe in fp32."""
# The sizes of the jobs that threads share. They affect the rounding.
GRAM_TILE_ROWS = 512
BLOCK_VALUES = 2**18
BLOCK_LENGTH_MIN = 512


class BandValues(NamedTuple):
    """Views of one band, or of a block of its columns: fp32 [rows, length]."""

    delta: np.ndarray
    momentum: np.ndarray
    weights: np.ndarray | None = None
    """The parameters, if the update ratio gates the rule."""

    def blocks(self) -> list[BandValues]:
        """Cut the band along its length. The cut depends only on its shape, so threads change no result (R17)."""
        rows, length = self.delta.shape
        return [self._columns(columns) for columns in tiles(length, block_length(rows))]

    def _columns(self, columns: slice) -> BandValues:
        weights = None if self.weights is None else self.weights[:, columns]
        return BandValues(self.delta[:, columns], self.momentum[:, columns], weights)


class _Sums(NamedTuple):
    """The dot products from which the gates follow."""

    delta_squared: float
    momentum_squared: float
    delta_dot_momentum: float
    weights_squared: float


def block_length(rows: int) -> int:
    """Return the number of columns that a thread solves at once."""
    return max(BLOCK_LENGTH_MIN, BLOCK_VALUES // rows)


def orthogonalize(band: BandValues, power: float, map_jobs: MapJobs = map_serially) -> None:
    """Orthogonalize a band's delta in place. It stays as it is if the gates are closed, or the factorization fails.

    Args:
        band: The band, with rows <= length.
        power: The strength of the rule before its gates, from 0 to 1.
        map_jobs: Spreads the work over threads.
    """
    blocks = band.blocks()
    block_sums, column_maxima = zip(*map_jobs(_measure, blocks), strict=True)
    sums = _Sums(*(sum(terms) for terms in zip(*block_sums, strict=True)))
    norm = sqrt(sums.delta_squared)
    if not NORM_MIN < norm < NORM_MAX or not np.isfinite(sums).all():
        return
    gain = GAIN_MAX ** (power * _gate(sums))
    if gain == 1:
        return
    center = CENTER * max(1, CENTER_ROWS_MIN / len(band.delta))
    pole = center / sqrt(gain)
    zero = center * sqrt(gain)
    try:
        gram = _normalized_gram(band.delta, norm, map_jobs)
        np.fill_diagonal(gram, gram.diagonal() + pole)
        factorization = Cholesky(gram, map_jobs)
    except np.linalg.LinAlgError, MemoryError:
        return
    new_norm = sqrt(sum(map_jobs(partial(_amplify, factorization, zero - pole), blocks)))
    map_jobs(partial(_rescale, norm / new_norm, max(column_maxima)), blocks)


def _measure(block: BandValues) -> tuple[_Sums, float]:
    """Return a block's dot products, and the largest norm of a column of its delta."""
    column_squares = _column_dots(block.delta, block.delta)
    sums = _Sums(
        delta_squared=float(column_squares.sum()),
        momentum_squared=_dot(block.momentum, block.momentum),
        delta_dot_momentum=_dot(block.delta, block.momentum),
        weights_squared=0.0 if block.weights is None else _dot(block.weights, block.weights),
    )
    return sums, sqrt(column_squares.max())


def _gate(sums: _Sums) -> float:
    """Return how much to orthogonalize a band, from 0 (not at all) to 1 (fully).

    Orthogonalization would slow down training that is limited only by its learning rate. There are two signs of that,
    and each lowers the result:

    - The delta points in the direction of its momentum, round after round.
    - The delta is tiny compared to its weights, as in a fine-tuning.
    """
    norm = sqrt(sums.delta_squared)
    momentum_norm = sqrt(sums.momentum_squared)
    update_ratio = norm / sqrt(sums.weights_squared) if sums.weights_squared else np.inf
    cosine = sums.delta_dot_momentum / norm / momentum_norm if momentum_norm > MOMENTUM_MIN else 0.0
    ratio_gate = np.interp(update_ratio, (UPDATE_RATIO_FROM, UPDATE_RATIO_TO), (0, 1))
    cosine_gate = np.interp(cosine, (COSINE_FROM, COSINE_TO), (1, 0))
    return float(ratio_gate * cosine_gate)


def _normalized_gram(delta: np.ndarray, norm: float, map_jobs: MapJobs) -> np.ndarray:
    """Return the lower triangle of G. Its eigenvalues are at most 1, so the pole bounds its condition number."""
    rows = len(delta)
    gram = np.zeros((rows, rows), np.float32)

    def fill_tile(position: tuple[slice, slice]) -> float:
        earlier, later = position
        tile = delta[later] @ delta[earlier].T
        tile /= norm**2  # Otherwise its squares could overflow.
        gram[later, earlier] = tile
        copies = 1 if later == earlier else 2
        return copies * _dot(tile, tile)

    positions = list(combinations_with_replacement(tiles(rows, GRAM_TILE_ROWS), 2))
    squares = map_jobs(fill_tile, positions)
    gram /= sqrt(sum(squares))
    return gram


def _amplify(factorization: Cholesky, factor: float, block: BandValues) -> float:
    """Add `factor` (G + pole I)^-1 X to a block, and return its new squared norm.

    Pruned weights must stay pruned. So a value that is zero in both the delta and the momentum remains zero. A value
    that quantization has rounded to zero still has momentum from earlier merges, and may move.
    """
    amplified = block.delta * np.float32(factor)
    factorization.solve(amplified)
    amplified += block.delta
    has_moved = block.delta != 0
    if not has_moved.all():
        amplified *= has_moved | (block.momentum != 0)
    block.delta[:] = amplified
    return _dot(amplified, amplified)


def _rescale(scale: float, column_norm_max: float, block: BandValues) -> None:
    """Scale a block, but let no column exceed the longest one of the original band.

    In an output layer, each column belongs to one token, and Adam moves all unused tokens in one direction, at full
    speed. Orthogonalization shrinks that direction, and gives its norm to the few tokens that are used. Without this
    limit, their step causes a loss spike.
    """
    column_norms = np.sqrt(_column_dots(block.delta, block.delta))
    with np.errstate(divide="ignore"):
        scales = np.minimum(scale, column_norm_max / column_norms)
    np.multiply(block.delta, scales.astype(np.float32), out=block.delta)


def _column_dots(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    return np.asarray(np.einsum("ij,ij->j", a, b), np.float64)


def _dot(a: np.ndarray, b: np.ndarray) -> float:
    return float(np.einsum("ij,ij->", a, b))
