"""The line types of the tape.

Compatibility: new fields must have defaults, a kind never changes its meaning, and readers skip unknown kinds and
fields. Times are `now_ns` of the syncer's monotonic clock. The tape writer adds `i` (line number, without gaps) and
`kind` (the class name in lower case).

A merge is committed by exactly one line: SlotLine, or SeedLine for version 0. It has the hash of the update. The
tensors are in memory, and from time to time in a checkpoint.
"""

from dataclasses import dataclass, replace
from enum import StrEnum
from math import sqrt
from typing import NamedTuple

from atoll.method.bands import FIRST_ROWS
from atoll.protocol.base_model import Signature
from atoll.protocol.data_messages import Piece
from atoll.protocol.hyperparameters import StatedValues
from atoll.protocol.messages import ContributionId, Delay, Draw, SessionId, Version
from atoll.protocol.plan import NO_PLAN, Plan, Proposal
from atoll.protocol.problems import Problem
from atoll.protocol.reasons import OutcomeKind, Reason
from atoll.storage.tape.data_state import NO_DATA, CatalogEntry, DataPlan, DataState, StoredPosition
from atoll.storage.tape.states import DataKind, Phase
from atoll.tensors.bits import PLAIN

TAPE_SCHEMA = 18
OLDEST_SCHEMA = 15
"""The schema of Atoll 0.9. Every version continues the runs from this schema on, which tests/stored_runs/ checks."""
VERSION_HISTORY = 64
"""Number of recent versions per fragment whose hashes are kept, so that a recovery can verify a learner's copy."""
NORM_HISTORY = 64
"""Number of recent norms per fragment that are kept."""
HARM = "harm"
"""Topic of notices about events that have made the model worse."""
SITE_CHANGES = "changes"
"""Topic of notices that say how a site's batch and optimizer differ from its script."""
NO_LAST_SLOT = -1
"""The value of `RunState.last` until the run's last slot is known."""


class CheckpointKind(StrEnum):
    """The relation of a checkpoint to the run's present model."""

    TIMED = "timed"
    """A regular checkpoint. The present model descends from it."""
    ABANDONED = "abandoned"
    """A checkpoint that the present model does not descend from, because of a rollback or a recovery."""
    UNDO = "undo"
    """The state just before the last rollback, kept so that the rollback can be undone."""
    BEST = "best"
    """A copy of the checkpoint with the lowest `--eval` loss."""


class TapeFile(NamedTuple):
    """An earlier tape file. Only its first `size_bytes` count, because a replaced syncer may have appended more."""

    name: str
    size_bytes: int


class FragmentVersion(NamedTuple):
    """One committed version of a fragment."""

    version: Version
    slot: int
    """Newest slot that has merged something into the fragment."""
    update_hash: str
    exact: bool = False
    """Whether its update is in fp32, as in the final round."""
    merges: int = 0
    """Number of merges that these values contain. Unlike the version, it decreases when merges are undone."""
    tokens: int = 0
    """Number of tokens in those merges."""


class MergedWork(NamedTuple):
    """A session's newest merged contribution to a fragment."""

    session: SessionId
    seq: int
    slot: int
    tokens: int
    version: Version
    """The first version that contains this contribution."""
    merges: int
    """Number of merges that this version contains; 0 once a recovery has counted the work as lost."""


@dataclass(frozen=True, slots=True)
class CommittedFragment:
    """The commits of a fragment up to this line."""

    versions: tuple[FragmentVersion, ...]
    """The recent versions, without undone ones, oldest first."""
    merged: tuple[MergedWork, ...] = ()
    """The newest merged contribution of each open session."""


