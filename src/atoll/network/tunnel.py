"""Byte streams, and the local ports that carry gRPC's connections through a proxy or inside WebSocket.

gRPC ── forwarder ══ [proxy] ══ web server ══ gateway ── gRPC
└────────────── the run's own TLS, end to end ─────────────┘
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Protocol, TypeVar

from atoll.errors import AtollError
from atoll.protocol.channel import KIB, shard_name

T = TypeVar("T")
FRAME_BYTES = 128 * KIB
QUIET = logging.Logger("atoll.websocket", logging.CRITICAL + 1)
"""A logger that drops everything, so that strangers who connect cannot fill the log."""
WEBSOCKET_OPTIONS: dict[str, Any] = {
    "compression": None,  # the content is encrypted
    "ping_interval": None,  # gRPC pings from end to end
    "max_size": FRAME_BYTES,
    "max_queue": 2,
    "close_timeout": 1,
    "logger": QUIET,
}


def subprotocols_for(shard: int | None) -> Any:
    """Return the WebSocket subprotocols with which a client asks for a shard, and with which that shard answers."""
    return None if shard is None else [shard_name(shard)]


class Stream(Protocol):
    """Bytes in both directions. The methods raise OSError if the connection is broken."""

    async def read(self) -> bytes:
        """Return the next bytes, or b"" at the end of the stream."""

    async def write(self, data: bytes) -> None: ...

    async def close(self) -> None: ...


class TcpStream:
    """A stream on a connected socket."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock = sock

    async def read(self, size_bytes: int = FRAME_BYTES) -> bytes:
        return await asyncio.get_running_loop().sock_recv(self.sock, size_bytes)

    async def write(self, data: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.sock, data)

    async def close(self) -> None:
        self.sock.close()


class WebStream:
    """A byte stream that travels in binary WebSocket messages."""

    def __init__(self, websocket: Any) -> None:
        from websockets.exceptions import ConnectionClosed

        self._websocket = websocket
        self._closed_error = ConnectionClosed
        self._frames: Any = None

    async def read(self) -> bytes:
        """Return the next frame. Waiting for a whole message would let a peer pile up endless empty frames."""
        with contextlib.suppress(self._closed_error):
            while True:
                if self._frames is None:
                    self._frames = self._websocket.recv_streaming(decode=False)
                async for frame in self._frames:
                    if frame:
                        return bytes(frame)
                self._frames = None
        return b""

    async def write(self, data: bytes) -> None:
        try:
            await self._websocket.send(data)
        except self._closed_error:
            raise ConnectionResetError from None

    async def close(self) -> None:
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._websocket.close(), WEBSOCKET_OPTIONS["close_timeout"])
        finally:
            self._websocket.transport.abort()


async def splice(near: Stream, connect: Callable[[], Awaitable[Stream]]) -> None:
    """Copy bytes between `near` and a new stream until either ends, then close both."""
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(near.close)
        with contextlib.suppress(AtollError, OSError):
            far = await connect()
            stack.push_async_callback(far.close)
            async with asyncio.TaskGroup() as group:
                copies = [group.create_task(_copy(near, far)), group.create_task(_copy(far, near))]
                await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
                for task in copies:
                    task.cancel()


async def _copy(source: Stream, target: Stream) -> None:
    with contextlib.suppress(OSError):
        while data := await source.read():
            await target.write(data)
            await asyncio.sleep(0)  # a fast stream never blocks, and would starve the others


def forward(connect: Callable[[], Awaitable[Stream]]) -> int:
    """Listen on a new loopback port, and return it. Each connection to it is forwarded to a stream from `connect`."""
    listener = socket.create_server(("127.0.0.1", 0))
    relay_connections(listener, connect)
    return int(listener.getsockname()[1])


def relay_connections(listener: socket.socket, connect: Callable[[], Awaitable[Stream]]) -> None:
    """From now on, accept the listener's connections in this event loop, and splice each to a stream from `connect`."""
    loop = asyncio.get_running_loop()
    listener.setblocking(False)
    running: set[asyncio.Task[None]] = set()

    def accept() -> None:
        with contextlib.suppress(OSError):
            sock, _ = listener.accept()
            task = loop.create_task(splice(TcpStream(sock), connect))
            running.add(task)
            task.add_done_callback(running.discard)

    loop.add_reader(listener, accept)


def in_background(work: Coroutine[Any, Any, T]) -> Future[T]:
    """Run `work` in this process's network thread, so that tunnels also serve callers that block."""
    return asyncio.run_coroutine_threadsafe(work, _background_loop(os.getpid()))


@functools.cache
def _background_loop(pid: int) -> asyncio.AbstractEventLoop:
    """Start the thread, once per process: a fork does not inherit it."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="atoll-network", daemon=True).start()
    return loop
