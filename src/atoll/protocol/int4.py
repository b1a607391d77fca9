"""int4 compression of contributions in transit.

The sender rounds its payload to what int4 can represent (`coarsen`), in place. The upload buffer then holds exactly
what is sent, and the rest stays in the learner's own work. From then on int4 is lossless: chunks are packed when they
are sent, also again after a broken connection, and both sides have the same bf16 values.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

import numpy as np

from atoll.protocol.validation import WireError
from atoll.tensors import kernels
from atoll.tensors.hashing import Data, Sliced
from atoll.tensors.ranges import PACKED_VALUES, Grid, packed_bytes

INT4 = "int4"
"""`Chunk.codec` of int4."""
VALUE_BYTES = 2
"""Size of a bf16 value."""
BLOCK_BYTES = PACKED_VALUES * VALUE_BYTES


class Written(Sliced, Protocol):
    """Writable bytes."""

    def __setitem__(self, key: slice, value: Data, /) -> None: ...


def coarsen(payload: Written, grid: Grid, index: int) -> None:
    """Round the parameters of a range to values that int4 can represent. Idempotent."""
    found, at = grid.ranges[index], grid.bytes_of(index)
    if found.trained:
        payload[at] = kernels.unpacked(kernels.packed(_values(payload[at])), found.stop - found.start).data.cast("B")


def _values(data: Data) -> np.ndarray:
    return np.require(np.frombuffer(data, dtype=np.uint16), requirements="A")


def end_after(grid: Grid, offset: int) -> int:
    """Return the nearest end at or after `offset` that keeps blocks whole."""
    index = grid.range_at(offset)
    if index == len(grid) or not grid.ranges[index].trained:
        return offset
    return min(offset + (grid.cuts[index] - offset) % BLOCK_BYTES, grid.cuts[index + 1])


def pack(payload: Sliced, grid: Grid, start: int, stop: int) -> bytes:
    """Pack part of a coarse payload. start, stop: ends of ranges, or of blocks within them."""
    found = []
    for index in range(grid.range_at(start), len(grid)):
        first, last = max(start, grid.cuts[index]), min(stop, grid.cuts[index + 1])
        if first >= last:
            break
        data = payload[first:last]
        found.append(kernels.packed(_values(data)).tobytes() if grid.ranges[index].trained else bytes(data))
    return b"".join(found)


def unpack(data: memoryview, grid: Grid, start: int) -> memoryview:
    """Inverse of `pack`: returns the payload's bytes from `start` on. Raises WireError for invalid data."""
    pieces, at = list(_pieces(data, grid, start)), 0
    made = np.empty(sum(stop - first for _, first, stop, _ in pieces), dtype=np.uint8)
    for trained, first, stop, came in pieces:
        part = np.frombuffer(came, dtype=np.uint8)
        where = slice(at, at + stop - first)
        made[where] = kernels.unpacked(part, (stop - first) // VALUE_BYTES).view(np.uint8) if trained else part
        at = where.stop
    return made.data


def _pieces(data: memoryview, grid: Grid, start: int) -> Iterator[tuple[bool, int, int, memoryview]]:
    """Yield (is it parameters, start, stop, packed bytes) for each range, without decoding."""
    while data:
        index = grid.range_at(start)
        if index == len(grid):
            raise WireError("a chunk in int4 goes on behind the end of its fragment")
        trained, left = grid.ranges[index].trained, grid.cuts[index + 1] - start
        if trained and (start - grid.cuts[index]) % BLOCK_BYTES:
            raise WireError(f"a chunk in int4 begins at byte {start}, within a block")
        whole = packed_bytes(left // VALUE_BYTES) if trained else left
        came, size = min(whole, len(data)), left
        if came < whole:
            blocks, more = divmod(came, packed_bytes(PACKED_VALUES)) if trained else (0, 0)
            if more:
                raise WireError(f"a chunk in int4 ends {more} bytes behind its last whole block")
            size = blocks * BLOCK_BYTES if trained else came
        yield trained, start, start + size, data[:came]
        data, start = data[came:], start + size