def checkpoint_name(term: int, number: int) -> str:
    """Return the name of a checkpoint. It includes the term, so a replaced syncer cannot overwrite its successor's."""
    return f"{term:010d}-{number:06d}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint:
    """The state of a run at one instant: everything that a rollback restores."""

    name: str
    """Name of its folder. Later names sort after earlier ones, and none is used twice."""
    kind: CheckpointKind = CheckpointKind.TIMED
    full: bool = True
    """Whether it has the fp32 parameters and the momentum. A hurried pause saves only the published values."""
    now_ns: int
    slot: int
    """Newest slot that is part of the model."""
    fragments: tuple[FragmentVersion, ...]
    plan: Plan
    """The plan under which it was trained."""
    progress: float
    epochs: float
    tokens: float
    """Tokens that count toward a budget."""
    data: DataState
    constants: tuple[tuple[str, bytes], ...] = ()
    """The integer tensors that differ from version 0."""
    hashes: tuple[tuple[str, ...], ...] = ()
    """Hash of each shard's file of each fragment; empty if the shard stores no part of it."""
    size_bytes: int = 0
    time_s: float = 0.0
    """Unix time, for display only."""
    loss: float | None = None
    """The `--eval` loss of exactly this model."""


@dataclass(frozen=True, slots=True)
class KnownSession:
    """A session whose token counts are not final up to this line."""

    session: SessionId
    state: str
    """A value of `MemberState`."""
    reason: Reason
    """Reason for `state`."""
    adopted: bool
    """Whether the learner has loaded its first parameters."""
    reported_steps: int
    computed: Computed
    """Totals from the newest report or merged contribution."""
    merged: tuple[int, ...]
    """Merged tokens per fragment."""
    outcomes: tuple[OutcomeLine, ...]
    """Newest contribution that was not merged, for each fragment that has one."""
    passes: float = 0.0
    """The session's passes over the data, from the newest report."""
    clock: int = 0
    """The session's position on the run's clock, in steps."""


def step_norm(norm: float, steps: int, steps_max: int) -> float:
    """Return a contribution's norm divided by sqrt(steps), which makes contributions of different length comparable.

    Beyond `steps_max` steps, as after an outage, a norm may grow in proportion to the steps. The divisor then does too.
    """
    if steps <= steps_max:
        return norm / sqrt(steps)
    return norm * sqrt(steps_max) / steps


class SeenNorms(NamedTuple):
    """Norms of a fragment's merged contributions, kept for a restarted syncer."""

    norms: tuple[float, ...]
    """Norms divided by the square root of their steps, newest last."""
    usual_most: float
    """The largest `SlotLine.usual_norm` so far."""


@dataclass(frozen=True, slots=True)
class FleetLine:
    """The run's batch, its number of sites, what its sites share, or its excluded learners changed."""

    now_ns: int
    batch_tokens: float = 0.0
    """Tokens in one step of the run: the largest batch in the first steps of the expected sites."""
    is_measured: bool = False
    """Whether all of these sites have counted, so that the batch is final."""
    data: str = ""
    """The kind of data: shared, private, or weighted (private, with data weights); empty at first."""
    excluded: tuple[str, ...] = ()
    """Names of the learners whose work is not merged, whether they are online or not."""
    random_seeder: str | None = None
    """The learner that has supplied version 0, if its weights are known to be random."""
    sites: int = 0
    """The number of sites that divide the recipe's batch or its epochs; 0: the plan's."""
    base: tuple[Signature, ...] = ()
    """The frozen parameters that every site must bring. The first site that offers one decides it."""
    hyperparameters: StatedValues = ()
    """The values of the first site in this stage that has stated any."""

    @property
    def private(self) -> bool:
        """Whether the learners have private data."""
        return self.data in (DataKind.PRIVATE, DataKind.WEIGHTED)

    def without_batch(self) -> FleetLine:
        """Return the fleet at the beginning of a stage, whose learners set the run's batch anew."""
        return replace(self, batch_tokens=0.0, is_measured=False, sites=0)


NO_FLEET = FleetLine(0)


