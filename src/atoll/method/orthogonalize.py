"""Orthogonalizes a merged delta, so that its few largest singular values no longer dominate the outer step.

    X = U S V^T        X' = U S^(1 - power) V^T, scaled to the Frobenius norm of X

With a power of 1 this is close to IsoLoCo (arXiv 2607.03011). Decomposing a large matrix would take too long, so X is a
*band* of it (bands.py). docs/internals/numerics.md, section 6, has the exact rule.
"""

from __future__ import annotations

from math import sqrt

import numpy as np

NOISE_FLOOR = 0.01
"""Singular values far below this share of the largest one count as noise, and are not amplified. For comparison, the
noise from rounding to bf16 stays below 0.002."""
UPDATE_RATIO_FROM = 0.003
UPDATE_RATIO_TO = 0.02
"""Range of |delta| / |weights| over which orthogonalization fades in, if `update_ratio_gate` is set."""
COSINE_FROM = 0.5
COSINE_TO = 0.8
"""Range of cos(delta, momentum) over which orthogonalization fades out. A tuned pretraining has lower cosines."""
MOMENTUM_MIN = 1e-12
"""Norm below which momentum counts as zero. An idle expert's momentum decays until its squares underflow."""
BLOCK_VALUES = 2**18
BLOCK_LENGTH_MIN = 2048


def orthogonalize(band: np.ndarray, momentum: np.ndarray, power: float) -> None:
    """Orthogonalize an fp32 view [rows, length] in place. Nothing changes if the decomposition fails.

    Pruned weights must stay pruned. So a value that is zero in both `band` and `momentum` remains zero. A value that
    quantization has rounded to zero still has momentum from earlier merges, and may move.

    Pass the band with rows <= length, which takes the least time and memory.
    """
    with np.errstate(all="ignore"):
        dense_blocks = (_dense(block) for block in _blocks(band))
        gram = sum(block @ block.T for block in dense_blocks)
        mixer = _mixer(np.asarray(gram), power)
        if mixer is None:
            return
        squares = 0.0
        is_masked = False
        for block, block_momentum in zip(_blocks(band), _blocks(momentum), strict=True):
            mixed = np.matmul(mixer, _dense(block), out=np.empty_like(block))
            is_zero = block == 0
            if is_zero.any():
                may_move = ~is_zero | (block_momentum != 0)
                mixed *= may_move
                is_masked = True
            block[:] = mixed
            squares += _dot(mixed, mixed)
        if is_masked and squares:
            # Masking has shortened the band, so restore its original norm.
            band *= np.float32(sqrt(np.trace(gram) / squares))


def max_column_norm(band: np.ndarray) -> float:
    """Return the largest norm of a column. In an embedding or an output layer, each column belongs to one token."""
    return float(_column_norms(band).max())


def clip_columns(band: np.ndarray, norm_max: float) -> None:
    """Shorten the columns of an orthogonalized band that exceed `norm_max`, its `max_column_norm` from before.

    Adam moves all unused tokens of an output layer in one direction, at full speed. Orthogonalization shrinks that
    direction, and gives its norm to the few tokens that are used. Without this limit, their step causes a loss spike.
    """
    norms = _column_norms(band)
    too_long = np.flatnonzero(norms > norm_max)
    band[:, too_long] *= np.float32(norm_max) / norms[too_long]


def _column_norms(band: np.ndarray) -> np.ndarray:
    with np.errstate(all="ignore"):
        return np.asarray(np.sqrt(np.einsum("ij,ij->j", band, band)))


def _blocks(band: np.ndarray) -> list[np.ndarray]:
    """Cut a band along its length, so that a thread needs little memory and its work stays in the cache."""
    length = max(BLOCK_LENGTH_MIN, BLOCK_VALUES // len(band))
    return [band[:, start : start + length] for start in range(0, band.shape[1], length)]


def _dense(block: np.ndarray) -> np.ndarray:
    """Return a block that BLAS can read. Only matrices that are stacked along the last axis need a copy."""
    return block if block.itemsize in block.strides else block.copy()


def _dot(a: np.ndarray, b: np.ndarray) -> float:
    return float(np.einsum("ij,ij->", a, b))


def _mixer(gram: np.ndarray, power: float) -> np.ndarray | None:
    """Return M = U diag(gains) U^T, so that M @ X is the orthogonalized band; None if X is zero or not finite.

    `gram` is X X^T = U S^2 U^T, which is far cheaper to decompose than X.
    """
    if not 0 < np.trace(gram) < np.inf:
        return None
    try:
        squares, vectors = np.linalg.eigh(gram)
    except np.linalg.LinAlgError:
        return None
    root = vectors * np.sqrt(_gains(squares, power))
    mixer: np.ndarray = root @ root.T
    return mixer if np.isfinite(mixer).all() else None


def _gains(squares: np.ndarray, power: float) -> np.ndarray:
    """Return the factor of each singular value, given their squares in ascending order.

    A singular value s, relative to the largest, gets the factor s^-power. Around NOISE_FLOOR, that factor fades
    smoothly to 1, so that a rounding error cannot cause a jump. Finally, all factors are scaled to preserve the norm.
    """
    relative = np.maximum(squares.astype(np.float64) / squares[-1], 1e-30)
    is_signal = relative**2 / (relative**2 + NOISE_FLOOR**4)
    gains = 1 + (relative ** (-power / 2) - 1) * is_signal
    norm_correction = np.sqrt(relative.sum() / (relative * gains**2).sum())
    corrected: np.ndarray = gains * norm_correction
    return corrected.astype(np.float32)


def strength(band: np.ndarray, momentum: np.ndarray, weights: np.ndarray | None = None) -> float:
    """Return how much to orthogonalize a band, from 0 (not at all) to 1 (fully).

    Orthogonalization would slow down training that is limited only by its learning rate. There are two signs of that,
    and each lowers the result:

    - The band points in the direction of its momentum, round after round.
    - The band is tiny compared to its `weights`, as in a fine-tuning. This check is skipped if `weights` is None.
    """

    def dot(a: np.ndarray, b: np.ndarray) -> np.float64:
        return np.float64(sum(map(_dot, _blocks(a), _blocks(b))))

    with np.errstate(all="ignore"):
        norm = np.sqrt(dot(band, band))
        momentum_norm = np.sqrt(dot(momentum, momentum))
        update_ratio = np.inf if weights is None else norm / np.sqrt(dot(weights, weights))
        cosine = dot(band, momentum) / norm / momentum_norm if momentum_norm > MOMENTUM_MIN else 0.0
    ratio_gate = np.interp(np.nan_to_num(update_ratio), (UPDATE_RATIO_FROM, UPDATE_RATIO_TO), (0, 1))
    cosine_gate = np.interp(np.nan_to_num(cosine), (COSINE_FROM, COSINE_TO), (1, 0))
    return float(ratio_gate * cosine_gate)
