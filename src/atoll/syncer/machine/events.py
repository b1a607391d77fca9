"""Events that enter the syncer's state machine, and the actions that it returns."""

from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.common.limits import Count, FragmentIndex, Hash, Hashes, PerFragment
from atoll.common.state_machine import SetTimer, Wake
from atoll.method.bands import BAND_ROWS, FIRST_ROWS
from atoll.method.outer_step import OuterRates
from atoll.protocol.config import SHARDS_MAX
from atoll.protocol.messages import Announce, ContributionId, SessionId, SyncerMessage, Version
from atoll.protocol.messages import Hello as HelloMessage
from atoll.protocol.problems import Problem
from atoll.storage.tape.records import Checkpoint, CommittedFragment, Record, RunState
from atoll.tensors.bits import PLAIN
from atoll.tensors.sketches import SKETCH_BYTES

SESSIONS_MAX = 65_536
CheckpointName = Annotated[str, Meta(pattern="^[0-9]{10}-[0-9]{6,18}$")]
CHECKPOINTS_MAX = 64

# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class Started:
    """First event of a syncer.

    `run_state`, `committed` and `checkpoints` describe a resumed run. The last two are empty before version 0.
    """

    term: int
    """Fencing number of this syncer. It is claimed by creating a file exclusively, so no two syncers share it."""
    has_init: bool
    """Whether version 0 is read from a file."""
    run_state: RunState | None = None
    committed: tuple[CommittedFragment, ...] = ()
    checkpoints: tuple[Checkpoint, ...] = ()
    missing_shards: tuple[int, ...] = ()
    """Shards that have not connected yet."""


@dataclass(frozen=True, slots=True)
class StreamOpened:
    """A control stream opened with Hello. `stream` identifies the connection and is never reused."""

    stream: int
    hello: HelloMessage


@dataclass(frozen=True, slots=True)
class StreamClosed:
    """The control stream ended, for any reason."""

    stream: int


@dataclass(frozen=True, slots=True)
class Received:
    """A message other than Hello arrived."""

    stream: int
    message: object


@dataclass(frozen=True, slots=True)
class BulkProgress:
    """Bytes of a bulk transfer moved, which proves that the session is alive."""

    session: SessionId


@dataclass(frozen=True, slots=True)
class ContributionArrived:
    """All bytes of a contribution arrived, were checked against their hash, and were decoded."""

    id: ContributionId
    hash: Hashes
    hash_ok: bool
    finite: bool
    norm: float
    """Norm of the delta, computed in fp64; meaningful only if the delta is finite."""
    admission: int = 0
    """Number of the upload attempt, copied from the Accept. The bytes of an outdated attempt have been dropped."""
    wire_bytes: int = 0
    sketch: Annotated[bytes, Meta(max_length=SKETCH_BYTES)] = b""
    """Random projection of the delta (tensors/sketches.py); empty if this shard stores no part of it."""


@dataclass(frozen=True, slots=True)
class ValuesArrived:
    """Answer to ExpectValues."""

    fragment: FragmentIndex
    turn: int
    """Number of the request that this event answers."""
    sound: bool
    """Whether the bytes match their digests, and the values are finite."""
    update_hash: Hashes = ""


@dataclass(frozen=True, slots=True)
class MergeDone:
    """The new parameters and momentum are in memory. They count only once a tape line commits them."""

    slot: int
    finite: bool
    update_hash: Hashes
    """Hash of the encoded update."""
    update_bytes: int
    delta_norm: float
    follows: float | None = None
    """Cosine between the merged delta and the previous momentum, if any. For display only, like the norms below."""
    step_norm: float = 0.0
    """Norm of the change of the parameters."""
    momentum_norm: float = 0.0
    """Norm of the momentum before the merge."""
    coded_bytes: int = 0
    """Size of the quantized difference, or 0 if the update is not quantized."""
    bands_ns: Count = field(default=0, compare=False)
    """Wall time of the orthogonalization."""
    transfer_load: float = field(default=0.0, compare=False)
    """Share of the time since the previous merge in which the shard's transfer thread was busy."""
    transfer_cpu_load: float = field(default=0.0, compare=False)
    """Share of that time in which the thread ran on a core. More cores cannot lower it."""


@dataclass(frozen=True, slots=True)
class CommitDone:
    """The line of a Commit is stored, and no other syncer had taken over the run by then."""

    record: Record


@dataclass(frozen=True, slots=True)
class Saved:
    """The files of a checkpoint are stored."""

    name: CheckpointName
    hashes: PerFragment[Hash]
    size_bytes: int = 0
    time_s: float = 0.0
    """Unix time, for display only."""