@dataclass(frozen=True, slots=True)
class TrafficLine:
    """The syncer has adapted the quantization, the interval or the bands to the fleet, from `slot` on."""

    now_ns: int
    slot: int
    bits: int
    """Bits per parameter of updates."""
    stretch: int = 1
    """Multiplier for the interval."""
    bits_reason: str = ""
    """The link that limits `bits`; empty while `bits` has its initial value."""
    stretch_reason: str = ""
    """The link that makes `stretch` necessary; empty while `stretch` has its initial value."""
    band_rows: int = FIRST_ROWS
    """Largest width of the bands that are orthogonalized."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StageLine:
    """The run takes another plan, or it begins at the position of earlier training (R53 to R55)."""

    now_ns: int = 0
    slot: int = 0
    """The newest slot before it."""
    text: str = ""
    """What has changed, for the user."""
    plan: Plan = NO_PLAN
    progress: float = 0.0
    """Progress under that plan."""
    first_generation: int = 0
    """A learner that has had a session below this generation has an outdated plan, and must restart."""
    earlier_tokens: float | None = None
    """If the run begins here, the tokens that its parent or plain training has trained."""
    lr: float = 0.0
    """The newest learning rate that a script had reported before; 0 if it is unknown."""


NO_STAGE_LINE = StageLine()


class Adoption(NamedTuple):
    """The newest slot in which the run adopted one session's model, after a long outage."""

    slot: int
    session: SessionId


@dataclass(frozen=True, slots=True)
class RunState:
    """State of the run up to this line, except for the committed fragments."""

    phase: str = Phase.WAITING
    reached: int = 0
    """The newest slot that any line names."""
    last: int = NO_LAST_SLOT
    """The run's last slot, once the run was stopped or is ending."""
    unsettled: tuple[int, ...] = ()
    """Slots that began and have no result yet."""
    settled: tuple[int, ...] = ()
    """For each fragment, the newest slot that has its result (a SlotLine)."""
    sessions: tuple[KnownSession, ...] = ()
    seen: tuple[SeenNorms, ...] = ()
    """Norm history per fragment."""
    changes: tuple[tuple[str, int | float], ...] = ()
    """Settings in force that operators changed during the run."""
    data: DataState = NO_DATA
    fleet: FleetLine = NO_FLEET
    progress: float = 0.0
    """Progress at the newest quorum."""
    ended_tokens: float = 0.0
    """Sum of `budget_tokens` over all ended sessions, less the tokens that adoptions have dropped from any session."""
    traffic: TrafficLine | None = None
    epochs: float = 0.0
    """Passes of the whole fleet over the data, at the newest report."""
    steps: int = 0
    """The run's clock at the newest quorum."""
    rollbacks: int = 0
    """Number of rollbacks by an operator."""
    adoption: Adoption | None = None
    problems: tuple[Problem, ...] = ()
    """The problems that the next syncer inherits."""
    checkpoint_step: int = 0
    """The highest one in any report. A rollback does not lower it."""
    plan: Plan = NO_PLAN
    stage: StageLine = NO_STAGE_LINE
    """The line with which the present plan began, if it is not the first."""
    lr: float = 0.0
    """The newest learning rate that a script has reported."""

    @property
    def plan_in_force(self) -> Plan:
        """The plan, with the hyperparameters to which sites are held."""
        return replace(self.plan, hyperparameters=self.plan.hyperparameters or self.fleet.hyperparameters)


@dataclass(frozen=True, slots=True)
class HeadLine:
    """First line of every tape file. It shares its number with the next line, so heads do not affect the numbering."""

    schema: int
    now_ns: int
    term: int
    holder: str
    """Random name of the syncer that holds the term."""
    earlier: tuple[TapeFile, ...] = ()
    """Earlier tape files, in order."""
    committed: tuple[CommittedFragment, ...] = ()
    standing: RunState | None = None
    """The state of the run before this file."""
    checkpoints: tuple[Checkpoint, ...] = ()
    version: str = ""
    """The writer's version of Atoll, for the error of an older one."""


