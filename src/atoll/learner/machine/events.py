"""Events into the learner's state machine, and the actions that it returns."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from atoll.common.state_machine import Wake
from atoll.method.weight_decay import StepDecay
from atoll.protocol.agent_messages import (
    AnchorOffered,
    Handover,
    MessageReceived,
    StreamLost,
    UpdateArrived,
    UploadDone,
)
from atoll.protocol.messages import Announce, LearnerMessage, Version
from atoll.protocol.reasons import Reason

# ---------------------------------------------------------------- events (training thread)


@dataclass(frozen=True, slots=True)
class AgentRestarted:
    """A new agent of the same session has started. Send it again what the syncer may not have received."""


@dataclass(frozen=True, slots=True)
class Captured:
    """The capture is in the upload buffer."""

    fragment: int


@dataclass(frozen=True, slots=True)
class UpdateApplied:
    """The update is in the model, at this boundary."""

    fragment: int


@dataclass(frozen=True, slots=True)
class DataChecked:
    """The learner must wait for unreadable files from this boundary on, or may train again (R49)."""

    must_wait: bool


@dataclass(frozen=True, slots=True)
class Stepped:
    """One training step is done: the boundary at which the learner decides."""

    tokens: int
    loss: float
    passes: float = 0.0
    """Data read in this step, as a fraction of one pass over the data."""
    private: bool = False
    surplus: bool = False
    """Whether its data is from beyond the run's last epoch."""
    decay: StepDecay = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The user's script ends early (Ctrl-C, an exception, a loss that is not finite)."""

    reason: Reason


@dataclass(frozen=True, slots=True)
class ShutdownRequested:
    """The process will exit, as after SIGTERM. Hand the remaining work over to the agent at the next boundary."""

    deadline_ns: int
    """Time at which it is killed."""
    yielding: bool = False
    """The owner needs this borrowed machine, so the process exits without waiting for the upload."""
    is_planned: bool = False
    """The script itself ends its job. It makes no further step, so this is a boundary."""


LearnerEvent = (
    DataChecked
    | MessageReceived
    | StreamLost
    | AgentRestarted
    | UpdateArrived
    | UploadDone
    | Captured
    | UpdateApplied
    | Stepped
    | Interrupted
    | ShutdownRequested
    | Wake
)
"""The driver sends a Wake at least every 250 ms while the training thread waits."""

# ---------------------------------------------------------------- actions

KEEP = {"rebase": 1.0, "damped": 0.5}
"""Share of the learner's unmerged change that each kind of rebase keeps. Powers of two make the product exact."""


@dataclass(frozen=True, slots=True)
class Capture:
    """Encode theta - anchor of `fragment`, as it is at this boundary, into its upload buffer. Answered by Captured."""

    announce: Announce


@dataclass(frozen=True, slots=True)
class Divert:
    """Send the next capture of `fragment` to its spare buffer, because the upload buffer is still in use."""

    fragment: int


@dataclass(frozen=True, slots=True)
class CaptureSeed:
    """Encode theta of every fragment into the upload buffers, for upload as version 0."""

    check: bool = True
    """Fail if a value is not finite. A learner that only joins may have any values."""


@dataclass(frozen=True, slots=True)
class CopyOut:
    """Encode a fragment's values into its copy buffer. payload: bf16 | fp32. anchor: its anchor instead of theta."""

    fragment: int
    payload: str
    anchor: bool = False


@dataclass(frozen=True, slots=True)
class ApplyUpdate:
    """Apply a downloaded update to the model, at this boundary or a later one, and make it the anchor. Answered by
    UpdateApplied.

    how: adopt (first parameters) | overwrite | rebase | damped (a rebase that keeps half). subtract_sent: the update
    contains what the fragment's upload buffer holds, so rebase subtracts it from the learner's own work.
    """

    fragment: int
    version: Version
    inbox: int
    how: str
    subtract_sent: bool
    exact: bool = False
    """The update is in fp32."""


@dataclass(frozen=True, slots=True)
class Revert:
    """Reset the fragment to its anchor: a contribution was refused, or the run is over."""

    fragment: int


@dataclass(frozen=True, slots=True)
class Free:
    """An inbox is free: its update was applied, or is not needed."""

    inbox: int


@dataclass(frozen=True, slots=True)
class SendMessage:
    """Send a message to the syncer. The driver adds timings."""

    message: LearnerMessage


class EndKind(StrEnum):
    """Why a session has ended."""

    FINISHED = "finished"
    RUN_OVER = "run over"
    """The run ended while this learner was disconnected."""
    LEFT = "left"
    TERMINATED = "terminated"
    """The learner has received SIGTERM."""
    EVICTED = "evicted"
    """A newer session has its name."""
    LOCKED_OUT = "locked out"
    """Its site's ticket is no longer valid."""
    REFUSED = "refused"
    """Its kind of data is not the run's."""
    SYNCER_LOST = "syncer lost"


@dataclass(frozen=True, slots=True)
class End:
    """The learner's part is over. If `ok` is False, `reason` is an error for the user."""

    ok: bool
    reason: str
    kind: EndKind
    is_at_end: bool = False
    """Whether a learner that has lost its syncer had trained to the end of the run."""
    rescue: str | None = None
    """A sentence about the model that such a learner has saved. The driver adds it."""


ModelAction = Capture | CaptureSeed | CopyOut | ApplyUpdate | Revert
"""Carried out on the model, by all ranks at once if a learner has several."""
LearnerAction = ModelAction | Divert | Free | SendMessage | Handover | AnchorOffered | End