@dataclass(frozen=True, slots=True)
class SaveFailed:
    """A checkpoint could not be stored, and its files are removed."""

    name: CheckpointName
    reason: str
    no_space: bool = False
    """Whether the disk is full, so that removing an older checkpoint may help."""


@dataclass(frozen=True, slots=True)
class Pruned:
    """Answer to Prune."""

    failure: str = ""
    """Why files are left; empty if there are none."""


@dataclass(frozen=True, slots=True)
class Loaded:
    """Answer to Load. If a checkpoint is damaged, `damaged` is its name and `reason` describes the damage."""

    turn: int
    damaged: str = ""
    reason: str = ""
    unreadable: bool = False
    """Whether a file is missing, perhaps only because its disk is not mounted yet."""


ShardAnswer = ContributionArrived | ValuesArrived | MergeDone | Saved | SaveFailed | Pruned | Loaded


@dataclass(frozen=True, slots=True)
class FromShard:
    """The answer of one shard, in a run with several shards. It covers only that shard's part of a fragment.

    A hash in such an answer is the concatenated digests of the part's ranges. A run's only shard sends its answers
    without this wrapper.
    """

    shard: int
    event: ShardAnswer


@dataclass(frozen=True, slots=True)
class ShardLost:
    """A shard is gone, with everything in its memory. It receives nothing until ShardBack."""

    shard: int


@dataclass(frozen=True, slots=True)
class ShardBack:
    """The shard or its replacement is online, without any values."""

    shard: int


@dataclass(frozen=True, slots=True)
class TicketsChecked:
    """The sites' tickets were compared with the date. `problem` describes those that expire soon."""

    problem: Problem | None


@dataclass(frozen=True, slots=True)
class ShardSilence:
    """A connected shard has stopped sending its pulses, or sends them again."""

    shard: int
    is_silent: bool


@dataclass(frozen=True, slots=True)
class SiteLockedOut:
    """The ticket of a site was revoked or has expired. Its learners are refused with `message`."""

    site: str
    message: str
    is_revoked: bool = False


@dataclass(frozen=True, slots=True)
class StopConfirmed:
    """A launcher has confirmed that the script of this session has stopped early on purpose."""

    session: SessionId


@dataclass(frozen=True, slots=True)
class StopRequested:
    """`atoll stop`: end the run early but cleanly, with the slot in progress as the last."""


@dataclass(frozen=True, slots=True)
class CheckpointsNamed:
    """Alerts name these checkpoints as the way back, so they stay until the next such event."""

    names: frozenset[str]


@dataclass(frozen=True, slots=True)
class PauseRequested:
    """The syncer must save the run, and give up its term."""

    holds_sites: bool = False
    """Whether learners wait for the next syncer, as after `atoll pause`. After a signal, they train on."""
    restarts_sites: bool = False
    """Whether they first upload their work and exit, as for a new recipe."""


@dataclass(frozen=True, slots=True)
class SettingsRequested:
    """An operator requests other settings from the next slot on. The answer is a SettingsLine, even for a refusal."""

    request: str
    """Name of the request, which the line repeats."""
    changes: tuple[tuple[str, int | float], ...]


@dataclass(frozen=True, slots=True)
class ClockJumped:
    """The syncer itself was suspended for `gap_ns`, so silence in that time is not the learners' fault."""

    gap_ns: int


OperatorEvent = (
    SettingsRequested
    | SiteLockedOut
    | TicketsChecked
    | StopConfirmed
    | StopRequested
    | PauseRequested
    | CheckpointsNamed
)
SyncerEvent = (
    Started
    | StreamOpened
    | StreamClosed
    | Received
    | BulkProgress
    | ShardAnswer
    | CommitDone
    | FromShard
    | ShardLost
    | ShardBack
    | ShardSilence
    | Wake
    | OperatorEvent
    | ClockJumped
)

# ---------------------------------------------------------------- actions


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message on a control stream; drop it silently if the stream is gone."""

    stream: int
    message: SyncerMessage


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Close a stream after the messages sent so far."""

    stream: int


@dataclass(frozen=True, slots=True)
class Write:
    """Append a line to the tape. With `sync`, later messages to learners wait until it is stored."""

    record: Record
    sync: bool = False


@dataclass(frozen=True, slots=True)
class Input:
    """One contribution of a merge."""

    id: ContributionId
    weight: float
    clip: float = 1.0
    """Factor applied to the delta; below 1 if its norm is far larger than the others'."""


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge `inputs` (in id order) into `fragment` at version `base`, take the outer step, and answer MergeDone."""

    slot: int
    fragment: int
    base: Version
    version: Version
    inputs: Annotated[tuple[Input, ...], Meta(max_length=SESSIONS_MAX)]
    rates: OuterRates
    exact: bool = False
    """Whether the update is sent in fp32, because it is the last one."""
    bits: int = PLAIN
    """Bits per parameter to which the update is quantized."""
    band_rows: Annotated[int, Meta(ge=2, le=BAND_ROWS[-1])] = FIRST_ROWS
    """Largest width of the bands that are orthogonalized."""
    adopts: bool = False
    """Whether the run takes over one learner's model after a long outage, without outer momentum (R43)."""


