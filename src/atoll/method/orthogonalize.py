"""Orthogonalizes a merged delta, so that a few sharp directions no longer limit the outer step.

    X = U S V^T        X' = U S^(1 - power) V^T, scaled to the Frobenius norm of X

With a power of 1 this is close to IsoLoCo (arXiv 2607.03011). Decomposing a large matrix would take too long, so X is a
*band* of its rows. docs/internals/numerics.md, section 6, has the exact rule.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from math import prod

import numpy as np

from atoll.tensors.layout import PARAMETER, PYTORCH, TensorSpec

NOISE_FLOOR = 0.01
"""Singular values far below this share of the largest are not amplified. Rounding to bf16 stays below 0.002."""
UPDATE_RATIO_FROM, UPDATE_RATIO_TO = 0.003, 0.02
"""Range of |delta| / |weights| over which orthogonalization fades in. Tuned learning rates are mostly above it."""
COSINE_FROM, COSINE_TO = 0.5, 0.8
"""Range of cos(delta, momentum) over which orthogonalization fades out. Tuned pretraining stays below it."""
MOMENTUM_MIN = 1e-12
"""Norm below which momentum counts as zero. An idle expert's momentum decays until its squares underflow."""


def matrix_shape(tensor: TensorSpec) -> tuple[int, int] | None:
    """Return (rows, columns) of the matrices that a tensor holds end to end; None if it is not orthogonalized.

    A shape does not say whether it is a convolution, a set of attention heads, or a stack of layers or experts. The
    split with the largest possible rank is right for the layouts of PyTorch and Flax. In Flax, the first dimension
    counts rows only if it is the largest, so that stacked adapters of low rank stay apart too.
    """
    shape, is_flax = tensor.whole.shape, tensor.whole.framework != PYTORCH
    if tensor.kind != PARAMETER:
        return None
    first = 2 if is_flax and len(shape) > 2 and shape[0] < max(shape) else 1
    splits = [(shape[at - 1], prod(shape[at:])) for at in range(first, len(shape))]
    return max((split for split in splits if min(split) > 1), key=min, default=None)


def bands(values: np.ndarray, start: int, shape: tuple[int, int], band_rows: int) -> Iterator[np.ndarray]:
    """Yield views [rows, columns] of the whole rows in `values`, which begin at position `start` of their tensor.

    No band spans two matrices of a stack. The work per value follows a band's shorter side, so a narrow matrix is not
    divided.
    """
    rows, columns = shape
    first, last = -(-start // columns), (start + len(values)) // columns
    if last <= first:
        return
    whole = values[first * columns - start : last * columns - start].reshape(-1, columns)
    borders = [first, *range((first // rows + 1) * rows, last, rows), last]
    for low, high in pairwise(borders):
        count = 1 if columns <= band_rows else -(-(high - low) // band_rows)
        yield from np.array_split(whole[low - first : high - first], count)


def orthogonalize(band: np.ndarray, momentum: np.ndarray, power: float) -> None:
    """Orthogonalize an fp32 matrix in place. Nothing changes if the decomposition fails.

    A weight that has never moved may be masked or pruned, so it stays. Quantization makes zeros too, but those differ
    from merge to merge, which shows in the momentum.
    """
    wide = band if band.shape[0] <= band.shape[1] else band.T
    with np.errstate(all="ignore"):
        gram = wide @ wide.T
        try:
            squares, vectors = np.linalg.eigh(gram)
        except np.linalg.LinAlgError:
            return
        mixer = (vectors * _gains(squares, power)) @ vectors.T
        mixed = mixer @ band if wide is band else band @ mixer
        if (band == 0).any():
            mixed *= (band != 0) | (momentum != 0)
            mixed *= np.linalg.norm(band) / np.linalg.norm(mixed)
    if np.isfinite(mixed).all():
        band[:] = mixed


def _gains(squares: np.ndarray, power: float) -> np.ndarray:
    """Return the factor of each singular value, given their squares in ascending order.

    The floor is smooth, so that rounding errors cannot flip the result.
    """
    relative = np.maximum(squares.astype(np.float64) / squares[-1], 1e-30)
    is_signal = relative**2 / (relative**2 + NOISE_FLOOR**4)
    gains = 1 + (relative ** (-power / 2) - 1) * is_signal
    kept: np.ndarray = gains * np.sqrt(relative.sum() / (relative * gains**2).sum())
    return kept.astype(np.float32)


def _strength(band: np.ndarray, weights: np.ndarray, momentum: np.ndarray) -> float:
    """Return how much to orthogonalize a band, from 0 to 1.

    A band that barely moves its weights, or keeps its direction from round to round, is limited by the learning rate,
    not by sharp directions. Orthogonalization would only slow it down.
    """
    with np.errstate(all="ignore"):
        norm, momentum_norm = np.linalg.norm(band), np.linalg.norm(momentum)
        update_ratio = norm / np.linalg.norm(weights)
        cosine = np.vdot(band, momentum) / norm / momentum_norm if momentum_norm > MOMENTUM_MIN else 0.0
    moves = np.interp(np.nan_to_num(update_ratio), (UPDATE_RATIO_FROM, UPDATE_RATIO_TO), (0, 1))
    turns = np.interp(np.nan_to_num(cosine), (COSINE_FROM, COSINE_TO), (1, 0))
    return float(moves * turns)


def orthogonalize_values(
    values: np.ndarray,
    weights: np.ndarray,
    momentum: np.ndarray,
    tensor: TensorSpec,
    start: int,
    band_rows: int,
    power: float,
) -> None:
    """Orthogonalize the fp32 delta `values` in place. All three arrays begin at position `start` of `tensor`."""
    if (shape := matrix_shape(tensor)) is not None:
        parts = (bands(each, tensor.start + start, shape, band_rows) for each in (values, weights, momentum))
        for band, own, before in zip(*parts, strict=True):
            if strength := _strength(band, own, before):
                orthogonalize(band, before, power * strength)
