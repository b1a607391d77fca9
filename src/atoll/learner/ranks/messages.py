"""Messages between rank 0 and the others, and the socket that carries them.

Atoll uses its own sockets instead of the framework's collectives. So it notices the end of a rank at once, whatever the
backend, and no message waits behind the collectives of a training step. Ranks on one machine use Unix sockets, and
others TCP.
"""

import contextlib
import os
import select
import socket
import weakref
from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple

import msgspec

from atoll import errors
from atoll.errors import AtollError, RankError
from atoll.learner.data.site_data import NO_ANSWERS, Answers, Waiting
from atoll.learner.exchange.driver import BoundaryStatus
from atoll.learner.machine.events import ApplyUpdate, Capture, CaptureSeed, CopyOut, End, Revert
from atoll.learner.machine.shared_files import FeedState
from atoll.learner.ranks.routes import BlockRoute
from atoll.learner.ranks.union import Holding, Role
from atoll.protocol.codec import Kinds
from atoll.protocol.hyperparameters import StatedValues
from atoll.protocol.messages import ConstantPart
from atoll.protocol.plan import Plan
from atoll.protocol.site_link.frames import HEADER, LinkLostError, add_header, decode_body, encode_body, read_header
from atoll.protocol.site_link.sockets import keep_alive, tolerate_slow_reader

WINDOW_BYTES = 16 * 1024
"""A frame of this size fits into the receive buffer of a rank that is not reading."""
LONG_WAIT_S = 60.0
"""Seconds after which a wait for another rank is logged.

Each wait is logged only once, because each warning restarts the launcher's --hang-timeout.
"""
RESTART_RANKS = "restart all of the learner's ranks (`atoll run` does this automatically)"
LEFT_ALONE = "only some ranks of this learner have ended its job; let all ranks leave after the same step"
IF_IT_HANGS = "if it hangs, restart all ranks (`atoll run` does so after --hang-timeout)"


class RankMessage(msgspec.Struct, frozen=True):
    """A message from the leader or to it."""


class MemoryNeeded(RankMessage, frozen=True):
    """Precedes `SessionStart`, so that no rank has allocated its buffers yet. Answered with `MemoryChecked`."""

    bytes_by_machine: dict[str, int]


class MemoryChecked(RankMessage, frozen=True):
    """The machines of one rank, or of several, have enough memory."""


class SessionStart(RankMessage, frozen=True):
    """The leader has joined. Ranks on the same machine also receive the descriptor of the shared memory."""

    name: str
    generation: int
    settings: dict[str, Any]
    plan: Plan
    constants: dict[str, bytes]


class Turn(RankMessage, frozen=True):
    """Precedes orders. Both trees carry them, and all ranks carry them out in the sequence of these numbers."""

    number: int


class EndUpdates(RankMessage, frozen=True):
    """Write the `count` oldest updates into the model."""

    count: int


class ReportUpdates(RankMessage, frozen=True):
    """Rank 0 waits until the earlier orders are carried out. Answered with `UpdatesReady`."""


class StillWaiting(RankMessage, frozen=True):
    """The learner is waiting for its data, and does not hang. Each rank answers with the same message."""

    shutdown_timeout_s: float | None = None
    """Seconds until the answering rank is killed; None if it has received no SIGTERM."""


class NextStep(RankMessage, frozen=True):
    """The boundary is over: train the next step."""

    status: BoundaryStatus
    leases: Answers = NO_ANSWERS


class FirstLeases(RankMessage, frozen=True):
    """The first leases of new data, without which its loaders cannot begin."""

    leases: Answers
    identity: int
    """Length or checksum of that data on rank 0."""


class ReadersWait(RankMessage, frozen=True):
    """Readers of one rank have run out of data in the middle of a step."""

    rank: int
    waiting: Waiting


class LateLeases(RankMessage, frozen=True):
    """Leases that cannot wait for the end of the step."""

    leases: Answers


class Skipping(RankMessage, frozen=True):
    """A rank begins to skip a stream's batches, or has ended and waits for `SkipsEnded`."""

    rank: int
    has_ended: bool
    is_opening: bool
    """Whether it reads the first batches, which a skip may follow."""


class SkipsEnded(RankMessage, frozen=True):
    """The ranks for which these have waited are done, so they may go on."""

    ranks: tuple[int, ...]


class Over(RankMessage, frozen=True):
    """The learner has ended."""

    end: End
    status: BoundaryStatus