@dataclass(frozen=True, slots=True)
class RunLine:
    """First line of a run after its head."""

    now_ns: int
    wall_time: str
    """UTC in ISO 8601, for display only. Filled in by the driver."""
    settings: dict[str, str | int | float]
    fingerprint: str
    fragment_sizes: tuple[int, ...]
    """Trained values per fragment."""
    versions: dict[str, str]
    """Versions of Atoll, numpy and Python. Filled in by the driver."""
    layout: tuple[tuple[tuple[str, int, bool], ...], ...]
    """Tensors of each fragment in order: (name or name[first row:end], number of values, is an embedding)."""
    buffer_sizes: tuple[int, ...] = ()
    """Number of buffer values at the end of each fragment; empty if the model has no buffers."""
    shard_shares: tuple[float, ...] = ()
    """Share of the model's values that each of several shards holds."""
    matrices: tuple[tuple[tuple[int, ...], ...], ...] = ()
    """For each tensor of `layout`: its `Matrices` (method/bands.py); empty if it has none."""
    plan: Plan = NO_PLAN


@dataclass(frozen=True, slots=True)
class ResumedLine:
    """A syncer continues the run of an earlier one."""

    now_ns: int
    term: int
    slot: int
    """The newest slot that the run had reached."""


@dataclass(frozen=True, slots=True)
class ShardLine:
    """One of several shards connected or disconnected; nothing is merged until all are connected."""

    now_ns: int
    shard: int
    there: bool
    """Whether the shard is connected now."""


@dataclass(frozen=True, slots=True)
class GrantLine:
    """A learner was granted a new generation. This line is stored before the grant is sent."""

    now_ns: int
    session: SessionId


@dataclass(frozen=True, slots=True)
class MemberLine:
    """A learner's session changed from one `MemberState` to another."""

    now_ns: int
    session: SessionId
    before: str
    state: str
    reason: Reason


@dataclass(frozen=True, slots=True)
class SeedLine:
    """The commit of version 0, with the checkpoint that holds it."""

    now_ns: int
    source: str
    """The name of the learner that supplied the weights, or `file`."""
    checkpoint: Checkpoint
    wait_ns: int = 0
    """Planned time until the next checkpoint."""


@dataclass(frozen=True, slots=True)
class CheckpointLine:
    """Commits a checkpoint whose files are stored, and removes others."""

    now_ns: int
    checkpoint: Checkpoint | None
    """None if the line only removes older checkpoints to free disk space."""
    removed: tuple[str, ...]
    wait_ns: int
    """Planned time until the next checkpoint, provided that a full round is merged by then."""


@dataclass(frozen=True, slots=True)
class RecoveredLine:
    """A fragment is in memory again, after the loss of a syncer or a shard.

    If nobody had its newest values, older ones get a new version, and the merges in between are undone.
    """

    now_ns: int
    fragment: int
    continues: FragmentVersion
    """The fragment's newest version from now on."""
    source: Version
    """The version whose values were restored."""
    learner: str = ""
    """The learner that uploaded the values; empty if they come from a checkpoint."""
    undone_merges: int = 0
    undone_tokens: int = 0
    """Tokens that are lost from the model, although the token counts keep them as merged."""
    returned: tuple[OutcomeLine, ...] = ()
    """Undone contributions whose learners still have the work. They count as missed from now on."""


@dataclass(frozen=True, slots=True)
class ReopenedLine:
    """The run was rolled back or forked, takes a new plan, or continues after its end. This line commits it all.

    No session is open. Slot numbers and token counts do not go back.
    """

    now_ns: int
    slot: int
    """The newest slot that any earlier line names."""
    checkpoint: int | None
    """Slot of the checkpoint; None if the model stays as it is."""
    sources: tuple[Version, ...]
    """The version whose values each fragment has from now on."""
    fragments: tuple[FragmentVersion, ...]
    checkpoints: tuple[Checkpoint, ...]
    """All checkpoints, with their new kinds."""

    # The remaining fields overwrite the RunState fields of the same names.
    progress: float
    epochs: float
    ended_tokens: float
    data: DataState
    rollbacks: int = 0
    stage: StageLine | None = None
    """None if the plan stays."""

    @property
    def phase(self) -> Phase:
        """The phase in which the run continues."""
        return Phase.RUNNING if self.slot > 0 else Phase.WAITING


