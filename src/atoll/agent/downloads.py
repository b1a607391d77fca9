"""Downloads from one shard into inboxes, resumed after a broken connection.

A quantized update arrives as a chain of differences to an older version, so the agent keeps a copy of it (R19).
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from atoll.agent.buffers import Buffers, off_loop
from atoll.agent.machine.events import DownloadEnded, StartDownload
from atoll.common.byte_intervals import ByteIntervals
from atoll.common.memory_limits import free_memory
from atoll.network.pool import BrokenError, ConnectionPool
from atoll.protocol.bulk_messages import (
    NO_VERSION,
    Answer,
    DownloadHeader,
    DownloadPiece,
    Request,
)
from atoll.protocol.config import RunConfig
from atoll.protocol.link_fit import CODER_BYTES_PER_S
from atoll.protocol.messages import Merged, Version
from atoll.protocol.quantized import decode
from atoll.protocol.validation import WireError
from atoll.tensors.bits import CHAIN_MAX, PLAIN
from atoll.tensors.hashing import DIGEST_BYTES, Writable, identity, range_digests
from atoll.tensors.ranges import Grid

ROUNDS_MAX = 4
"""Number of times that one attempt requests the missing bytes. A resumed download may find a newer version."""
MARGIN = 1.1
"""Safety factor on a download's estimated size. Requesting too little costs another round trip."""
ROOM_TIMES = 10
"""A base for differences is kept only if free memory exceeds this multiple of its size."""


@dataclass(slots=True)
class _Partial:
    """The bytes of one version that an inbox holds."""

    inbox: int
    size_bytes: int
    attempt: int
    """Stays the same after a broken connection, so that the syncer continues with the same version."""
    header: DownloadHeader | None = None
    digests: bytes = b""
    cover: ByteIntervals = field(default_factory=ByteIntervals)
    code: bytearray = field(default_factory=bytearray)
    """Receives the bytes instead of the inbox if they are differences."""

    @property
    def complete(self) -> bool:
        return self.header is not None and self.cover.prefix == self.header.size_bytes


@dataclass(slots=True)
class _Base:
    """A version of a fragment that is kept as the base of differences."""

    version: Version
    hash: str
    data: Writable


class _Incoming:
    """One attempt to fill `target`, an inbox. moved: receives the size of each piece on the wire."""

    def __init__(
        self,
        first: DownloadPiece,
        progress: _Partial,
        target: Writable,
        moved: Callable[[int], None],
        requested: Callable[[], None],
    ) -> None:
        self._first = first
        self._progress = progress
        self._target = target
        self._moved = moved
        self.requested = requested

    async def request(self, start: int, stop: int) -> Request:
        return Request(download=replace(self._first, start=start, size_bytes=stop - start))

    async def receive(self, start: int, stop: int, answer: Answer) -> None:
        """Store a piece. If its version differs from that of the earlier pieces, start the download over."""
        header = answer.download
        progress = self._progress
        fragment = self._first.fragment
        if header is None:
            raise WireError(f"version {self._first.version} of fragment {fragment} is not published")
        fits = header.size_bytes < progress.size_bytes if header.coded else header.size_bytes == progress.size_bytes
        if not fits or (header.coded and not self._first.base):
            raise WireError(f"fragment {fragment} has {header.size_bytes} bytes, not {progress.size_bytes}")
        data = answer.chunk.data
        stop = max(start, min(stop, header.size_bytes))
        if len(data) != stop - start:
            raise WireError(f"a piece of fragment {fragment} has {len(data)} bytes, not {stop - start}")
        if start and not data:
            return
        old = progress.header
        if old is None or (old.version, old.size_bytes) != (header.version, header.size_bytes):
            progress.cover = ByteIntervals()
            progress.code = bytearray(header.size_bytes if header.coded else 0)
        progress.header = header
        progress.digests = progress.digests if start else header.digests
        if data:
            (memoryview(progress.code) if header.coded else self._target)[start:stop] = data
            progress.cover.add(start, stop)
            self._moved(len(data))


