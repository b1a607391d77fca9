"""The socket between a learner and its agent. Uses neither torch nor gRPC."""

from dataclasses import dataclass, field
from typing import Any, get_args

from atoll.protocol.base_model import Signatures
from atoll.protocol.codec import Kinds
from atoll.protocol.config import NO_LENGTH, Length
from atoll.protocol.hyperparameters import StatedValues
from atoll.protocol.initial_weights import UNKNOWN_WEIGHTS, InitialWeights
from atoll.protocol.messages import LearnerMessage, SyncerMessage
from atoll.protocol.recipe import FIXED_RECIPE, Recipe
from atoll.protocol.site_link.agent_messages import (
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
from atoll.protocol.site_link.frames import FrameSocket, LinkLostError, decode_body, encode_body
from atoll.tensors.layout import TensorSpec


@dataclass(frozen=True, slots=True)
class Setup:
    """First frame to the agent: the syncer's address, and the fields of `Hello`, which are explained there."""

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
    resumed_step: int = 0
    source: str = field(default="", repr=False)
    """The join ticket, if the learner has one (protocol.ticket). A secret."""
    lender_pid: int = 0
    """PID of `atoll run --when-idle`. The agent may outlive its learner, but ends with this process."""
    protocol: int = 0
    """Protocol version that a test makes the agent claim, or 0 for the real one."""
    hyperparameters: StatedValues = ()
    base: Signatures = ()


@dataclass(frozen=True, slots=True)
class AgentGoodbye:
    """The agent's last frame."""

    stays: bool = False
    """The agent goes on without its learner, to upload the last work."""


@dataclass(frozen=True, slots=True)
class BulkTrouble:
    """The shard at `target` has been unreachable for `lasted_s`. An empty `reason` means that it is back."""

    target: str
    reason: str
    lasted_s: float


@dataclass(frozen=True, slots=True)
class _Received:
    """Header of a `MessageReceived`. Its message follows separately, because the codec cannot decode a union field."""

    at_ns: int


@dataclass(frozen=True, slots=True)
class _ForSyncer:
    """Header of a `FromLearner`. Its message follows separately."""


_KINDS = Kinds(
    *(StreamLost, UpdateArrived, UploadDone, Handover, SeedOffered, AnchorOffered, InboxFreed, SessionBegun),
    *(Setup, AgentGoodbye, BulkTrouble, _Received, _ForSyncer),
    *get_args(SyncerMessage),
    *get_args(LearnerMessage),
)


def encode_item(item: Any) -> bytes:
    """Return the body of an item's frame."""
    if isinstance(item, MessageReceived):
        return encode_body([_Received(item.at_ns), item.message])
    if isinstance(item, FromLearner):
        return encode_body([_ForSyncer(), item.message])
    return encode_body([item])


def decode_item(body: bytes, kinds: Kinds = _KINDS) -> Any:
    """Return the item of a frame. Raises LinkLostError if it is invalid."""
    match decode_body(body, kinds):
        case [_Received(at_ns), message]:
            return MessageReceived(message, at_ns)
        case [_ForSyncer(), message]:
            return FromLearner(message)
        case [item]:
            return item
    raise LinkLostError("a frame does not hold exactly one item")


class Pipe(FrameSocket):
    """One end of the socket pair. Its methods never block, and raise LinkLostError if the other side is gone."""

    kinds = _KINDS
    """The items that may arrive."""

    def send(self, item: Any) -> None:
        """Send an item."""
        self.put(item)
        self.flush()

    def put(self, item: Any) -> None:
        """Queue an item for the next `flush`. A batch of items wakes the other process only once."""
        self.put_body(encode_item(item))

    def receive(self) -> list[Any]:
        """Return the items that have arrived."""
        return [decode_item(body, self.kinds) for body in self.receive_bodies()]