@dataclass(frozen=True, slots=True)
class Commit:
    """Append the line and store it: that is the commit. The driver retries until it can answer with CommitDone."""

    record: Record


@dataclass(frozen=True, slots=True)
class ExpectValues:
    """Receive a fragment from this learner, or read it from the initial model file if `session` is None.

    It replaces an earlier request for the fragment. The momentum starts at zero, because learners do not hold it.
    """

    fragment: FragmentIndex
    session: SessionId | None
    turn: int
    """Number of the request. It grows with each new one."""
    exact: bool = False
    """Whether the values arrive in fp32 instead of the run's payload format."""


@dataclass(frozen=True, slots=True)
class DropValues:
    """Cancel ExpectValues, and discard any values that have arrived."""

    fragment: FragmentIndex


@dataclass(frozen=True, slots=True)
class Publish:
    """Serve a committed version for downloads, and use it as the base of the fragment's next merge.

    The values come from the fragment's last Merge or ExpectValues. If there was neither, they come from the last Load.
    """

    fragment: int
    version: Version
    slot: int
    merged: Annotated[tuple[tuple[SessionId, int], ...], Meta(max_length=SESSIONS_MAX)]
    """Newest merged seq of each session. Downloads include it, so that learners do not send merged work again."""


@dataclass(frozen=True, slots=True)
class Save:
    """Save the current versions in the background, canceling any earlier Save. The answer is Saved or SaveFailed."""

    name: CheckpointName
    full: bool
    """Whether to save the fp32 parameters and the momentum, and not only the values that learners download."""
    first: FragmentIndex
    """The fragment to write first, because it is merged next."""


class CheckpointFiles(NamedTuple):
    """A checkpoint to load."""

    name: CheckpointName
    hashes: Annotated[tuple[PerFragment[Hash], ...], Meta(max_length=SHARDS_MAX)]
    exact: PerFragment[bool]
    """For each fragment, whether its published values are in fp32."""


@dataclass(frozen=True, slots=True)
class Load:
    """Forget all values, and read these checkpoints. The second, if any, replaces the parameters of the first."""

    turn: int
    checkpoints: Annotated[tuple[CheckpointFiles, ...], Meta(max_length=2)]


@dataclass(frozen=True, slots=True)
class Prune:
    """Remove the files of all checkpoints up to the name `newest`, except for the `kept` ones."""

    newest: CheckpointName
    kept: Annotated[tuple[CheckpointName, ...], Meta(max_length=CHECKPOINTS_MAX)]


@dataclass(frozen=True, slots=True)
class Accept:
    """Expect the upload of this contribution. Uploads that are not expected are refused.

    The action is repeated with a higher `admission` to request bytes again. Bytes that are still here are kept, and if
    they are complete, ContributionArrived is repeated.
    """

    id: ContributionId
    announce: Announce
    admission: int = 0
    """Number of times its bytes were requested again, after it was held or a shard lost them."""


@dataclass(frozen=True, slots=True)
class Hold:
    """Free the bytes of this contribution and make its sender wait, because memory is full.

    A sender that already uses a later admission is not stopped: its Accept is on the way.
    """

    id: ContributionId
    announce: Announce
    admission: int = 0


@dataclass(frozen=True, slots=True)
class Discard:
    """Free the bytes of a contribution, complete or not, and end its upload if one is running."""

    id: ContributionId


@dataclass(frozen=True, slots=True)
class Notice:
    """A message for the user, on stderr and in the log."""

    text: str


@dataclass(frozen=True, slots=True)
class RunOver:
    """Everything is written and every learner was notified: write model/ and exit."""


@dataclass(frozen=True, slots=True)
class Paused:
    """The model is in a checkpoint, unless that is impossible: write model/ and exit. Later events are ignored."""


@dataclass(frozen=True, slots=True)
class RollBack:
    """Nobody holds the newest model: write the `reopening_lines` for this checkpoint, and start again.

    The machine ignores later events.
    """

    checkpoint: Checkpoint


ShardAction = Accept | Hold | Discard | Merge | Publish | ExpectValues | DropValues | Save | Load | Prune
"""Actions that shards carry out on the run's bytes."""
Outward = Send | CloseStream | RunOver | Paused | RollBack
"""Actions that wait until all earlier lines with `sync` are stored."""
SyncerAction = Outward | Write | Commit | SetTimer | Notice | ShardAction