class Downloads:
    """Downloads from one shard. grids, exact_grids: the fragments' grids in the run's format and in fp32."""

    def __init__(
        self,
        pool: ConnectionPool,
        buffers: Buffers,
        grids: Sequence[Grid],
        exact_grids: Sequence[Grid],
        config: RunConfig,
    ) -> None:
        self.pool = pool
        self._buffers = buffers
        self._grids = grids
        self._exact_grids = exact_grids
        self._partials: dict[int, _Partial] = {}
        """Remains of broken downloads, by fragment."""
        self._bases: dict[int, _Base | None] = {}
        """Copy of each fragment, from its first download on. None: no copy is kept."""
        self._may_quantize = config.update_bits != (PLAIN,)
        self._attempts = itertools.count(1)

    def forget_partial(self, inbox: int) -> None:
        """Forget what a broken download left in this buffer, because another one writes there now."""
        self._partials = {fragment: each for fragment, each in self._partials.items() if each.inbox != inbox}

    async def download(self, action: StartDownload, requested: Callable[[], None]) -> DownloadEnded:
        """Fetch the shard's part of a fragment's newest version. After a failure, the next call fetches only the rest.

        requested: is called, perhaps repeatedly, once all pieces are requested.
        """
        cuts = (self._exact_grids if action.exact else self._grids)[action.fragment].cuts
        share = cuts[-1] / max(1, action.size_bytes)
        action = replace(action, size_bytes=cuts[-1])
        progress = self._resume(action)
        target = self._inbox(action, action.inbox)
        base = await self._base_of(action)
        incoming = self._incoming(action, progress, base, requested)
        try:
            header = await self._receive(incoming, progress, _expected_bytes(action, base, share))
            if header.coded:
                assert base is not None
                await off_loop(lambda: _decode(progress.code, base, self._grids[action.fragment], target), cuts[-1])
            _check(progress, header, await off_loop(lambda: range_digests(target, cuts), cuts[-1]), cuts)
        except WireError as error:
            self._failed(action.fragment, progress, error)
            return DownloadEnded(action.fragment, action.inbox, None, 0, Merged(), False)
        await self._keep(action, target, header)
        rate = self.pool.flow.bytes_per_s if header.size_bytes else 0.0
        return DownloadEnded(action.fragment, action.inbox, header.version, header.slot, header.merged, True, rate)

    def _failed(self, fragment: int, progress: _Partial, error: WireError) -> None:
        """Keep the usable bytes for a retry. Unless only the connection broke, the retry requests no differences."""
        broken = isinstance(error, BrokenError)
        if not broken:
            self._bases[fragment] = None
        if not progress.complete and (broken or not progress.code):
            self._partials[fragment] = progress

    async def _base_of(self, action: StartDownload) -> _Base | None:
        """Return the values that this learner holds. At the start, its upload buffers hold its own weights."""
        if action.exact:
            return None
        if action.fragment in self._bases or action.version.n > CHAIN_MAX:
            return self._bases.get(action.fragment)
        own = self._buffers.upload(action.fragment)
        cuts = self._grids[action.fragment].cuts
        return _Base(NO_VERSION, identity(await off_loop(lambda: range_digests(own, cuts), cuts[-1])), own)

    def _inbox(self, action: StartDownload, inbox: int) -> Writable:
        return self._buffers.inbox(inbox, action.fragment, action.size_bytes, exact=action.exact)

    def _resume(self, action: StartDownload) -> _Partial:
        """Return an earlier attempt's progress, moved to this inbox. Drops other partial downloads in the inbox."""
        old = self._partials.pop(action.fragment, None)
        self.forget_partial(action.inbox)
        if not (old and old.header and old.size_bytes == action.size_bytes and not (action.exact and old.code)):
            return _Partial(action.inbox, action.size_bytes, next(self._attempts))
        if old.inbox != action.inbox:
            target, source = (self._inbox(action, inbox) for inbox in (action.inbox, old.inbox))
            target[0 : old.size_bytes] = source[0 : old.size_bytes]
            old.inbox = action.inbox
        return old

    def _incoming(
        self, action: StartDownload, progress: _Partial, base: _Base | None, requested: Callable[[], None]
    ) -> _Incoming:
        version = action.version if progress.header is None else min(action.version, progress.header.version)
        first = DownloadPiece(action.fragment, version, 0, attempt=progress.attempt, base=base.hash if base else "")
        return _Incoming(first, progress, self._inbox(action, action.inbox), self._buffers.moved, requested)

    async def _receive(self, incoming: _Incoming, progress: _Partial, expected_bytes: int) -> DownloadHeader:
        for _ in range(ROUNDS_MAX):
            size_bytes = expected_bytes if progress.header is None else progress.header.size_bytes
            await self.pool.move(incoming, list(progress.cover.gaps(0, size_bytes)))
            if progress.header is not None and progress.complete:
                return progress.header
        raise WireError("the pieces of a download belong to different versions")

    async def _keep(self, action: StartDownload, data: Writable, header: DownloadHeader) -> None:
        """Keep a copy as the next base, if updates are quantized or this link may soon need them to be."""
        held = self._bases.get(action.fragment)
        size_bytes = action.size_bytes
        flow = self.pool.flow
        self._bases[action.fragment] = None
        slow = flow.bytes_per_s < CODER_BYTES_PER_S / 2
        wanted = self._may_quantize and not action.exact and (action.coded_bytes or header.coded or slow)
        if not wanted or (held is None and not _has_memory(size_bytes)):
            return
        kept = memoryview(bytearray(size_bytes)) if held is None else held.data

        def copy() -> None:
            kept[0:size_bytes] = data[0:size_bytes]

        await off_loop(copy, size_bytes)
        self._bases[action.fragment] = _Base(header.version, header.hash, kept)


def _expected_bytes(action: StartDownload, base: _Base | None, share: float) -> int:
    """Estimate the download's size until the first answer reports it. share: this shard's part of the fragment."""
    if base is not None and base.hash == action.hash:
        return 1
    if base is None or not action.coded_bytes:
        return action.size_bytes
    differences = max(1, action.version.n - base.version.n) * share
    return min(action.size_bytes, math.ceil(action.coded_bytes * (1 if differences == 1 else MARGIN * differences)))


def _decode(code: bytearray, base: _Base, grid: Grid, target: Writable) -> None:
    if code:
        decode(memoryview(code), base.data, grid, target, chain_max=CHAIN_MAX)
    else:
        target[0 : grid.cuts[-1]] = base.data[0 : grid.cuts[-1]]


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