class Leaving(RankMessage, frozen=True):
    """A rank ends without an error, and makes no further step."""

    has_trained_weights: bool = True


class Failed(RankMessage, frozen=True):
    """An exception on one rank, which all others raise too."""

    kind: str
    text: str
    origin: str = ""
    """The `origin` of a RankError that is passed on."""

    NAMES: ClassVar[dict[str, type[AtollError]]] = {
        name: kind for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, AtollError)
    }

    @classmethod
    def of(cls, error: BaseException) -> Failed:
        """Return the message for an exception."""
        kind = type(error).__name__
        text = str(error) if kind in cls.NAMES else f"{kind}: {error}"
        return cls(kind, text, error.origin if isinstance(error, RankError) else "")

    def error(self, who: str) -> AtollError:
        """Return the exception to raise: Atoll's own errors as they were, and any other as a RankError of `who`."""
        kind = self.NAMES.get(self.kind)
        if kind is None:
            return RankError(f"{who} of this learner failed ({self.text})", origin=f"{self.kind} on {who}")
        return RankError(self.text, self.origin) if kind is RankError else kind(self.text)


class ScriptFailed(RankMessage, frozen=True):
    """A rank ends because of an error outside `learner.step`."""

    rank: int
    detail: str
    """The error, as that rank would describe it on the tape."""

    def error(self) -> RankError:
        """Return the exception for the other ranks."""
        text = f"rank {self.rank} of this learner failed ({self.detail}); {RESTART_RANKS}"
        return RankError(text, origin=f"{self.detail} on rank {self.rank}")


class Introduction(RankMessage, frozen=True):
    """What a rank holds, and its arguments of `join` that must agree. Answered with its `Role` and `BlockRoute`."""

    holding: Holding
    options: dict[str, str]
    resumed_step: int = 0
    hyperparameters: StatedValues = ()


class ReplicaSamples(NamedTuple):
    """How a rank's replicated blocks have changed since `join`."""

    rank: int
    changes: bytes
    """The result of `encode_changes`. It stays encoded, because replicas with the same bytes need no comparison."""


class CaptureStored(RankMessage, frozen=True):
    """One rank, or several, have put their blocks of the oldest unreported capture into the agent's memory."""

    samples: list[ReplicaSamples]
    constants: tuple[ConstantPart, ...] = ()


class UpdatesReady(RankMessage, frozen=True):
    """One rank, or several, can end this many updates without waiting, from the oldest on."""

    count: int


class RankBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One rank's part of a step."""

    data_rank: int
    """Equal on the ranks that share this batch."""
    tokens: int
    loss: float | None


class RankStep(RankMessage, frozen=True):
    """One rank, or all ranks behind a relay, have trained their parts of a step."""

    batches: list[RankBatch]
    skipped: bool
    ready_updates: int
    """The `count` of `UpdatesReady`."""
    shutdown_timeout_s: float | None = None
    """Seconds until the first of these ranks is killed; None: none has received SIGTERM."""
    feeds: dict[int, list[FeedState]] = {}
    """News of the readers of files, by rank."""
    decay: dict[str, float] = {}
    """lr * weight_decay of the parameters that these ranks report."""
    offsets: dict[int, bytes] = {}
    """`BoundaryReport.offsets`, by rank."""


class MissingRanks(RankMessage, frozen=True):
    """A relay has waited long for the answers of these ranks."""

    ranks: tuple[int, ...]


class Probe(RankMessage, frozen=True):
    """Precedes this many pieces of a test transfer, and confirms them. 0 ends the test."""

    pieces: int


# ---------------------------------------------------------------- blocks of ranks on other machines


class PutBlocks(RankMessage, frozen=True):
    """Request to send the rank's blocks of a contribution."""

    fragment: int
    copy: str | None = None
    """Format of the blocks if they are for the copy buffer instead."""


class ReadyForBlocks(RankMessage, frozen=True):
    """First answer to `PutBlocks`: the blocks may follow now."""


class BlocksStored(RankMessage, frozen=True):
    """Second answer to `PutBlocks`: the blocks are in the agent's memory."""


class GetBlocks(RankMessage, frozen=True):
    """Request for the rank's blocks of an update, or of the sent contribution if `inbox` is None."""

    fragment: int
    inbox: int | None
    payload: str


# ---------------------------------------------------------------- replicas on one machine


class SharedFile(RankMessage, frozen=True):
    """Comes with the descriptor of the replicas' shared buffers."""


