"""Downloads from one shard into staging buffers, resumed after a broken connection.

Over a slow link an update arrives as differences to the version before it (R19), of which a copy is kept here.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from atoll.agent.buffers import Buffers, Bytes, off_loop
from atoll.agent.machine.events import DownloadEnded, StartDownload
from atoll.common.byte_intervals import ByteIntervals
from atoll.common.memory_limits import free_memory
from atoll.network.pool import BrokenError, ConnectionPool
from atoll.protocol.bulk_messages import (
    NO_VERSION,
    Answer,
    Chunk,
    DownloadHeader,
    DownloadPiece,
    Request,
)
from atoll.protocol.config import DIFFERENCES_BELOW_BYTES_PER_S
from atoll.protocol.differences import DIFFERENCE, decode_span
from atoll.protocol.messages import Merged, Version
from atoll.protocol.validation import WireError
from atoll.tensors.hashing import DIGEST_BYTES, identity, range_digests
from atoll.tensors.ranges import Grid

ROUNDS_MAX = 3
"""Number of times that one attempt requests the missing bytes. A resumed download may find a newer version."""
SLOW_NS = 10_000_000
SURELY_SLOW_BYTES_PER_S = 25e6
"""Rate of differences above which the processor may be the bottleneck instead of the link."""
ROOM_TIMES = 10
"""Free memory must be this many times the size of what is kept for differences."""
DIFFERENCES_IN_A_ROW = 32
"""Number of differences between two whole updates, which measure the link again. Costs 4% more bytes."""


@dataclass(slots=True)
class _Partial:
    """The bytes of one version that a staging buffer holds."""

    staging: int
    size_bytes: int
    attempt: int
    """Stays the same after a broken connection, so that the syncer continues with the same version."""
    header: DownloadHeader | None = None
    digests: bytes = b""
    cover: ByteIntervals = field(default_factory=ByteIntervals)


@dataclass(slots=True)
class _Base:
    """A version of a fragment that is kept as the base of differences."""

    version: Version
    data: bytearray


class _Thrift:
    """Decides whether the link is slow enough for differences to pay off."""

    def __init__(self) -> None:
        self._left = 0
        """Number of differences before the next whole update."""

    def is_worth(self, incoming: _Incoming, size_bytes: int, took_ns: int) -> bool:
        """Learn from a finished download."""
        if incoming.by_differences:
            if size_bytes / took_ns * 1e9 >= SURELY_SLOW_BYTES_PER_S:
                self._left -= 1
            return self._left > 0
        slow = took_ns > SLOW_NS and size_bytes / took_ns * 1e9 < DIFFERENCES_BELOW_BYTES_PER_S
        self._left = DIFFERENCES_IN_A_ROW if slow else 0
        return slow


class _Incoming:
    """One attempt to fill `target`, a staging buffer. moved: receives the size of each piece on the wire."""

    def __init__(
        self,
        first: DownloadPiece,
        progress: _Partial,
        target: Bytes,
        base: _Base | None,
        moved: Callable[[int], None],
        requested: Callable[[], None],
    ) -> None:
        self._first, self._progress, self._target, self._base = first, progress, target, base
        self._moved, self.requested = moved, requested
        self.by_differences = False

    async def request(self, start: int, stop: int) -> tuple[Request, int]:
        return Request(download=replace(self._first, start=start, size_bytes=stop - start)), stop

    async def receive(self, start: int, stop: int, answer: Answer) -> None:
        """Store a piece. One of another version than the pieces before it starts the download anew."""
        header, progress, fragment = answer.download, self._progress, self._first.fragment
        if header is None:
            raise WireError(f"version {self._first.version} of fragment {fragment} is not published")
        if header.size_bytes != progress.size_bytes:
            raise WireError(f"fragment {fragment} has {header.size_bytes} bytes, not {progress.size_bytes}")
        self._moved(len(answer.chunk.data))
        data = await self._decoded(answer.chunk, start, stop)
        if len(data) != stop - start:
            raise WireError(f"a piece of fragment {fragment} has {len(data)} bytes, not {stop - start}")
        if progress.header is None or progress.header.version != header.version:
            progress.cover = ByteIntervals()
        progress.header, progress.digests = header, progress.digests if start else header.digests
        self._target[start:stop] = data
        progress.cover.add(start, stop)

    async def _decoded(self, chunk: Chunk, start: int, stop: int) -> memoryview:
        if chunk.codec != DIFFERENCE or self._base is None:
            return chunk.plain()
        self.by_differences, base = True, memoryview(self._base.data)
        return await off_loop(lambda: decode_span(chunk.data, base, start, stop), stop - start)


class Downloads:
    """Downloads from one shard. grids: of every fragment's payload. exact_grids: of the last updates, in fp32."""

    def __init__(
        self, pool: ConnectionPool, buffers: Buffers, grids: Sequence[Grid], exact_grids: Sequence[Grid]
    ) -> None:
        self.pool = pool
        self._buffers = buffers
        self._grids, self._exact_grids = grids, exact_grids
        self._partials: dict[int, _Partial] = {}
        """Remains of broken downloads, by fragment."""
        self._bases: dict[int, _Base] = {}
        """Base versions by fragment, if the link is slow."""
        self._thrift = _Thrift()
        self._attempts = itertools.count(1)

    def forget_partial(self, staging: int) -> None:
        """Forget what a broken download left in this buffer, because another one writes there now."""
        self._partials = {fragment: each for fragment, each in self._partials.items() if each.staging != staging}

    async def download(self, action: StartDownload, requested: Callable[[], None]) -> DownloadEnded:
        """Fetch the shard's part of a fragment's newest version. After a failure, the next call fetches only the rest.

        requested: is called, perhaps repeatedly, once all pieces are requested.
        """
        cuts = (self._exact_grids if action.exact else self._grids)[action.fragment].cuts
        action = replace(action, size_bytes=cuts[-1])
        progress, target = self._resume(action), self._staging(action, action.staging)
        incoming = self._incoming(action, progress, target, requested)
        try:
            header = await self._receive(incoming, progress)
            _check(progress, header, await off_loop(lambda: range_digests(target, cuts), cuts[-1]), cuts)
        except WireError as error:
            if not isinstance(error, BrokenError):
                self._bases.pop(action.fragment, None)  # perhaps it is damaged
            if progress.cover.prefix < progress.size_bytes:
                self._partials[action.fragment] = progress
            return DownloadEnded(action.fragment, action.staging, None, 0, Merged(), False)
        worth = self._thrift.is_worth(incoming, cuts[-1], max(1, self.pool.flow.takes_ns(cuts[-1])))
        await self._keep(action, target, header.version if worth else None)
        return DownloadEnded(action.fragment, action.staging, header.version, header.slot, header.merged, True)

    def _staging(self, action: StartDownload, staging: int) -> Bytes:
        return self._buffers.staging(staging, action.fragment, action.size_bytes, exact=action.exact)

    def _resume(self, action: StartDownload) -> _Partial:
        """Return what an earlier attempt left, moved to this buffer. Other remains in this buffer are lost."""
        old = self._partials.pop(action.fragment, None)
        self.forget_partial(action.staging)
        if not (old and old.header and old.size_bytes == action.size_bytes):
            return _Partial(action.staging, action.size_bytes, next(self._attempts))
        if old.staging != action.staging:
            target, source = (self._staging(action, staging) for staging in (action.staging, old.staging))
            target[0 : old.size_bytes] = source[0 : old.size_bytes]
            old.staging = action.staging
        return old

    def _incoming(
        self, action: StartDownload, progress: _Partial, target: Bytes, requested: Callable[[], None]
    ) -> _Incoming:
        base = self._bases.get(action.fragment)
        if base is not None and len(base.data) != action.size_bytes:
            base = None
        held = NO_VERSION if base is None else base.version
        version = action.version if progress.header is None else min(action.version, progress.header.version)
        first = DownloadPiece(action.fragment, version, 0, attempt=progress.attempt, base=held)
        return _Incoming(first, progress, target, base, self._buffers.moved, requested)

    async def _receive(self, incoming: _Incoming, progress: _Partial) -> DownloadHeader:
        for _ in range(ROUNDS_MAX):
            await self.pool.move(incoming, list(progress.cover.gaps(0, progress.size_bytes)))
            if progress.header is not None and progress.cover.prefix == progress.size_bytes:
                return progress.header
        raise WireError("the pieces of a download belong to different versions")

    async def _keep(self, action: StartDownload, data: Bytes, version: Version | None) -> None:
        """Keep the version as the base for differences."""
        held, size_bytes = self._bases.pop(action.fragment, None), action.size_bytes
        again = held is not None and len(held.data) == size_bytes
        if version is None or not (again or _has_memory(size_bytes)):
            return
        kept = held.data if held is not None and again else bytearray(size_bytes)

        def copy() -> None:
            memoryview(kept)[:] = data[0:size_bytes]

        await off_loop(copy, size_bytes)
        self._bases[action.fragment] = _Base(version, kept)


def _check(progress: _Partial, header: DownloadHeader, found: Sequence[bytes], cuts: Sequence[int]) -> None:
    """Raise WireError unless the digests match the hash. Damaged ranges then count as missing."""
    if identity(found) == header.hash:
        return
    for index, each in enumerate(found):
        if not progress.digests.startswith(each, index * DIGEST_BYTES):
            progress.cover.remove(cuts[index], cuts[index + 1])
    raise WireError("the bytes of a download do not match their hash")


def _has_memory(size_bytes: int) -> bool:
    """Whether there is enough free memory to keep a copy beside training."""
    memory = free_memory()
    return memory is None or memory.free_bytes > ROOM_TIMES * size_bytes
