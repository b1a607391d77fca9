"""Messages between a learner and its agent."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.protocol.messages import AnchorRequest, Announce, LearnerMessage, Leave, Merged, SyncerMessage, Version


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """A message of the syncer that the agent forwards (after a reconnect also Welcome).

    `at_ns` is its arrival at the agent, by the monotonic clock that both processes share.
    """

    message: SyncerMessage
    at_ns: int


@dataclass(frozen=True, slots=True)
class StreamLost:
    """The agent lost the syncer, or could not reach it. It keeps trying, and the learner trains on."""

    reason: str = ""
    refusal: str = ""
    """Kind of the syncer's Refuse; empty if no syncer answers."""
    of_agent: bool = False
    """The agent itself is gone, so nothing is known about the syncer."""


@dataclass(frozen=True, slots=True)
class UpdateArrived:
    """An update is in shared memory, in `inbox`, and its hash is verified."""

    fragment: int
    version: Version
    slot: int
    inbox: int
    merged: Merged
    exact: bool = False
    bytes_per_s: float = 0.0
    """Rate of the downlink; 0: unknown."""


@dataclass(frozen=True, slots=True)
class UploadDone:
    """An upload has left the uplink, or broke off. Unless `moved_bytes` is 0, it also measures the link's rate."""

    fragment: int
    seq: int
    moved_bytes: int
    duration_ns: int
    left: bool
    """Whether the upload no longer occupies the uplink: all bytes have left, or the syncer has no memory for them."""


AgentMessage = MessageReceived | StreamLost | UpdateArrived | UploadDone


@dataclass(frozen=True, slots=True)
class FromLearner:
    """A message of the training thread for the syncer (Report, Announce, Declare, Leave)."""

    message: LearnerMessage


@dataclass(frozen=True, slots=True)
class Handover:
    """The learner exits, and its agent uploads the unmerged work."""

    leave: Leave
    unsettled: tuple[Announce, ...]
    """Contributions that are on their way."""
    captures: tuple[Announce, ...]
    """Each fragment's unmerged work, without seq and slot. For unsettled fragments, it is in the spare buffer."""
    seq: int
    """Newest seq of the session."""
    deadline_ns: int
    """Time at which the agent gives up."""


@dataclass(frozen=True, slots=True)
class AgentHistory:
    """The session state that a replacement agent needs after the previous one died or hung."""

    generation: int
    held: tuple[tuple[int, Version], ...]
    """(fragment, version) that the learner holds or has in an inbox. Older versions are not fetched."""
    inboxes: tuple[int, ...]
    """Free inboxes."""
    term: int = 0
    """Highest syncer term seen. The agent rejects syncers with a lower one, because they have been replaced."""
    holder: str = ""
    """Holder of that term."""


@dataclass(frozen=True, slots=True)
class SessionBegun:
    """The training thread has switched to the newly granted session. Its earlier messages belong to the old one."""

    generation: int


@dataclass(frozen=True, slots=True)
class SeedOffered:
    """The upload buffers hold the initial model (version 0), whose fragments have these sizes."""

    sizes_bytes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class AnchorOffered:
    """The copy buffer of the request's fragment holds the anchor that the syncer asked for."""

    request: AnchorRequest
    size_bytes: int


@dataclass(frozen=True, slots=True)
class InboxFreed:
    """The training thread returns an inbox."""

    inbox: int