@dataclass(frozen=True, slots=True)
class StartLine:
    """The syncer has stopped waiting for more learners, and begins to open slots."""

    now_ns: int
    ready: tuple[str, ...]
    """Names of the learners that are ready."""
    reason: Reason


@dataclass(frozen=True, slots=True)
class ReportLine:
    """A report with a learner's cumulative counters, and the clock that the syncer assigned to it."""

    now_ns: int
    session: SessionId
    steps: int
    tokens: int
    loss_sum: float
    clock: int
    stride: int = 1
    """Steps of this learner that advance its clock by one."""
    passes: float = 0.0
    """This session's passes over the data."""
    epochs: float = 0.0
    """The run's epochs, including those passes."""
    queued: bool = False
    """Whether the report was delayed on its way. Such a report does not count toward a quorum."""
    checkpoint_step: int = 0
    """The number that the learner's script would give a checkpoint."""
    lr: float = 0.0
    """The script's highest learning rate, before any translation; 0 if it is unknown."""
    delay: Delay | None = None
    """The learner's mean delay since its previous value. It affects no decision."""


@dataclass(frozen=True, slots=True)
class MetricsLine:
    """Metrics from the learner's script. They affect no decision."""

    now_ns: int
    session: SessionId
    values: dict[str, float]


@dataclass(frozen=True, slots=True)
class QuorumLine:
    """A slot reached its quorum: enough learners have trained far enough for it."""

    now_ns: int
    slot: int
    needed: int
    """The size of the quorum."""
    ready: int
    first_ns: int
    """Time at which the first learner had trained far enough."""
    grace_ns: int
    step_ns: int
    """Moving average of the step time of the slowest learner that a quorum needs."""
    quorum_wait_ns: int
    """Moving average of the time from a slot's first vote to its quorum (xi_quorum in the paper)."""
    sync_ns: int
    """Moving average of the time from closing a slot to its commit (xi_sync in the paper)."""
    progress: float = 0.0
    """Progress of the run, from 0 to 1. At 1, this slot is the last."""
    stretch: int = 1
    """Factor by which this slot was longer than the settings say. It is included in `step_ns`."""
    steps: int = 0
    """The run's clock. It includes the steps that were trained while this slot could not open."""


@dataclass(frozen=True, slots=True)
class ClosedLine:
    """A slot closed: its participants are final."""

    now_ns: int
    slot: int
    fragment: int
    reason: Reason
    waited_ns: int
    """The part of the grace window that was used."""
    ready: int
    live: int
    participants: tuple[ContributionId, ...]


class Computed(NamedTuple):
    """Cumulative totals of a session."""

    steps: int = 0
    tokens: int = 0
    loss_sum: float = 0.0


NOTHING = Computed()


@dataclass(frozen=True, slots=True)
class MergedContribution:
    """One contribution of a merge."""

    id: ContributionId
    anchor: Version
    c_steps: int
    """Number of steps that the contribution contains."""
    c_tokens: int
    """Number of tokens in those steps."""
    own_step: int
    weight: float
    hash: str
    norm: float
    clip: float = 1.0
    """Factor applied to the delta; below 1 if its norm was far larger than the others'."""
    computed: Computed = NOTHING
    """The learner's totals at the announcement, since its next report may never arrive."""
    data_weight: float = 0.0
    """Weight of the learner's private data; 0 if the data is shared."""
    upload_ns: int = 0
    """Time from the request for the contribution's bytes to their arrival."""
    wire_bytes: int = 0
    """Size of the contribution as it was uploaded."""


