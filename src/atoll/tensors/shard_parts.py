"""Assigns the ranges of each fragment to the syncer's shards.

Each shard holds whole ranges. The ranges of a parameter stay together, because its norm covers
the whole tensor; those of buffers can be separated. Bundles are assigned largest first, each
to the shard that holds the least of this fragment, then the least overall. A fragment that cannot be divided is
therefore on one shard only.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby

from atoll.tensors.layout import PARAMETER, Fragment, Layout
from atoll.tensors.ranges import Grid, Part, Range, Segment

Parts = tuple[tuple[Part, ...], ...]
"""Parts by shard, then by fragment."""


def parts_of(layout: Layout, shards: int) -> Parts:
    """Return the part of each fragment that each shard holds."""
    totals = [0] * shards
    rows = [_distribute(fragment, totals) for fragment in layout.fragments]
    return tuple(tuple(row[shard] for row in rows) for shard in range(shards))


def layout_of(layout: Layout, parts: Sequence[Part]) -> Layout:
    """Return the layout that one shard uses."""
    return replace(layout, fragments=tuple(parts))


def shares_of(parts: Parts) -> tuple[float, ...]:
    """Return each shard's share of all values."""
    sizes = [sum(part.size for part in row) for row in parts]
    return tuple(size / sum(sizes) for size in sizes)


def pieces_of(layout: Layout, shards: int) -> tuple[tuple[tuple[int, Part], ...], ...]:
    """Return for each fragment the shards that hold a part of it, with the parts, in order."""
    parts = parts_of(layout, shards)
    return tuple(
        tuple((shard, parts[shard][index]) for shard in holders_of(parts, index))
        for index in range(len(layout.fragments))
    )


def holders_of(parts: Parts, fragment: int) -> tuple[int, ...]:
    """Return the shards that hold a part of a fragment, in order."""
    return tuple(shard for shard, row in enumerate(parts) if row[fragment].ranges)


def _distribute(fragment: Fragment, totals: list[int]) -> list[Part]:
    """Split one fragment among all shards. totals: values per shard, updated in place."""
    ranges = Grid(fragment, "fp32").ranges
    in_fragment = [0] * len(totals)
    assigned = [list[int]() for _ in totals]
    bundles = sorted(_bundles(fragment, ranges), key=lambda bundle: (-_values(ranges, bundle), bundle))
    for bundle in bundles:
        values = _values(ranges, bundle)
        # Large bundles differ a little. Without rounding, the shards that got the smaller ones would always get more.
        _, _, shard = min((round(own / values), totals[each], each) for each, own in enumerate(in_fragment))
        in_fragment[shard] += values
        totals[shard] += values
        assigned[shard] += bundle
    return [_part(fragment, ranges, sorted(places)) for places in assigned]


def _values(ranges: Sequence[Range], places: Sequence[int]) -> int:
    return sum(ranges[place].stop - ranges[place].start for place in places)


def _bundles(fragment: Fragment, ranges: Sequence[Range]) -> Iterator[list[int]]:
    """Yield lists of range indices that must stay together."""
    bundle = [0]
    for place in range(1, len(ranges)):
        tensor = ranges[place].segments[0].tensor
        spec = fragment.tensors[tensor]
        if tensor != ranges[place - 1].segments[-1].tensor or spec.kind != PARAMETER:
            yield bundle
            bundle = []
        bundle.append(place)
    yield bundle


def _part(fragment: Fragment, ranges: Sequence[Range], places: Sequence[int]) -> Part:
    """Build the part with these ranges, end to end."""
    rows = [(segment, place) for place in places for segment in ranges[place].segments]
    tensor_indices = [tensor for tensor, _ in groupby(segment.tensor for segment, _ in rows)]
    sizes = dict.fromkeys(tensor_indices, 0)
    position = {tensor: at for at, tensor in enumerate(tensor_indices)}
    part_ranges = []
    start = 0
    for place in places:
        found = ranges[place]
        shift = start - ranges[place].start
        segments = tuple(Segment(position[s.tensor], s.start + shift, s.stop + shift) for s in found.segments)
        for segment in found.segments:
            sizes[segment.tensor] += segment.stop - segment.start
        part_ranges.append(Range(start, found.stop + shift, found.trained, segments))
        start = found.stop + shift
    tensors = []
    for tensor in tensor_indices:
        spec = fragment.tensors[tensor]
        tensors.append(spec if sizes[tensor] == spec.size else replace(spec, shape=(sizes[tensor],)))
    in_whole = tuple(places), _intervals(ranges, places), tuple(tensor_indices)
    return Part(fragment.index, tuple(tensors), tuple(part_ranges), *in_whole)


def _intervals(ranges: Sequence[Range], places: Sequence[int]) -> tuple[tuple[int, int], ...]:
    found: list[tuple[int, int]] = []
    for place in places:
        start = ranges[place].start
        stop = ranges[place].stop
        if found and found[-1][1] == start:
            start = found.pop()[0]
        found.append((start, stop))
    return tuple(found)
