"""The gRPC bulk service: accepts uploads and serves updates.

It allocates memory only for contributions that the state machine has admitted, and only as much as the layout requires.
A partial upload is kept until its contribution is discarded; the learner asks what is missing and resumes. Each stream
handles one piece at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any
from weakref import WeakValueDictionary

import grpc

from atoll.common.byte_intervals import ByteIntervals
from atoll.common.cores import Starvation
from atoll.common.thread_pool import ThreadPool
from atoll.protocol import channel as wire_channel
from atoll.protocol.bulk_messages import (
    CONNECTIONS_MAX,
    INTERVALS_MAX,
    OPEN_TRANSFER,
    REQUEST,
    Answer,
    Chunk,
    DownloadHeader,
    DownloadPiece,
    Interval,
    OpenTransfer,
    UploadPiece,
    UploadState,
)
from atoll.protocol.codec import encode
from atoll.protocol.config import SECOND_NS
from atoll.protocol.messages import ContributionId, Merged, SessionId, Version
from atoll.protocol.validation import WireError
from atoll.syncer.serving.access import OpenCall, Sessions, name_fault, open_call, reporting_faults
from atoll.syncer.shard.arrivals import Arrival, InspectedRange
from atoll.syncer.shard.rate_limits import RateLimits
from atoll.syncer.shard.versions import Difference
from atoll.tensors.hashing import DIGEST_BYTES

ACCEPT_WAIT_S = 5.0
"""Seconds for which a call waits for the syncer's message about it, which travels on another connection."""
UNWANTED = UploadState(unwanted=True)
HELD = UploadState(held=True)
PROGRESS_NS = 100_000_000
SESSIONS_MAX = 8192
CONNECTIONS_TOTAL = 2048
"""Number of connections that all learners share evenly. Each may always have one per direction."""
REQUESTS_PER_TURN = 4
"""Number of requests that may begin in one turn of the event loop. gRPC accepts only one new call per turn, so long
turns would keep new learners out, and delay heartbeats."""
OVERLOAD_NS = 20_000_000
"""A request that waits longer for its turn marks the answers of the next second as `overloaded`."""
STALL_S = 60.0
"""Seconds for which an interrupted download keeps its version in memory."""
ENCODE_BYTES = 128 * 1024
"""Larger chunks are read and encoded in a thread instead of the event loop."""


@dataclass(frozen=True, slots=True)
class Published:
    """An update that is served, and the contributions that it contains."""

    version: Version
    slot: int
    data: memoryview
    """Stays in memory until its last download ends."""
    hash: str
    digests: bytes
    """Digests of all ranges, one after the other."""
    newest_merged: Mapping[SessionId, int]
    chain: tuple[Difference, ...] = ()

    def download(self, base: str) -> list[memoryview]:
        """Return the data for a receiver whose values have the hash `base`: nothing, differences, or the payload."""
        if base == self.hash:
            return []
        first = {each.base: index for index, each in enumerate(self.chain)}.get(base)
        return [self.data] if first is None else [each.code for each in self.chain[first:]]


def _cut(parts: Sequence[memoryview], start: int, stop: int) -> memoryview:
    """Return these bytes of the concatenated parts, as far as they exist."""
    found = []
    for part in parts:
        found.append(part[start:stop])
        start = max(0, start - len(part))
        stop = max(0, stop - len(part))
    return found[0] if len(found) == 1 else memoryview(b"".join(found))


@dataclass(slots=True)
class _Pinned:
    """The version of a download in progress."""

    attempt: int
    published: Published
    sent: ByteIntervals
    expiry: asyncio.TimerHandle | None = None


