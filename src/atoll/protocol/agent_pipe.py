"""The socket between a learner and its agent.

`MessageReceived` and `FromLearner` only wrap a message. Their kind is the message's class name behind a mark, so that
every body has one type. at_ns: of MessageReceived, otherwise 0. Uses neither torch nor gRPC.
"""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass, field
from typing import Any, get_args

import msgspec

from atoll.errors import AtollError
from atoll.protocol.agent_messages import (
    AgentHistory,
    AnchorOffered,
    FromLearner,
    Handover,
    InboxFreed,
    MessageReceived,
    SeedOffered,
    SessionBegun,
    StreamLost,
    UpdateArrived,
    UploadDone,
)
from atoll.protocol.codec import Kinds, Shape, encode
from atoll.protocol.config import NO_LENGTH, Length
from atoll.protocol.initial_weights import UNKNOWN_WEIGHTS, InitialWeights
from atoll.protocol.messages import LearnerMessage, SyncerMessage
from atoll.protocol.recipe import FIXED_RECIPE, Recipe
from atoll.protocol.validation import WireError
from atoll.tensors.layout import TensorSpec

FRAME_BYTES_MAX = 64 * 1024 * 1024
BACKLOG_BYTES_MAX = 64 * 1024 * 1024
RECEIVE_BYTES = 256 * 1024
_LENGTH = struct.Struct("<I")


class PipeError(AtollError):
    """The other process ended, or sent something invalid."""


@dataclass(frozen=True, slots=True)
class Setup:
    """First frame to the agent: the address, and the content of Hello."""

    address: str
    """HOST:PORT of the syncer, or the directory of its run. Shown to people."""
    run_id: str
    name: str
    fingerprint: str
    tensors: tuple[TensorSpec, ...]
    extra: str = ""
    name_wait_ns: int = 0
    """How long to wait for a name that is in use."""
    past: AgentHistory | None = None
    """State of the session, if this agent replaces another one."""
    site: str = ""
    bytes_s: float = 0.0
    length: Length = NO_LENGTH
    recipe: Recipe = FIXED_RECIPE
    weights: InitialWeights = UNKNOWN_WEIGHTS
    """See Hello."""
    source: str = field(default="", repr=False)
    """The join ticket, if the learner has one (protocol.ticket). A secret."""
    lender_pid: int = 0
    """PID of `atoll run --when-idle`. After a yield the agent outlives its learner, but not that process."""
    protocol: int = 0
    """For tests: use another protocol version."""


@dataclass(frozen=True, slots=True)
class AgentCost:
    """Last frame of the agent: the CPU time that it used, and for how many bytes."""

    cpu_ns: int
    """CPU time since the process began, user and system."""
    start_cpu_ns: int
    """CPU time before the first Welcome: interpreter, imports, connecting. Independent of the run's length."""
    bulk_bytes: int
    stays: bool = False
    """The agent goes on without its learner, to upload the last work."""


@dataclass(frozen=True, slots=True)
class BulkTrouble:
    """The shard at `target` has been unreachable for `lasted_s`. An empty `reason` means that it is back."""

    target: str
    reason: str
    lasted_s: float


_HEARD, _FROM_LEARNER = "<", ">"
_FRAME = Shape(tuple[str, msgspec.Raw, int])
_BODIES = Kinds(
    *(StreamLost, UpdateArrived, UploadDone, Handover, SeedOffered, AnchorOffered, InboxFreed, SessionBegun),
    *(Setup, AgentCost, BulkTrouble),
    *get_args(SyncerMessage),
    *get_args(LearnerMessage),
)


def encode_frame(item: Any) -> bytes:
    """Return a frame with its length."""
    frame: tuple[str, Any, int]
    if isinstance(item, MessageReceived):
        frame = (_HEARD + type(item.message).__name__, item.message, item.at_ns)
    elif isinstance(item, FromLearner):
        frame = (_FROM_LEARNER + type(item.message).__name__, item.message, 0)
    else:
        frame = (type(item).__name__, item, 0)
    data = encode(frame)
    assert len(data) <= FRAME_BYTES_MAX
    return _LENGTH.pack(len(data)) + data


def decode_frame(data: bytes | bytearray | memoryview, kinds: Kinds = _BODIES) -> Any:
    """Return the item of one frame without its length. Raises PipeError if it is invalid."""
    try:
        kind, raw, at_ns = _FRAME.decode(data)
        body = kinds.shape(kind.lstrip("<>")).decode(raw)
    except WireError as error:
        raise PipeError(f"a frame of {len(data)} bytes cannot be read: {error}") from error
    if kind[0] == _HEARD:
        return MessageReceived(body, at_ns)
    return FromLearner(body) if kind[0] == _FROM_LEARNER else body


class Frames:
    """Splits a stream of bytes into items."""

    def __init__(self, kinds: Kinds = _BODIES) -> None:
        self._kinds, self._buffer = kinds, bytearray()

    def feed(self, data: bytes) -> list[Any]:
        """Return the items that are complete now, in order."""
        self._buffer += data
        items = []
        start = 0
        while len(self._buffer) - start >= _LENGTH.size:
            (size,) = _LENGTH.unpack_from(self._buffer, start)
            if size > FRAME_BYTES_MAX:
                raise PipeError(f"a frame of {size} bytes is announced; at most {FRAME_BYTES_MAX} are allowed")
            stop = start + _LENGTH.size + size
            if len(self._buffer) < stop:
                break
            items.append(decode_frame(bytes(self._buffer[start + _LENGTH.size : stop]), self._kinds))
            start = stop
        del self._buffer[:start]
        return items


class Pipe:
    """One end of the socket pair. Never blocks; what the other side does not accept yet is kept, up to a limit."""

    def __init__(self, sock: socket.socket, kinds: Kinds = _BODIES) -> None:
        sock.setblocking(False)
        self.sock = sock
        self._frames = Frames(kinds)
        self._backlog = bytearray()

    @property
    def sending(self) -> bool:
        """Whether data is waiting to be sent. Call `flush` when the socket is writable."""
        return bool(self._backlog)

    def send(self, item: Any) -> None:
        """Send an item. Raises PipeError if the other side is gone or accepts nothing."""
        self.put(item)
        self.flush()

    def put(self, item: Any) -> None:
        """Send an item at the next `flush`, so that several wake up the other side once."""
        frame = encode_frame(item)
        if len(self._backlog) + len(frame) > BACKLOG_BYTES_MAX:
            raise PipeError(f"the other process took nothing for {len(self._backlog)} bytes; it hangs")
        self._backlog += frame

    def flush(self) -> None:
        """Write what can be written now."""
        while self._backlog:
            try:
                sent = self.sock.send(self._backlog)
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                raise PipeError(f"the other process is gone: {error}") from error
            del self._backlog[:sent]

    def receive(self) -> list[Any]:
        """Return received items. Raises PipeError at the end of the stream."""
        items: list[Any] = []
        while True:
            try:
                data = self.sock.recv(RECEIVE_BYTES)
            except (BlockingIOError, InterruptedError):
                return items
            except OSError as error:
                raise PipeError(f"the other process is gone: {error}") from error
            if not data:
                if items:
                    return items
                raise PipeError("the other process ended")
            items += self._frames.feed(data)
            if len(data) < RECEIVE_BYTES:
                return items

    def close(self) -> None:
        """Close the socket. The other side sees the end of the stream."""
        self.sock.close()
