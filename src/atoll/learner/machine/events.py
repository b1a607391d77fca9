"""Events into the learner's state machine, and the actions that it returns."""

from dataclasses import dataclass, field
from enum import StrEnum

from atoll.common.endings import Ending
from atoll.common.state_machine import Wake
from atoll.method.weight_decay import StepDecay
from atoll.protocol.messages import Announce, LearnerMessage, Version
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.site_link.agent_messages import (
    AnchorOffered,
    Handover,
    MessageReceived,
    StreamLost,
    UpdateArrived,
    UploadDone,
)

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
    """The update is in the model, while the training thread waits. `Stepped` lists those that end with a step."""

    fragment: int


@dataclass(frozen=True, slots=True)
class DataChecked:
    """The driver has checked, at a boundary, whether training must wait for unreadable files (R49)."""

    must_wait: bool


@dataclass(frozen=True, slots=True)
class StepSkipped:
    """The script has reached a step boundary without training."""


@dataclass(frozen=True, slots=True)
class Stepped:
    """A training step is done, so the learner is at a boundary."""

    tokens: int
    loss: float
    passes: float = 0.0
    """Data read in this step, as a fraction of one pass over the data."""
    private: bool = False
    """Whether that data is this site's own."""
    surplus: bool = False
    """Whether that data was leased after the run's last epoch had been given out."""
    decay: StepDecay = field(default_factory=dict)
    applied: tuple[int, ...] = ()
    """Fragments whose updates were written into the model after this step."""


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The user's script ends early (Ctrl-C, an exception, a loss that is not finite)."""

    reason: Reason


@dataclass(frozen=True, slots=True)
class Restart:
    """Why the syncer has asked the script to restart."""

    code: ReasonCode
    text: str


NEW_SHARE = Restart(ReasonCode.NEW_SHARE, "sites have come or gone, so this one needs another share of the batch")


@dataclass(frozen=True, slots=True)
class ShutdownRequested:
    """The process will exit, as after SIGTERM. Hand the remaining work over to the agent at the next boundary."""

    deadline_ns: int
    """Time at which the process is killed."""
    yielding: bool = False
    """The owner needs this borrowed machine, so the process exits without waiting for the upload."""
    script_reason: Reason | None = None
    """Set if the script itself leaves. It makes no further step, so this is a boundary."""
    restart: Restart | None = None

    @property
    def reason(self) -> Reason:
        """The reason that the syncer records."""
        if self.script_reason is not None:
            return self.script_reason
        if self.restart is not None:
            return Reason(self.restart.code)
        return Reason(ReasonCode.YIELDED if self.yielding else ReasonCode.INTERRUPTED)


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
    | StepSkipped
    | Interrupted
    | ShutdownRequested
    | Wake
)
"""The driver sends a Wake at least every 250 ms while the training thread waits."""


class WaitCause(StrEnum):
    """What the training thread waits for. The values name its timings."""

    PARAMETERS = "parameters"
    """The run's model, when the learner joins."""
    START = "start"
    """The other expected learners, at the start of the run."""
    LOCK = "lock"
    """An update, in the synchronous modes."""
    DATA = "data"
    """Files that cannot be read."""
    PAUSE = "pause"
    """`atoll resume`."""
    BUDGET = "budget"
    """The run's last slot, or a reading that shows that the learner has overestimated the progress."""
    FINISH = "finish"
    """The final round."""
    SHUTDOWN = "shutdown"
    """The learner's last captures, before the process exits."""


# ---------------------------------------------------------------- actions


class ApplyMode(StrEnum):
    """What an update does with the learner's unmerged change."""

    ADOPT = "adopt"
    """There is no such change yet, because these are the first parameters."""
    OVERWRITE = "overwrite"
    """It discards the change."""
    REBASE = "rebase"
    """It keeps a share of the change, on top of the new values."""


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
    """Encode a fragment's values into its copy buffer."""

    fragment: int
    payload: str
    """The format: bf16 or fp32."""
    anchor: bool = False
    """Whether to copy the anchor instead of the current values."""


@dataclass(frozen=True, slots=True)
class ApplyUpdate:
    """Apply a downloaded update to the model, and make it the anchor.

    With background copies, this may begin in the middle of a step. The model changes at the first boundary at which the
    update has reached the device.
    """

    fragment: int
    version: Version
    inbox: int
    mode: ApplyMode
    subtract_sent: bool
    """The update includes the contribution in the upload buffer, so a rebase must not keep that work a second time."""
    exact: bool = False
    """Whether the update is in fp32 instead of the run's payload format, as the run's last updates are."""
    kept_share: float = 1.0
    """Share of the unmerged change that a rebase keeps."""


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


@dataclass(frozen=True, slots=True)
class End:
    """The learner's part is over. If the session has failed, `reason` is an error for the user."""

    ending: Ending
    reason: str
    has_final_model: bool = False
    """False if the run ended while this learner was disconnected, and after all other endings."""
    rescue: str | None = None
    """How to continue from the model that the learner saved after losing its syncer. The driver adds this text."""


ModelAction = Capture | CaptureSeed | CopyOut | ApplyUpdate | Revert
"""Carried out on the model, by all ranks at once if a learner has several."""
LearnerAction = ModelAction | Divert | Free | SendMessage | Handover | AnchorOffered | End