class FillInbox(RankMessage, frozen=True):
    """A secondary has finished reading this inbox, and needs the inputs of its next order in it."""

    fragment: int
    inbox: int | None
    """None for a `Revert`, which reads the fragment's anchor itself."""


class InboxFilled(RankMessage, frozen=True):
    """Answer to `FillInbox`: the inbox may be read."""

    anchor_bytes: int
    """Size of the anchor in it, which depends on its format; 0 if there is none."""


ACTIONS = (Capture, CaptureSeed, CopyOut, ApplyUpdate, Revert)
"""Actions that every rank carries out on its part of the model."""
_KINDS = Kinds(*ACTIONS, Role, BlockRoute, *RankMessage.__subclasses__())
_links: weakref.WeakSet[RankSocket] = weakref.WeakSet()


def frame_of(messages: Sequence[Any]) -> bytes:
    """Encode messages that travel together, preceded by their length."""
    return add_header(encode_body(messages))


class RankSocket:
    """One end of the socket between two ranks. Calls block."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(True)
        keep_alive(sock)
        self.sock = sock
        self._tolerates_slow_reader = False
        _links.add(self)

    def send(self, message: Any) -> None:
        """Send a message. Raises LinkLostError if the other rank is gone."""
        self.send_frame(frame_of([message]))

    def send_frame(self, frame: bytes, descriptors: tuple[int, ...] = ()) -> None:
        """Send the result of `frame_of`. The descriptors reach only a rank on this machine."""
        try:
            if len(frame) > WINDOW_BYTES:  # The other rank may be saving a checkpoint, and not read for minutes.
                tolerate_slow_reader(self.sock)
                self._tolerates_slow_reader = True
            if descriptors and self.sock.family == socket.AF_UNIX:
                socket.send_fds(self.sock, [frame[: HEADER.size]], descriptors)
                frame = frame[HEADER.size :]
            self.sock.sendall(frame)
        except OSError as error:
            raise LinkLostError(str(error)) from error

    def send_bytes(self, data: memoryview) -> None:
        """Send bytes whose number the other rank knows."""
        try:
            self.sock.sendall(data)
        except OSError as error:
            raise LinkLostError(str(error)) from error

    def receive_into(self, data: memoryview | bytearray) -> None:
        """Fill `data` with received bytes."""
        view = memoryview(data)
        while len(view):
            try:
                count = self.sock.recv_into(view, 0, socket.MSG_WAITALL)
            except OSError as error:
                raise LinkLostError(str(error)) from error
            if not count:
                raise LinkLostError("it ended")
            view = view[count:]

    def wait_readable(self, timeout_s: float) -> bool:
        """Return whether a frame, or the end of the link, arrives within this time."""
        if self.sock.fileno() < 0:
            return True
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return bool(poll.poll(1000 * timeout_s))

    def receive(self) -> list[Any]:
        """Return the messages of the next frame."""
        return decode_body(self._read_body(self._read(HEADER.size)), _KINDS)

    def receive_frame(self) -> bytes:
        """Return the next frame without decoding it."""
        header = self._read(HEADER.size)
        return header + self._read_body(header)

    def receive_with_descriptor(self) -> tuple[list[Any], int | None]:
        """Return the messages of the next frame, and the descriptor that came with it, if any."""
        try:
            header, descriptors, _, _ = socket.recv_fds(self.sock, HEADER.size, 1)
        except OSError as error:
            raise LinkLostError(str(error)) from error
        header += self._read(HEADER.size - len(header))
        messages = decode_body(self._read_body(header), _KINDS)
        return messages, descriptors[0] if descriptors else None

    def _read_body(self, header: bytes) -> bytes:
        """Read the rest of a frame. The other rank is responding, so the usual timeouts apply again."""
        body = self._read(read_header(header))
        if self._tolerates_slow_reader:
            self._tolerates_slow_reader = False
            with contextlib.suppress(OSError):  # The next call notices a closed link.
                keep_alive(self.sock)
        return body

    def _read(self, size: int) -> bytes:
        data = bytearray(size)
        self.receive_into(data)
        return bytes(data)

    def close(self) -> None:
        """Close the socket, which wakes both sides."""
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)
        self.sock.close()


def _close_all_in_child() -> None:
    """Close the sockets in a forked loader worker, which would otherwise keep a dead rank's connection open."""
    for link in list(_links):
        link.sock.close()


os.register_at_fork(after_in_child=_close_all_in_child)
