"""Orthogonalization by an SVD in fp64, where the syncer uses a Cholesky solve in fp32 (section 6)."""

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from tools.audit.arithmetic import Layout

TOLERANCE = 1e-3
"""Largest error of an orthogonalized band, as a share of its norm. BLAS does not give the same bits everywhere."""
NORM_MIN = 1e-12
"""Smaller norms count as this one, because the syncer's Gram matrix underflows in fp32."""


def bands(layout: Layout, matrices: Sequence[Sequence[int] | None], band_rows: int) -> Iterator[Tensor]:
    """Yield the positions of every band in a flat fragment, with the shape [rows, columns]."""
    start = 0
    for (_, size, _), shape in zip(layout, matrices, strict=False):
        if shape:
            stack = torch.arange(start, start + size).view(shape).permute(0, 2, 4, 1, 3).flatten(0, 2)
            for matrix in stack:
                yield from _bands_of_matrix(matrix, band_rows)
        start += size


def _bands_of_matrix(matrix: Tensor, band_rows: int) -> Iterator[Tensor]:
    wide = matrix if len(matrix) <= len(matrix.T) else matrix.T
    rows = len(wide)
    count = math.ceil(rows / band_rows)
    for index in range(count):
        yield wide[rows * index // count : rows * (index + 1) // count]


def orthogonalized(band: Tensor, weights: Tensor, momentum: Tensor, power: float, gate: bool = True) -> Tensor:
    """Return a band with evener singular values, at the same norm. `weights` and `momentum` are the same band's."""
    if gate:
        update_ratio = torch.nan_to_num(band.double().norm() / weights.double().norm())
        power *= _ramp(update_ratio, 0.003, 0.02)
    if momentum.norm() > NORM_MIN:
        cosine = torch.nan_to_num((band.double() * momentum).sum() / band.double().norm() / momentum.double().norm())
        power *= 1 - _ramp(cosine, 0.5, 0.8)
    left, singular_values, right = torch.linalg.svd(band.double(), full_matrices=False)
    eigenvalues = singular_values**2 / (singular_values**2).norm()
    root_gain = 50 ** (power / 2)
    center = 0.007 * max(1, 64 / len(singular_values))
    flattened = singular_values * (eigenvalues + center * root_gain) / (eigenvalues + center / root_gain)
    is_used = (band != 0) | (momentum != 0)
    result = (left * flattened) @ right * is_used
    return result * (singular_values.norm() / result.norm())


def _ramp(value: Tensor, low: float, high: float) -> float:
    """Return 0 up to `low` and 1 from `high` on, with a straight line between them."""
    return float(((value - low) / (high - low)).clamp(0, 1))


def clipped(band: Tensor, original: Tensor) -> Tensor:
    """Shorten each vector along the shorter side to the longest one of `original`."""
    short_side = int(band.shape[0] > band.shape[1])
    longest = original.double().norm(dim=short_side).max()
    return band * (longest / band.norm(dim=short_side, keepdim=True)).clamp(max=1)