@dataclass(frozen=True, slots=True)
class SlotLine:
    """A slot is settled; this line commits its merge. With an empty `merged` there is no new version."""

    now_ns: int
    slot: int
    fragment: int
    base: Version
    version: Version
    merged: tuple[MergedContribution, ...]
    update_hash: str
    delta_norm: float
    collect_ns: int
    """Time from closing the slot to the end of collecting."""
    merge_ns: int
    follows: float | None = None
    """Cosine between the merged delta and the previous momentum."""
    step_norm: float = 0.0
    """Norm of the change of the parameters. Divided by `delta_norm`, it is the effective outer learning rate."""
    held_ns: int = 0
    """Time for which a contribution waited for free memory in the syncer."""
    exact: bool = False
    """Whether the update is in fp32, as in the run's final round."""
    usual_norm: float = 0.0
    """Median of norm / sqrt(steps) over recent contributions; 0 until there are enough of them."""
    scale: float = 1.0
    """Factor applied to the merged delta, to correct for missing and slow learners."""
    lr: float = 0.0
    """Learning rate of the outer step."""
    momentum: float = 0.0
    """Momentum of the outer step."""
    bits: int = PLAIN
    """Bits per parameter to which the update was quantized."""
    wire_bytes: int = 0
    """Size of the update for a learner that holds the version before."""
    backlog_weight: float = 0.0
    """The sum of weights at which `scale` would be 1. It is 0 unless the merge has work from an outage."""
    band_rows: int = 0
    """Largest width of the bands that were orthogonalized."""
    adopted: SessionId | None = None
    """The session whose model the run adopted after a long outage, with the rule `average` and zero momentum."""

    @property
    def dropped_tokens(self) -> int:
        """Tokens of the contributions that an adoption has left out. They count as merged, but spend no budget."""
        if self.adopted is None:
            return 0
        return sum(work.c_tokens for work in self.merged if work.id.session != self.adopted)


@dataclass(frozen=True, slots=True)
class OutcomeLine:
    """A contribution was not merged."""

    now_ns: int
    slot: int
    id: ContributionId
    c_tokens: int
    outcome: OutcomeKind
    reason: Reason


@dataclass(frozen=True, slots=True)
class SimilarityLine:
    """A learner's work of about one round was compared with the other sites' work."""

    now_ns: int
    session: SessionId
    similarity: float
    """Mean cosine between this learner's deltas and the other sites' deltas."""
    expected: float | None = None
    """Mean cosine of the other sites with each other; None with fewer than two other sites.

    It is reduced if this learner's token count differs from theirs.
    """
    length: float = 1.0
    """Norm of its deltas divided by the norm expected from the other sites."""
    fault: str = ""
    """The property of its deltas that is persistently wrong: "direction" or "length"; otherwise empty."""


@dataclass(frozen=True, slots=True)
class PhaseLine:
    """The run entered another `Phase`."""

    now_ns: int
    phase: str
    slot: int
    reason: Reason


@dataclass(frozen=True, slots=True)
class StopLine:
    """The run was asked to end early; `slot` is its last one."""

    now_ns: int
    slot: int


@dataclass(frozen=True, slots=True)
class SettingsLine:
    """An operator requested other settings: they apply from `slot` on, or were refused."""

    now_ns: int
    slot: int
    changes: tuple[tuple[str, int | float], ...]
    request: str
    """Random name of the request."""
    refused: str = ""
    """Reason for the refusal; empty if the settings were accepted."""
    progress: float | None = None
    """Progress toward the new length, if the run was extended."""


@dataclass(frozen=True, slots=True)
class SessionEndLine:
    """The token counts of a session are final. Per fragment: computed = merged + overwritten + lost."""

    now_ns: int
    session: SessionId
    reason: Reason
    steps: int
    tokens: int
    loss_sum: float
    merged: tuple[int, ...]
    overwritten: tuple[int, ...]
    lost: tuple[int, ...]
    blocked_ns: tuple[tuple[str, int], ...]
    step_ns: int
    step_ns_max: int
    gap_ns_max: int
    budget_tokens: float = 0.0
    """Tokens of this session that count toward a token budget."""


