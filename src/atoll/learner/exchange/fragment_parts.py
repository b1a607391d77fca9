"""Cuts a fragment into parts, so that the plain path needs less temporary memory."""

from collections.abc import Iterator
from math import ceil

from atoll.tensors.layout import PARAMETER, Fragment, RowSlice, TensorSpec

PART_VALUES_MIN = 2**18
"""Smaller parts would cost more calls than they save memory."""


def part_values(fragment_values: int, count: int) -> int:
    """Return the size of each of about `count` parts."""
    return min(fragment_values, max(PART_VALUES_MIN, ceil(fragment_values / count)))


def parts_of(fragment: Fragment, count: int) -> Iterator[tuple[Fragment, slice]]:
    """Yield consecutive parts, and where each lies in the flat fragment. Only a row or a buffer exceeds their size."""
    values_max = part_values(fragment.size, count)
    if values_max == fragment.size:
        yield fragment, slice(0, fragment.size)
        return
    specs: list[TensorSpec] = []
    start = 0
    stop = 0
    for spec in (rows for tensor in fragment.tensors for rows in _cut_rows(tensor, values_max)):
        if specs and stop + spec.size - start > values_max:
            yield Fragment(fragment.index, tuple(specs)), slice(start, stop)
            specs = []
            start = stop
        specs.append(spec)
        stop += spec.size
    yield Fragment(fragment.index, tuple(specs)), slice(start, stop)


def _cut_rows(spec: TensorSpec, values_max: int) -> Iterator[TensorSpec]:
    if spec.size <= values_max or spec.kind != PARAMETER:
        yield spec
        return
    rows = spec.shape[0]
    part_rows = max(1, values_max // (spec.size // rows))
    first_row = spec.first_row if isinstance(spec, RowSlice) else 0
    for row in range(0, rows, part_rows):
        yield spec.whole.slice_rows(first_row + row, min(part_rows, rows - row))
