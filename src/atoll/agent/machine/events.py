"""Events into the agent's state machine, and the actions that it returns."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.common.state_machine import SetTimer, Wake
from atoll.protocol.agent_messages import (
    AgentMessage,
    AnchorOffered,
    FromLearner,
    Handover,
    InboxFreed,
    SeedOffered,
    SessionBegun,
)
from atoll.protocol.messages import LearnerMessage, Merged, SyncerMessage, Version
from atoll.tensors.bits import PLAIN

# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class Connected:
    """The control stream is open, and `Agent.refusal_of` accepts its Welcome."""

    welcome: SyncerMessage


@dataclass(frozen=True, slots=True)
class ConnectionLost:
    """The control stream ended or could not be opened."""

    reason: str


@dataclass(frozen=True, slots=True)
class FromSyncer:
    """A message of the syncer other than Welcome."""

    message: SyncerMessage


@dataclass(frozen=True, slots=True)
class UploadSent:
    """The last piece of an upload is on its way. Its answer is still to come, and the next upload may begin."""

    fragment: int
    seq: int
    moved_bytes: int
    duration_ns: int
    shard: int = 0


@dataclass(frozen=True, slots=True)
class UploadEnded:
    """An upload has ended.

    result: ok | unwanted | held (it must wait until the shard has memory for it) | broken (it is retried).
    `moved_bytes` and `duration_ns` give the link's rate if the upload ended before its last byte was sent.
    """

    fragment: int
    seq: int
    result: str
    moved_bytes: int
    duration_ns: int
    shard: int = 0


@dataclass(frozen=True, slots=True)
class DownloadRequested:
    """All pieces of a download are requested, so the next download may begin."""

    fragment: int


@dataclass(frozen=True, slots=True)
class DownloadEnded:
    """A download finished, or broke off (version None; it is retried).

    The syncer serves its newest version, which may be newer than the requested one; a resumed download completes its
    older one. slot, version and merged come from the header. hash_ok False: the bytes do not match the header; the
    download is retried.
    """

    fragment: int
    inbox: int
    version: Version | None
    slot: int
    merged: Merged
    hash_ok: bool
    bytes_per_s: float = 0.0
    """Rate of the downlink; 0: unknown."""


@dataclass(frozen=True, slots=True)
class Refilled:
    """The upload buffer holds what Refill asked for."""

    fragment: int


@dataclass(frozen=True, slots=True)
class HeartbeatDue:
    """Time for a heartbeat, with the values from shared memory."""

    steps: int
    waiting: bool
    progress_bytes: int
    awaited_rank: int | None = None


AgentEvent = (
    FromLearner
    | Handover
    | Refilled
    | SessionBegun
    | SeedOffered
    | AnchorOffered
    | InboxFreed
    | Connected
    | ConnectionLost
    | FromSyncer
    | UploadSent
    | UploadEnded
    | DownloadRequested
    | DownloadEnded
    | HeartbeatDue
    | Wake
)

# ---------------------------------------------------------------- actions


@dataclass(frozen=True, slots=True)
class ToSyncer:
    """Send a message on the control stream."""

    message: LearnerMessage


@dataclass(frozen=True, slots=True)
class ToLearner:
    """Send an event to the training thread."""

    event: AgentMessage


@dataclass(frozen=True, slots=True)
class Connect:
    """Open the control stream with a Hello of this generation (0: a new session) after at most `delay_ns`.

    The driver draws the delay from half of it to all of it, so that learners do not all reconnect at the same time.

    Answered by Connected and later ConnectionLost; or by ConnectionLost alone; or by FromSyncer(Refuse) and then
    ConnectionLost, because the syncer closes the stream.
    """

    generation: int
    delay_ns: int


@dataclass(frozen=True, slots=True)
class StartUpload:
    """Send the shard its part of the upload buffer of `fragment` (seq 0: version 0). Answered by UploadEnded.

    Only one upload to each shard runs at a time.
    """

    fragment: int
    seq: int
    size_bytes: int
    """Size of all parts."""
    again: bool = False
    """It was tried before: ask the syncer first which bytes it has."""
    admission: int = 0
    """Number from the newest Admitted message; for version 0 or an anchor, the `turn` of the request."""
    shard: int = 0
    bits: int = PLAIN
    """Bits to which the first attempt quantizes the buffer."""
    anchor: bool = False
    """Send the copy buffer instead. It holds an anchor of `size_bytes`, from which the syncer restores the fragment."""
    exact: bool = False
    """That anchor is in fp32."""


@dataclass(frozen=True, slots=True)
class StopUpload:
    """The running upload is no longer needed. UploadEnded follows with the result `unwanted`."""

    fragment: int
    seq: int
    shard: int = 0


@dataclass(frozen=True, slots=True)
class Refill:
    """Copy an exiting learner's last capture from the spare buffer to the upload buffer. Answered by Refilled."""

    fragment: int
    subtract_sent: bool
    """Subtract what the upload buffer holds, because that was merged."""


@dataclass(frozen=True, slots=True)
class StartDownload:
    """Fetch the newest version of `fragment`, at least `version`, into `inbox`. Answered by DownloadEnded.

    Every shard has a part. If they serve different versions, those with the older one are asked again.
    """

    fragment: int
    version: Version
    inbox: int
    size_bytes: int
    exact: bool = False
    """The update is in fp32, like the last ones of a run."""
    coded_bytes: int = 0
    hash: str = ""
    """Hash of the update. Like `coded_bytes`, it comes from UpdateReady."""


@dataclass(frozen=True, slots=True)
class AgentDone:
    """The last message was delivered, or cannot be: end the process."""


AgentAction = ToSyncer | ToLearner | Connect | StartUpload | StopUpload | Refill | StartDownload | SetTimer | AgentDone