@dataclass(frozen=True, slots=True)
class SourceLine:
    """A source of data is new, or has new files, windows or unreadable files."""

    now_ns: int
    source: CatalogEntry
    """The source, with only its new blocks."""
    position: StoredPosition | None = None
    """The position at which a data set begins. One that has grown inherits it from the shorter one."""
    forgotten: tuple[int, ...] = ()
    """Old sources that are dropped, to limit the size of the ledger."""


@dataclass(frozen=True, slots=True)
class DataPlanLine:
    """The data with which a script may begin has changed."""

    now_ns: int
    plan: DataPlan


@dataclass(frozen=True, slots=True)
class LeaseLine:
    """A learner may read these pieces. There is one lease for each reader that has asked."""

    now_ns: int
    session: SessionId
    number: int
    """Number of the request."""
    leases: tuple[tuple[Piece, ...], ...]


@dataclass(frozen=True, slots=True)
class ReadLine:
    """A session has read further in its pieces, or has lost some of them."""

    now_ns: int
    session: SessionId
    read: tuple[Piece, ...]
    """Pieces with their new offsets."""
    returned: tuple[Piece, ...] = ()
    """Pieces that are free for other learners from now on."""
    refused: tuple[Piece, ...] = ()
    """Like `read`, but the work on the newly read samples was refused, so they are free again."""


@dataclass(frozen=True, slots=True)
class DrawLine:
    """A learner has read this many more passes in an order that other learners may not share."""

    now_ns: int
    draw: Draw
    passes: float


@dataclass(frozen=True, slots=True)
class ClockJumpLine:
    """The syncer itself was suspended: timeouts are extended, and the queued reports count toward one slot."""

    now_ns: int
    gap_ns: int


@dataclass(frozen=True, slots=True)
class NoticeLine:
    """A warning that was shown to the user."""

    now_ns: int
    text: str
    about: str = ""
    """Topic for programs that react to it: WASTED, HARM, LOCAL_STATE, SITE_CHANGES or empty."""
    learners: tuple[str, ...] = ()
    """The learners whose restart may solve the problem."""
    short_outage_steps: int = 0
    """Steps without merges, if it reports an outage that is too short for an alert."""
    skipped_checkpoint: str = ""
    """The name of a checkpoint, if it reports that this one could not be loaded."""


@dataclass(frozen=True, slots=True)
class ProblemsLine:
    """The run's lasting problems have changed. The list is valid until the next ProblemsLine or syncer start."""

    now_ns: int
    problems: tuple[Problem, ...]


@dataclass(frozen=True, slots=True)
class RefusalLine:
    """A site with a ticket of this run was not allowed to join."""

    now_ns: int
    site: str
    name: str
    """The name of its learner; empty if that is unknown, or if the learner must return under another name."""
    text: str
    """The reason and its remedy."""
    proposal: Proposal | None = None
    """The plan that its script states, if that is the reason. The owner may take it later."""
    has_other_data: bool = False
    """Whether it has joined, but its data is not the plan's. The owner may confirm that data."""


@dataclass(frozen=True, slots=True)
class PlannedEndLine:
    """The end of a session was intended: its launcher has confirmed the stop, or its ticket was revoked."""

    now_ns: int
    session: SessionId


Record = (
    HeadLine
    | RunLine
    | ResumedLine
    | ShardLine
    | GrantLine
    | MemberLine
    | SeedLine
    | CheckpointLine
    | RecoveredLine
    | ReopenedLine
    | StageLine
    | StartLine
    | FleetLine
    | TrafficLine
    | ReportLine
    | MetricsLine
    | QuorumLine
    | ClosedLine
    | SlotLine
    | OutcomeLine
    | SimilarityLine
    | PhaseLine
    | StopLine
    | SettingsLine
    | SessionEndLine
    | SourceLine
    | DataPlanLine
    | LeaseLine
    | ReadLine
    | DrawLine
    | ClockJumpLine
    | NoticeLine
    | ProblemsLine
    | RefusalLine
    | PlannedEndLine
)
