"""Divides the matrices of a fragment into *bands*, which are orthogonalized one by one (orthogonalize.py).

A band is a part of its matrix's shorter side: rows of a wide matrix, or columns of a tall one. Its *rows* always count
along that side. The work per value grows with their number, and the loss falls.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise, product
from math import prod
from typing import NamedTuple

import numpy as np

from atoll.tensors.layout import PARAMETER, PYTORCH, Fragment, Layout, TensorSpec

BAND_ROWS = (64, 128, 256, 512, 1024)
"""The widths from which a syncer chooses."""
FIRST_ROWS = 128
"""The width with which a run begins. Its bands take about as long as the rest of a merge."""
BAND_VALUES_MAX = 2**24
"""Longer bands are cut, so that one embedding does not keep all other cores waiting."""
SHARE_ENOUGH = 1 / 4
"""Share of the shorter side that the widest bands have at a width of 4,096. Below it, the syncer warns."""
PASS_NS = 6.0
PRODUCT_NS = 0.07
DECOMPOSITION_NS = 0.5
"""Measured time per value, per value and row, and per cubed row. Only their ratios matter."""


class Matrices(NamedTuple):
    """The shape of a tensor as a stack of matrices. `outer`, `between` and `inner` count matrices."""

    outer: int
    rows: int
    between: int
    columns: int
    inner: int


class Band(NamedTuple):
    """A band of the tensor that begins at `start` of its fragment."""

    start: int
    matrices: Matrices
    place: tuple[int, slice, int, slice, int]
    size: int

    def of(self, values: np.ndarray) -> np.ndarray:
        """Return the band as a view [rows, length] of a fragment's values, with rows <= length."""
        view = values[self.start : self.start + prod(self.matrices)].reshape(self.matrices)[self.place]
        return view if view.shape[0] <= view.shape[1] else view.T


def matrices_of(tensor: TensorSpec) -> Matrices | None:
    """Return the matrices of a tensor or of a slice of it; None if it is not orthogonalized.

    A shape does not say whether it is a convolution, a set of attention heads, or a stack of layers or experts. Apart
    from the declared `stack_axes`, the split with the largest possible rank is right for the layouts of PyTorch and
    Flax. In Flax, the first dimension counts rows only if it is the largest, so that stacked adapters of low rank stay
    apart too.
    """
    whole = tensor.whole
    axes = [axis for axis in range(len(whole.shape)) if axis not in whole.stack_axes]
    if whole.framework != PYTORCH and len(axes) > 2 and whole.shape[axes[0]] < max(whole.shape[at] for at in axes):
        del axes[0]

    def split(shape: tuple[int, ...], row_axis: int, column_axis: int) -> Matrices:
        end = min((axis for axis in whole.stack_axes if axis > column_axis), default=len(shape))
        borders = 0, row_axis, row_axis + 1, column_axis, end, len(shape)
        return Matrices(*(prod(shape[low:high]) for low, high in pairwise(borders)))

    if tensor.kind != PARAMETER or len(axes) < 2:
        return None
    matrices = split(tensor.shape, *max(pairwise(axes), key=lambda pair: _sides(split(whole.shape, *pair))[0]))
    return matrices if _sides(matrices)[0] > 1 else None


def _sides(matrices: Matrices) -> tuple[int, int]:
    """Return the shorter side and the longer one."""
    return min(matrices.rows, matrices.columns), max(matrices.rows, matrices.columns)


def _counts(matrices: Matrices, band_rows: int) -> tuple[int, int]:
    """Return the number of bands along the shorter side, and along the longer one."""
    short, long = _sides(matrices)
    return -(-short // band_rows), -(-long // (BAND_VALUES_MAX // min(short, band_rows)))


def _parts(size: int, count: int) -> list[slice]:
    return [slice(size * index // count, size * (index + 1) // count) for index in range(count)]


def bands_of(fragment: Fragment, band_rows: int) -> Iterator[Band]:
    """Yield the bands of a fragment. Those of one matrix are nearly equal, and cover it exactly."""
    for tensor, start, _ in fragment.offsets():
        if (matrices := matrices_of(tensor)) is None:
            continue
        outer, rows, between, columns, inner = matrices
        down, across = _counts(matrices, band_rows)[:: 1 if rows <= columns else -1]
        for place in product(range(outer), _parts(rows, down), range(between), _parts(columns, across), range(inner)):
            yield Band(start, matrices, place, prod(part.stop - part.start for part in (place[1], place[3])))


def _all_matrices(layout: Layout) -> Iterator[Matrices]:
    return filter(None, (matrices_of(tensor) for fragment in layout.fragments for tensor in fragment.tensors))


class Work(NamedTuple):
    """Estimated CPU time of orthogonalization, for comparison with that of other widths."""

    per_merge: float
    longest_band: float

    def span(self, threads: int) -> float:
        """Return the wall time of a merge. One thread does all the work of a band."""
        return max(self.per_merge / threads, self.longest_band)


def work_of(layout: Layout, band_rows: int) -> Work:
    """Estimate the work for a model's bands of this width."""
    total = longest = 0.0
    for matrices in _all_matrices(layout):
        (short, long) = _sides(matrices)
        (across, along) = _counts(matrices, band_rows)
        rows = short / across
        length = long / along
        per_value = PASS_NS + PRODUCT_NS * rows + DECOMPOSITION_NS * rows * rows / length
        total = total + prod(matrices) * per_value
        longest = max(longest, rows * length * per_value)
    return Work(total / len(layout.fragments), longest)


def rows_enough(layout: Layout) -> float:
    """Return the width below which this model's bands count as too narrow."""
    return SHARE_ENOUGH * max((_sides(each)[0] for each in _all_matrices(layout)), default=0)
