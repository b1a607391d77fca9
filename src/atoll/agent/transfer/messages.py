"""Messages between an agent and a transfer process, and the pipe that carries them."""

from __future__ import annotations

import asyncio
import select
import socket
from collections.abc import Callable
from typing import Any, get_args

import msgspec

from atoll.agent.machine.events import DownloadEnded, StartDownload, StartUpload, StopUpload, UploadEnded, UploadSent
from atoll.protocol.codec import Kinds
from atoll.protocol.site_link.frames import FrameSocket, LinkLostError, decode_body, encode_body
from atoll.protocol.ticket import Access
from atoll.tensors.layout import TensorSpec

PULSE_S = 1.0


class Begin(msgspec.Struct):
    """The first order. number: of this process, from 1."""

    number: int
    shards: list[int]
    tensors: tuple[TensorSpec, ...]
    settings: dict[str, Any]


# Each order with a `shard` calls one method of that shard's `ShardLink`.


class Connect(msgspec.Struct):
    shard: int
    access: Access | None
    opening: bytes


class BeginSession(msgspec.Struct):
    shard: int


class ForgetPartial(msgspec.Struct):
    shard: int
    inbox: int


class Upload(msgspec.Struct):
    call: int
    shard: int
    action: StartUpload


class CancelUpload(msgspec.Struct):
    call: int
    shard: int
    action: StopUpload


class Download(msgspec.Struct):
    call: int
    shard: int
    action: StartDownload


class Detach(msgspec.Struct):
    """Outlive the learner, as the agent does."""

    call: int


Call = Upload | CancelUpload | Download | Detach
"""Orders whose number, `call`, comes back in a `Result`."""
Order = Connect | BeginSession | ForgetPartial | Call


class Pulse(msgspec.Struct):
    """The state of the process. It is sent every second, and before each result."""

    cpu_ns: int
    unreachable: dict[int, str]


class DownloadRequested(msgspec.Struct):
    """A download has sent its requests, but has not ended yet."""

    call: int


class Uploaded(msgspec.Struct):
    call: int
    ended: UploadEnded


class Downloaded(msgspec.Struct):
    call: int
    ended: DownloadEnded


class Done(msgspec.Struct):
    call: int


Result = Uploaded | Downloaded | Done
Answer = Pulse | UploadSent | DownloadRequested | Result
_KINDS = Kinds(Begin, *get_args(Order), *get_args(Answer))


class LoopPipe:
    """A pipe on the event loop. lost: is called once the other process is gone."""

    def __init__(self, sock: socket.socket, receive: Callable[[Any], None], lost: Callable[[], None]) -> None:
        self._pipe = FrameSocket(sock)
        self._receive = receive
        self._lost = lost
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(sock, self._exchange)

    def send(self, item: Any) -> None:
        self._pipe.put_body(encode_body([item]))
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
            items = [item for body in self._pipe.receive_bodies() for item in decode_body(body, _KINDS)]
        except LinkLostError:
            self._loop.remove_reader(self._pipe.sock)
            self._loop.remove_writer(self._pipe.sock)
            self._lost()
            return False
        if not self._pipe.sending:
            self._loop.remove_writer(self._pipe.sock)
        for item in items:
            self._receive(item)
        return True