class BulkService:
    """Handles Transfer streams. `on_complete` and `on_progress(session)` run in the event loop.

    on_complete(arrival, inspected): `inspected` is empty if the bytes never matched their digests. Calls of a session
    that is not in `sessions` are refused.
    """

    def __init__(
        self,
        run_id: str,
        pool: ThreadPool,
        on_complete: Callable[[Arrival, Sequence[InspectedRange]], None],
        on_progress: Callable[[SessionId], None],
    ) -> None:
        self._run_id = run_id
        self._pool = pool
        self.sessions = Sessions()
        self.caps = RateLimits()
        self._on_complete = on_complete
        self._on_progress = on_progress
        self._incoming: dict[ContributionId, Arrival] = {}
        self._held: dict[ContributionId, int] = {}
        """Held contributions, with the admission that was withdrawn."""
        self._discarded: dict[SessionId, dict[int, int]] = {}
        """Newest discarded seq per session and fragment, kept until the session is over."""
        self._turns: dict[int, int] = {}
        """Newest request for the values of each fragment."""
        self._arrivals: WeakValueDictionary[ContributionId, asyncio.Event] = WeakValueDictionary()
        """Events of uploads that wait for their Accept."""
        self._published: dict[int, Published] = {}
        self._publishings: WeakValueDictionary[int, asyncio.Event] = WeakValueDictionary()
        """Events of fragments for whose next version a download waits."""
        self._pinned: dict[tuple[SessionId, int], _Pinned] = {}
        self._timed_out: dict[SessionId, Hashable] = {}
        """Each session's last transfer that timed out. Its remaining pieces do not wait."""
        self._progress_ns: dict[SessionId, int] = {}
        self._streams: dict[SessionId, list[OpenCall]] = {}
        """Open streams, oldest first."""
        self._turn = asyncio.Semaphore(REQUESTS_PER_TURN)
        self._overloaded_until_ns = 0
        self._starvation = Starvation()
        self.learners_ns = 0
        """Time at which a learner last moved bytes."""

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handlers for `grpc.aio.Server.add_generic_rpc_handlers`."""
        table = {"Transfer": grpc.stream_stream_rpc_method_handler(self.transfer)}
        return grpc.method_handlers_generic_handler(wire_channel.BULK, table)

    # ------------------------------------------------------------ actions

    def accept(self, arrival: Arrival) -> None:
        """Expect these bytes. If the action is repeated after a reconnect, bytes that have arrived are kept."""
        self._held.pop(arrival.id, None)
        self._incoming.setdefault(arrival.id, arrival)
        if not arrival.id.seq:
            self._turns[arrival.id.fragment] = arrival.admission
        self._wake(arrival.id)

    def hold(self, key: ContributionId, admission: int = 0) -> None:
        """Drop the bytes of a contribution that does not fit into memory yet, and make its sender wait."""
        self._incoming.pop(key, None)
        self._held[key] = admission
        self._wake(key)

    def discard(self, key: ContributionId) -> None:
        """Free the bytes; a running upload of them ends."""
        if key.seq:
            newest = self._discarded.setdefault(key.session, {})
            newest[key.fragment] = max(newest.get(key.fragment, -1), key.seq)
        self._held.pop(key, None)
        self._incoming.pop(key, None)
        self._wake(key)

    def _wake(self, key: ContributionId) -> None:
        """Wake the streams that wait for this contribution."""
        waiter = self._arrivals.pop(key, None)
        if waiter is not None:
            waiter.set()

    def forget(self, session: SessionId) -> None:
        """Remove a session that is over and has no open contributions."""
        self._discarded.pop(session, None)
        self._progress_ns.pop(session, None)
        self.caps.drop(session)

    def arrived(self, key: ContributionId) -> Arrival:
        """Return a complete contribution."""
        arrival = self._incoming[key]
        assert arrival.complete
        return arrival

    @property
    def published(self) -> Mapping[int, Published]:
        """The updates that are served, by fragment."""
        return self._published

    def publish(self, fragment: int, published: Published) -> None:
        """Serve this version from now on. Running downloads continue with theirs."""
        self._published[fragment] = published
        published_event = self._publishings.pop(fragment, None)
        if published_event is not None:
            published_event.set()

    def withdraw(self) -> None:
        """Stop serving all fragments until they are published again, because a recovery may undo the newest merges."""
        self._published.clear()
        for pinned in self._pinned.values():
            if pinned.expiry is not None:
                pinned.expiry.cancel()
        self._pinned.clear()

    async def _served(self, session: SessionId, piece: DownloadPiece) -> Published | None:
        """Return the requested version or a newer one, or None.

        A learner may be notified of a version before a shard in another process has loaded it, so the call waits a
        little.
        """
        fragment = piece.fragment
        version = piece.version
        if self._timed_out.get(session) != (fragment, piece.attempt):
            try:
                async with asyncio.timeout(ACCEPT_WAIT_S):
                    while fragment not in self._published or self._published[fragment].version < version:
                        await self._publishings.setdefault(fragment, asyncio.Event()).wait()
            except TimeoutError:
                self._timed_out[session] = fragment, piece.attempt
        found = self._published.get(fragment)
        return None if found is None or found.version < version else found

    # ------------------------------------------------------------ streams

    async def transfer(self, _: Any, context: Any) -> None:
        """Answer the requests of one connection, in order."""
        async with reporting_faults(context):
            data = await context.read()
            if data is grpc.aio.EOF:
                return
            session = await self._admit(OPEN_TRANSFER.read(data), context)
            async with open_call(context) as call:
                with self._counted(session, call):
                    await context.write(self._answer())
                    while (data := await context.read()) is not grpc.aio.EOF and session in self.sessions:
                        await context.write(await self._handle(session, data))
                        del data  # an idle stream must not keep its last piece in memory

    def end_streams(self) -> None:
        """End all streams. gRPC prints a traceback for each handler that is still waiting when the process exits."""
        for call in chain.from_iterable(self._streams.values()):
            call.end(grpc.StatusCode.UNAVAILABLE, "the syncer is exiting")

    async def _admit(self, opening: OpenTransfer, context: Any) -> SessionId:
        session = opening.session
        if opening.run_id != self._run_id:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this syncer serves another run")
        if fault := name_fault(session.name):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, fault)
        if session not in self.sessions:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"{session} has no control stream to this syncer")
        return session

    @property
    def _connections_max(self) -> int:
        return max(1, min(CONNECTIONS_MAX, CONNECTIONS_TOTAL // (2 * max(1, len(self._streams)))))

    @contextlib.contextmanager
    def _counted(self, session: SessionId, call: OpenCall) -> Iterator[None]:
        """Count a stream. A session that has twice its share loses its oldest ones, which are most likely dead."""
        share = self._connections_max
        own = self._streams.setdefault(session, [])
        own.append(call)
        for streams in self._streams.values() if self._connections_max < share else (own,):
            for oldest in streams[: -4 * self._connections_max]:
                oldest.end(grpc.StatusCode.RESOURCE_EXHAUSTED, "this learner has too many connections")
        try:
            yield
        finally:
            own.remove(call)
            if not own:
                del self._streams[session]
                self._timed_out.pop(session, None)

    async def _handle(self, session: SessionId, data: bytes) -> bytes:
        if len(data) > wire_channel.BULK_BYTES_MAX:
            raise WireError(f"a request has {len(data)} bytes; at most {wire_channel.BULK_BYTES_MAX} are allowed")
        await self._wait_for_turn()
        request = REQUEST.read(data)
        if request.upload is not None:
            return await self._upload(session, request.upload)
        if request.download is not None:
            return await self._download(session, request.download)
        return self._answer()

    async def _wait_for_turn(self) -> None:
        queued = self._turn.locked()
        arrived_ns = time.monotonic_ns()
        await self._turn.acquire()
        asyncio.get_running_loop().call_soon(self._turn.release)
        if queued and time.monotonic_ns() - arrived_ns > OVERLOAD_NS:
            self._overloaded_until_ns = time.monotonic_ns() + SECOND_NS

    def _answer(self, clock_ns: int = 0, **fields: Any) -> bytes:
        clock_ns = clock_ns or time.monotonic_ns()
        fields |= {"overloaded": clock_ns < self._overloaded_until_ns, "starved": self._starvation.is_starved(clock_ns)}
        return encode(Answer(connections_max=self._connections_max, clock_ns=clock_ns, **fields))

    # ------------------------------------------------------------ uploads

    async def _upload(self, session: SessionId, piece: UploadPiece) -> bytes:
        key = ContributionId(session, piece.fragment, piece.seq)
        arrival = await self._expected(key, piece.admission)
        stored_ns = 0
        if arrival is not None and not arrival.complete:
            await self._store(arrival, piece)
            stored_ns = time.monotonic_ns()
            inspected = await arrival.check(self._pool)
            if inspected is not None and self._incoming.get(key) is arrival:
                self._on_complete(arrival, inspected)
                return self._answer(stored_ns, upload=UploadState(complete=True))
        return self._answer(stored_ns, upload=self._state_of(key, piece))

    def _state_of(self, key: ContributionId, piece: UploadPiece) -> UploadState:
        """Look the contribution up anew: meanwhile it may have been discarded, or held and admitted again."""
        arrival = self._arrival_of(key, piece.admission)
        if arrival is None:
            return HELD if key in self._held else UNWANTED
        gaps = () if piece.chunk.data else arrival.cover.gaps(0, arrival.size_bytes)
        return UploadState(arrival.complete, missing=tuple(Interval(*gap) for gap in islice(gaps, INTERVALS_MAX)))

    async def _store(self, arrival: Arrival, piece: UploadPiece) -> None:
        data = piece.chunk.data
        grid = arrival.grid
        if piece.seal and len(piece.seal) != DIGEST_BYTES * len(grid):
            raise WireError(f"the seal has {len(piece.seal)} bytes, not {DIGEST_BYTES * len(grid)}")
        if len(arrival.cover) >= INTERVALS_MAX:
            raise WireError(f"an upload has more than {INTERVALS_MAX} separate pieces; send longer ones")
        if piece.coded_bytes and not (piece.seq and arrival.kind == "bf16" and piece.coded_bytes < grid.cuts[-1]):
            raise WireError(f"a code of {piece.coded_bytes} bytes does not fit this upload")
        if piece.start + len(data) > (size_bytes := piece.coded_bytes or grid.cuts[-1]):
            raise WireError(f"upload is longer than the {size_bytes} bytes that were announced")
        arrival.seal = piece.seal or arrival.seal
        await arrival.place(piece.start, data, self._pool, piece.coded_bytes)
        if data:
            await self._throttle(arrival.id.session, len(data))

    def _is_decided(self, key: ContributionId, admission: int) -> bool:
        if not key.seq:
            return admission <= self._turns.get(key.fragment, -1)
        settled = key.seq <= self._discarded.get(key.session, {}).get(key.fragment, -1)
        return settled or key in self._incoming or admission <= self._held.get(key, -1)

    async def _expected(self, key: ContributionId, admission: int) -> Arrival | None:
        """Return the admitted contribution, waiting a little for its Accept. None if it is unwanted or held."""
        if not self._is_decided(key, admission) and self._timed_out.get(key.session) != (key, admission):
            try:
                async with asyncio.timeout(ACCEPT_WAIT_S):
                    while not self._is_decided(key, admission):
                        await self._arrivals.setdefault(key, asyncio.Event()).wait()
            except TimeoutError:
                self._timed_out[key.session] = key, admission
        return self._arrival_of(key, admission)

    def _arrival_of(self, key: ContributionId, admission: int) -> Arrival | None:
        """Return an expected upload. Values of an earlier request must not mix with those of the newest."""
        arrival = self._incoming.get(key)
        return arrival if key.seq or arrival is None or arrival.admission == admission else None

    async def _throttle(self, session: SessionId, size_bytes: int) -> None:
        """Record that bytes moved, and wait if a bandwidth limit requires it."""
        self._progress(session)
        pause_s = self.caps.pause_s(session, size_bytes, time.monotonic_ns())
        if pause_s:
            await asyncio.sleep(pause_s)

    def _progress(self, session: SessionId) -> None:
        now_ns = self.learners_ns = time.monotonic_ns()
        if now_ns - self._progress_ns.get(session, 0) >= PROGRESS_NS:
            if session not in self._progress_ns and len(self._progress_ns) >= SESSIONS_MAX:
                self._progress_ns.pop(next(iter(self._progress_ns)))  # a session that has ended may still download
            self._progress_ns[session] = now_ns
            self._on_progress(session)

    # ------------------------------------------------------------ downloads

    async def _download(self, session: SessionId, piece: DownloadPiece) -> bytes:
        """Return the answer with a piece. It is encoded in a thread if it is large."""
        newest = await self._served(session, piece)
        if newest is None:
            return self._answer()
        published = self._pin(session, piece, newest)
        begun_ns = time.monotonic_ns()
        parts = published.download(piece.base)
        seq = published.newest_merged.get(session, 0)
        size_bytes = sum(map(len, parts))
        merged = Merged(session.generation, seq) if seq else Merged()
        digests = b"" if piece.start else published.digests
        coded = size_bytes < len(published.data)
        header = DownloadHeader(published.version, published.slot, size_bytes, published.hash, digests, merged, coded)

        def answer() -> bytes:
            data = _cut(parts, piece.start, piece.start + piece.size_bytes)
            return self._answer(begun_ns, download=header, chunk=Chunk(data))

        encoded = answer() if piece.size_bytes <= ENCODE_BYTES else await self._pool.begin(answer)
        await self._throttle(session, len(encoded))
        return encoded

    def _pin(self, session: SessionId, piece: DownloadPiece, newest: Published) -> Published:
        """Return the version that this download began with. A slow link might never finish if the version changed."""
        key = session, piece.fragment
        pinned = self._pinned.pop(key, None)
        if pinned is not None and pinned.expiry is not None:
            pinned.expiry.cancel()
        if pinned is None or pinned.attempt != piece.attempt or pinned.published.version < piece.version:
            pinned = _Pinned(piece.attempt, newest, ByteIntervals())
        pinned.sent.add(piece.start, piece.start + max(1, piece.size_bytes))
        size_bytes = sum(map(len, pinned.published.download(piece.base)))
        if pinned.sent.prefix < size_bytes and len(pinned.sent) < INTERVALS_MAX:
            pinned.expiry = asyncio.get_running_loop().call_later(STALL_S, self._pinned.pop, key)
            self._pinned[key] = pinned
        return pinned.published
