"""The part of each shared buffer that belongs to one shard."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from atoll.protocol.shared_memory import SharedMemory
from atoll.tensors.hashing import Writable
from atoll.tensors.ranges import Grid, Part
from atoll.tensors.scattered_bytes import Scattered

Result = TypeVar("Result")
ASIDE_BYTES = 256 * 1024


async def off_loop(work: Callable[[], Result], size_bytes: int) -> Result:
    """Run work over `size_bytes` bytes: small work in the event loop, larger work in a thread.

    The work has ended when this returns, even if it is cancelled: it may write to a buffer that others use next.
    """
    if size_bytes <= ASIDE_BYTES:
        return work()
    running = asyncio.ensure_future(asyncio.to_thread(work))
    try:
        return await asyncio.shield(running)
    finally:
        while not running.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait({running})


class Buffers:
    """Buffers of a run with a single shard, which exchanges whole fragments."""

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory

    def upload(self, fragment: int) -> Writable:
        """Return the bytes that go to the shard."""
        return self._memory.outgoing(fragment)

    def anchor(self, fragment: int, size_bytes: int, *, exact: bool) -> Writable:
        """Return the shard's part of the anchor in a copy buffer. size_bytes: size of the whole fragment."""
        return self._memory.copy(fragment, size_bytes)

    def inbox(self, inbox: int, fragment: int, size_bytes: int, *, exact: bool) -> Writable:
        """Return the buffer for an update. exact: an update in fp32."""
        return self._memory.inbox(inbox, size_bytes)

    def moved(self, size_bytes: int) -> None:
        """Count transferred bytes."""
        self._memory.count_moved(size_bytes)


class PartBuffers(Buffers):
    """Buffers of one of several shards. whole, exact: the fragments' grids in the run's format and in fp32."""

    def __init__(
        self, memory: SharedMemory, parts: Sequence[Part], whole: Sequence[Grid], exact: Sequence[Grid]
    ) -> None:
        super().__init__(memory)
        self._grids = whole, exact
        self._spans = [[_spans(part, grid) for part, grid in zip(parts, grids, strict=True)] for grids in self._grids]

    def upload(self, fragment: int) -> Writable:
        return Scattered(self._memory.outgoing(fragment), self._spans[0][fragment])

    def anchor(self, fragment: int, size_bytes: int, *, exact: bool) -> Writable:
        return Scattered(self._memory.copy(fragment, size_bytes), self._spans[exact][fragment])

    def inbox(self, inbox: int, fragment: int, size_bytes: int, *, exact: bool) -> Writable:
        """size_bytes: size of the part. The size alone does not identify the format: buffers have the same length in
        bf16 and fp32."""
        data = self._memory.inbox(inbox, self._grids[exact][fragment].cuts[-1])
        spans = self._spans[exact][fragment]
        assert sum(stop - start for start, stop in spans) == size_bytes
        return Scattered(data, spans)


def _spans(part: Part, grid: Grid) -> list[tuple[int, int]]:
    """Return the part's positions within the fragment; empty if the shard has nothing of it."""
    return grid.spans_of(part) if part.ranges else []
