"""Spreads transfers over a pool of connections, piece by piece.

Each connection carries one gRPC stream that stays open between slots. Requests follow each other without waiting, and
are answered in order. network/flow.py decides the sizes and the number of connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import grpc

from atoll.common.cores import Starvation
from atoll.network.endpoint import Endpoint
from atoll.network.flow import Flight, Flow, OneWayDelays, Window
from atoll.network.route import HopError
from atoll.protocol.bulk_messages import ANSWER, CONNECTIONS_MAX, Answer, Request
from atoll.protocol.channel import BULK, BULK_OPTIONS
from atoll.protocol.codec import encode
from atoll.protocol.config import SECOND_NS
from atoll.protocol.validation import WireError

PING = encode(Request())
PING_NS = SECOND_NS
"""Shortest time between two measurements of the round trip."""
DRAIN_NS = 10 * SECOND_NS
"""Time after which a link that is never idle is drained to measure its round trip."""
REOPEN_NS = SECOND_NS
"""Delay before a lost connection is replaced while others still work."""


class BrokenError(WireError):
    """A connection ended before a request was answered."""


class Transfer(Protocol):
    """The bytes that `ConnectionPool.move` sends or fetches."""

    async def request(self, start: int, stop: int) -> Request:
        """Return the request for a piece."""

    def on_requested(self) -> None:
        """Record that all requests are on their way, so that the next transfer may begin."""

    async def receive(self, start: int, stop: int, answer: Answer) -> None:
        """Handle the answer to a piece. Answers arrive in any order."""


class _Pending(NamedTuple):
    flight: Flight
    begun_ns: int
    """Start of its transfer."""
    answer: asyncio.Future[Answer | None] | None
    """Gets None if the connection breaks. A ping has no future."""
    request_bytes: int = 0


class _Connection:
    def __init__(self, window: Window) -> None:
        self.window = window
        self.outbox: asyncio.Queue[bytes] = asyncio.Queue()
        self.pending: deque[_Pending] = deque()
        self.ready = False
        self.task: asyncio.Task[None]


class ConnectionPool:
    """The connections for one direction to one server. most: the largest number that this pool may open."""

    def __init__(self, method: str = "Transfer", connections_max: int = CONNECTIONS_MAX) -> None:
        self._method = f"/{BULK}/{method}"
        self._most = connections_max
        self.flow = Flow()
        self._delays = OneWayDelays()
        self.unreachable_reason: str | None = None
        """Why the server cannot be reached, or None if the last attempt succeeded."""
        self._endpoint: Endpoint | None = None
        self._opening = PING
        self._connections: list[_Connection] = []
        self._changed = asyncio.Event()
        self._starvation = Starvation()
        self._pinged_ns = self._lost_ns = 0
        self._reason = "not connected"

    def set_endpoint(self, endpoint: Endpoint | None, opening: bytes = PING) -> None:
        """Close all connections, and connect to `endpoint` unless it is None. opening: each stream's first message."""
        for connection in list(self._connections):
            self._close(connection)
        self._endpoint = endpoint
        self._opening = opening
        self._delays = OneWayDelays()
        self.flow.interrupted()
        self._resize()

    async def move(self, transfer: Transfer, spans: Sequence[tuple[int, int]]) -> None:
        """Move these byte spans. Raises BrokenError, or the first error of `transfer`; nothing is received after it."""
        try:
            async with asyncio.TaskGroup() as group:
                await self._request_all(transfer, spans, group.create_task)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def ask(self, request: Request) -> Answer:
        """Return the answer to a request without data. Raises BrokenError."""
        return await self._answer(self._send(await self._with_room(), request, 0, 0))

    # ------------------------------------------------------------ pieces

    async def _request_all(
        self, transfer: Transfer, spans: Sequence[tuple[int, int]], spawn: Callable[..., Any]
    ) -> None:
        total_bytes = sum(stop - start for start, stop in spans)
        begun_ns = 0
        moved_bytes = 0
        answered_bytes = 0

        async def receive(start: int, stop: int, answer: asyncio.Future[Answer | None]) -> None:
            nonlocal moved_bytes, answered_bytes
            found = await self._answer(answer)
            moved_bytes = moved_bytes + len(found.chunk.data)
            answered_bytes = answered_bytes + stop - start
            if answered_bytes == total_bytes:
                self.flow.transferred(moved_bytes, begun_ns, time.monotonic_ns())
            await transfer.receive(start, stop, found)

        for start, end in spans:
            while start < end:
                connection = await self._with_room()
                begun_ns = begun_ns or time.monotonic_ns()
                piece_bytes = connection.window.piece_bytes(total_bytes // len(self._connections))
                stop = min(end, start + piece_bytes)
                request = await transfer.request(start, stop)
                moved_bytes += len(request.upload.chunk.data) if request.upload else 0
                spawn(receive(start, stop, self._send(connection, request, stop - start, begun_ns)))
                start = stop
                await asyncio.sleep(0)  # the piece leaves while the next one is prepared
        await self._with_room()
        transfer.on_requested()

    async def _with_room(self) -> _Connection:
        """Wait for a connection whose window has room, and return the least loaded one."""
        self._resize()
        draining = False
        while self._connections:
            active = self._connections[: self.flow.connections.wanted]
            free = [each for each in active if each.ready and each.window.has_room]
            if free and (not draining or self._idle):
                return min(free, key=lambda each: each.window.in_flight_bytes / each.window.size_bytes)
            draining = time.monotonic_ns() - self._pinged_ns > DRAIN_NS
            self._changed.clear()
            await self._changed.wait()
        raise BrokenError(self._reason)

    @property
    def _idle(self) -> bool:
        return not any(each.window.in_flight_bytes for each in self._connections)

    def _send(
        self, connection: _Connection, request: Request, size_bytes: int, begun_ns: int
    ) -> asyncio.Future[Answer | None]:
        if connection not in self._connections:
            raise BrokenError(self._reason)
        now_ns = time.monotonic_ns()
        answer = asyncio.get_running_loop().create_future()
        if now_ns - self._pinged_ns > PING_NS and self._idle:
            self._expect_ping(connection)
            connection.outbox.put_nowait(PING)
        data = encode(request)
        connection.pending.append(_Pending(connection.window.sent(size_bytes, now_ns), begun_ns, answer, len(data)))
        connection.outbox.put_nowait(data)
        return answer

    def _expect_ping(self, connection: _Connection) -> None:
        """Expect an empty answer. It measures the round trip if no piece is ahead of it on the link."""
        sent_ns = time.monotonic_ns() if self._idle else 0
        self._pinged_ns = sent_ns or self._pinged_ns
        connection.pending.append(_Pending(Flight(0, sent_ns, 0), 0, None))

    async def _answer(self, future: asyncio.Future[Answer | None]) -> Answer:
        answer = await future
        if answer is None:
            raise BrokenError(self._reason)
        return answer

    def _receive(self, connection: _Connection, answer: Answer) -> None:
        if not connection.pending:
            raise WireError("an answer arrived without a request")
        (flight, begun_ns, future, request_bytes) = connection.pending.popleft()
        now_ns = time.monotonic_ns()
        self.flow.connections.limit(min(self._most, answer.connections_max))
        self.flow.is_starved = self._starvation.is_starved(now_ns) or answer.starved
        if answer.overloaded:
            self.flow.interrupted()
        if flight.size_bytes:
            connection.window.answered(flight, self.flow.target_ns, now_ns, may_shrink=not answer.overloaded)
            request_ns, answer_ns = self._delays.of(flight.sent_ns, answer.clock_ns, now_ns)
            span_ns = (begun_ns, now_ns - answer_ns) if answer.upload else (begun_ns + request_ns, now_ns)
            self.flow.answered(request_bytes + len(answer.chunk.data), *span_ns)
        if future is None and flight.sent_ns:
            self.flow.pinged(now_ns - flight.sent_ns)
            self._delays.pinged(flight.sent_ns, answer.clock_ns, now_ns)
        elif future is not None and not future.done():
            future.set_result(answer)
        self._resize()
        self._changed.set()

    # ------------------------------------------------------------ connections

    def _resize(self) -> None:
        """Open missing connections, and close surplus ones once their requests are answered."""
        wanted = self.flow.connections.wanted
        for surplus in self._connections[wanted:]:
            if not surplus.pending:
                self._close(surplus)
        if time.monotonic_ns() - self._lost_ns < REOPEN_NS:
            wanted = 1
        while self._endpoint is not None and len(self._connections) < wanted:
            connection = _Connection(self.flow.new_window())
            connection.task = asyncio.create_task(self._run(connection, self._endpoint))
            self._connections.append(connection)

    def _close(self, connection: _Connection) -> None:
        self._connections.remove(connection)
        connection.task.cancel()
        for each in connection.pending:
            if each.answer is not None and not each.answer.done():
                each.answer.set_result(None)
        self._changed.set()

    async def _run(self, connection: _Connection, endpoint: Endpoint) -> None:
        try:
            async with await endpoint.channel(BULK_OPTIONS) as channel:
                self.unreachable_reason = None
                call = channel.stream_stream(self._method)(metadata=endpoint.metadata)
                with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                    await self._converse(connection, call)
                self._reason = str(endpoint.failure(await call.code(), await call.details()))
        except HopError as error:
            self._reason = str(error)
            self.unreachable_reason = str(error)
        except WireError as error:
            self._reason = str(error)
        finally:
            if connection in self._connections:
                self._lost_ns = time.monotonic_ns()
                self.flow.interrupted()
                self._close(connection)

    async def _converse(self, connection: _Connection, call: Any) -> None:
        await call.write(self._opening)
        self._expect_ping(connection)
        connection.ready = True
        self._changed.set()
        writer = asyncio.create_task(_write(connection.outbox, call))
        try:
            while (data := await call.read()) is not grpc.aio.EOF:
                self._receive(connection, ANSWER.read(data))
        finally:
            writer.cancel()


async def _write(outbox: asyncio.Queue[bytes], call: Any) -> None:
    with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # the reader sees the end too
        while True:
            await call.write(await outbox.get())
