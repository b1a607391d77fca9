"""Splits a fragment into ranges, so that its bytes can be processed, and resent if damaged, in small units (R26).

Decisions apply to whole fragments; their bytes are checked, merged, written and hashed range by range, in bounded
memory and in parallel. Large tensors are cut at multiples of 1,048,576 values from their first value, so that the
blocks of their norms are never cut; small tensors share a range. Parameters and buffers never share one, because
their payload formats differ.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from atoll.tensors.layout import PARAMETER, PAYLOAD_BYTES, Fragment
from atoll.tensors.sketches import sketched_tensors

RANGE_VALUES = 1_048_576
"""Largest range, a multiple of the 65,536 values of a norm block."""


class Segment(NamedTuple):
    """The values of one tensor within a range. `start` and `stop` count from the start of the fragment."""

    tensor: int
    """Index of the tensor in the fragment."""
    start: int
    stop: int


class Range(NamedTuple):
    """Values `start` (inclusive) to `stop` (exclusive) of a fragment."""

    start: int
    stop: int
    trained: bool
    """True for parameters, False for buffers."""
    segments: tuple[Segment, ...]


@dataclass(frozen=True, slots=True)
class Part(Fragment):
    """One shard's part of a fragment: whole ranges of its grid, end to end. May be everything or nothing.

    `tensors` lists only the tensors with values in this part. A tensor that is partly here has a shortened shape.
    """

    ranges: tuple[Range, ...] = ()
    """Ranges, counted from the start of the part."""
    range_indices: tuple[int, ...] = ()
    """Index of each range in the grid of the whole fragment."""
    values: tuple[tuple[int, int], ...] = ()
    """Value ranges within the whole fragment: (start, stop)."""
    tensor_indices: tuple[int, ...] = ()
    """Index of each tensor in the whole fragment."""


def values_of(fragment: Fragment) -> tuple[tuple[int, int], ...]:
    """Return the value ranges of a part within its fragment; empty for a whole fragment."""
    return fragment.values if isinstance(fragment, Part) else ()


def cuts_of(ranges: Sequence[Range], payload: str) -> tuple[int, ...]:
    """Return the byte offset of each range in a payload, followed by the payload's size."""
    cuts = [0]
    for value_range in ranges:
        value_bytes = PAYLOAD_BYTES[payload if value_range.trained else "fp32"]
        cuts.append(cuts[-1] + (value_range.stop - value_range.start) * value_bytes)
    return tuple(cuts)


class Grid:
    """The ranges of a fragment, and their bytes if parameters have the format `payload`. Buffers are always fp32."""

    def __init__(self, fragment: Fragment, payload: str) -> None:
        self.ranges = fragment.ranges if isinstance(fragment, Part) else tuple(_ranges(fragment))
        self.cuts = cuts_of(self.ranges, payload)
        """Byte offset of each range in a payload, followed by the payload's size."""
        self.sketched = sketched_tensors(fragment)
        """Indices of the tensors that the fragment's sketch covers."""
        self._starts = [value_range.start for value_range in self.ranges]

    def __len__(self) -> int:
        return len(self.ranges)

    def bytes_of(self, index: int) -> slice:
        """Return the bytes of a range in a payload."""
        return slice(self.cuts[index], self.cuts[index + 1])

    def range_at(self, offset: int) -> int:
        """Return the index of the range that holds this byte, or the number of ranges for the end."""
        return bisect_right(self.cuts, offset) - 1

    def _width(self, index: int) -> int:
        """Return the bytes per value of a range."""
        size_bytes = self.cuts[index + 1] - self.cuts[index]
        value_range = self.ranges[index]
        return size_bytes // (value_range.stop - value_range.start)

    def byte_of(self, value: int) -> int:
        """Return the byte offset of a value of the fragment, or the payload's size for the end."""
        index = bisect_right(self._starts, value) - 1
        return self.cuts[index] + (value - self._starts[index]) * self._width(index)

    def spans_of(self, part: Fragment) -> list[tuple[int, int]]:
        """Return the byte spans of a part within the payload of the whole fragment."""
        values = values_of(part)
        if not values:  # the part is the whole fragment
            values = ((0, self.ranges[-1].stop),)
        return [(self.byte_of(start), self.byte_of(stop)) for start, stop in values]


def _ranges(fragment: Fragment) -> Iterator[Range]:
    """Yield ranges in tensor order; a tensor that does not fit into the current range starts a new one."""
    start = 0
    segments: list[Segment] = []
    is_range_trained = True
    for index, (tensor, tensor_start, tensor_stop) in enumerate(fragment.offsets()):
        is_trained = tensor.kind == PARAMETER
        fits = tensor_stop - start <= RANGE_VALUES and is_trained == is_range_trained
        if segments and not fits:
            yield Range(start, tensor_start, is_range_trained, tuple(segments))
            start = tensor_start
            segments = []
        is_range_trained = is_trained
        while tensor_stop - start > RANGE_VALUES:
            stop = start + RANGE_VALUES
            yield Range(start, stop, is_trained, (Segment(index, start, stop),))
            start = stop
        segments.append(Segment(index, max(tensor_start, start), tensor_stop))
    if segments:
        yield Range(start, segments[-1].stop, is_range_trained, tuple(segments))


def grids(fragments: tuple[Fragment, ...], payload: str) -> tuple[Grid, ...]:
    """Return the grid of every fragment."""
    return tuple(Grid(fragment, payload) for fragment in fragments)
