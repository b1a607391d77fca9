"""Messages between an agent and a transfer process, and the pipe that carries them."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Callable
from typing import Any

import msgspec

from atoll.agent.machine.events import DownloadEnded, StartDownload, StartUpload, StopUpload, UploadEnded, UploadSent
from atoll.protocol.agent_pipe import Pipe, PipeError
from atoll.protocol.codec import Kinds
from atoll.protocol.ticket import Access
from atoll.tensors.layout import TensorSpec

PULSE_S = 1.0


class Begin(msgspec.Struct):
    """The first order. number: of this process, from 1."""

    number: int
    shards: list[int]
    tensors: tuple[TensorSpec, ...]
    settings: dict[str, Any]


class Order(msgspec.Struct):
    """A call of a `ShardLink`. Exactly one field after `call` is set."""

    shard: int
    call: int = 0
    """Comes back in the `Answer`."""
    connect: tuple[Access | None, bytes] | None = None
    begin_session: bool = False
    upload: StartUpload | None = None
    stop_upload: StopUpload | None = None
    download: StartDownload | None = None
    forget_partial: int | None = None
    detach: bool = False


class Answer(msgspec.Struct):
    """The state of the process. It is sent every second, and when a call has ended or made progress."""

    cpu_ns: int
    unreachable: dict[int, str]
    call: int = 0
    upload: UploadEnded | None = None
    download: DownloadEnded | None = None
    requested: bool = False


_KINDS = Kinds(Begin, Order, Answer, UploadSent)


class LoopPipe:
    """A pipe on the event loop. lost: is called once the other process is gone."""

    def __init__(self, sock: socket.socket, receive: Callable[[Any], None], lost: Callable[[], None]) -> None:
        self._pipe, self._receive, self._lost = Pipe(sock, _KINDS), receive, lost
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(sock, self._exchange)

    def send(self, item: Any) -> None:
        self._pipe.put(item)
        self._loop.add_writer(self._pipe.sock, self._exchange)

    def block_until(self, done: Callable[[], bool]) -> None:
        """Exchange messages without the event loop."""
        poll = select.poll()
        while self._exchange() and not done():
            poll.register(self._pipe.sock, select.POLLIN | select.POLLOUT * self._pipe.sending)
            poll.poll()

    def _exchange(self) -> bool:
        try:
            self._pipe.flush()
            items = self._pipe.receive()
        except PipeError:
            self._loop.remove_reader(self._pipe.sock)
            self._loop.remove_writer(self._pipe.sock)
            self._lost()
            return False
        if not self._pipe.sending:
            self._loop.remove_writer(self._pipe.sock)
        for item in items:
            self._receive(item)
        return True
