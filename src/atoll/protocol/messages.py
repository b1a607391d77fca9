"""Messages of a session between learner and syncer.

A new field is optional and has a neutral default. If the meaning of a field changes, PROTOCOL_VERSION must be raised. A
NamedTuple is an array on the wire and keeps its length. Limits are part of the types (`common/limits.py`).

A *session* is one start of a learner: its name and a generation. A *version* of a fragment is (term, n), and version 0
is the initial model. A contribution is identified by its `ContributionId` and described by its `Announce`.

A run has N regular slots. They are followed by a *final round* of one slot for each of its P fragments.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta

from atoll.common.limits import NAME_PATTERN, Count, FragmentIndex, Hash, LearnerName, MetricName, PerFragment, Word
from atoll.method.inner_lr import LR_FACTOR_MAX
from atoll.method.translation import BATCH_RATIO_MAX
from atoll.protocol.base_model import Signatures
from atoll.protocol.config import INTERVAL_MAX, LEARNERS_MAX, LR_SCALE_MIN, NO_LENGTH, SHARDS_MAX, STEPS_MAX, Length
from atoll.protocol.data_messages import DataGranted, DataRequest, Pieces
from atoll.protocol.hyperparameters import StatedValues
from atoll.protocol.initial_weights import UNKNOWN_WEIGHTS, InitialWeights
from atoll.protocol.plan import NO_PLAN, Plan, Proposal
from atoll.protocol.problems import Problems
from atoll.protocol.reasons import OutcomeKind, Reason
from atoll.protocol.recipe import FIXED_RECIPE, Recipe
from atoll.tensors.bits import PLAIN
from atoll.tensors.layout import CONSTANTS_BYTES_MAX, EXTRA_LENGTH_MAX, TENSORS_MAX, TensorName, TensorSpec

ADDRESS_LENGTH_MAX = 300
MILLION = 1_000_000
DATA_WEIGHT_MIN = 1e-9
DATA_WEIGHT_MAX = 1e18
SETTINGS_MAX = 256
GENERATION_SHIFT = 32
"""A generation is the syncer's term, shifted by this many bits, plus a count of sessions."""
Setting = tuple[Word, Annotated[str, Meta(max_length=128)] | int | float]
Constant = tuple[TensorName, Annotated[bytes, Meta(max_length=CONSTANTS_BYTES_MAX)]]
NOTES_MAX = 8
NOTE_LENGTH_MAX = 400
Topic = Literal["", "wasted", "local", "greeting"]
WASTED: Topic = "wasted"
"""Topic of warnings that a learner's work is wasted until its script is changed."""
LOCAL_STATE: Topic = "local"
"""Topic of warnings that the model file lacks tensors that the model needs."""
GREETING: Topic = "greeting"
"""Topic of notes that matter only when a learner joins."""
Note = tuple[Topic, Annotated[str, Meta(max_length=NOTE_LENGTH_MAX)]]
METRICS_MAX = 32
Metrics = Annotated[tuple[tuple[MetricName, float], ...], Meta(max_length=METRICS_MAX)]

Address = Annotated[str, Meta(max_length=ADDRESS_LENGTH_MAX)]
Addresses = Annotated[tuple[Address, ...], Meta(max_length=SHARDS_MAX)]


class SessionId(NamedTuple):
    """[name, generation]: one session of a learner."""

    name: LearnerName
    generation: int

    def __str__(self) -> str:
        number_in_term = self.generation % 2**GENERATION_SHIFT
        return f"{self.name}#{number_in_term}"


class Version(NamedTuple):
    """[term, n]: a fragment's version, which only grows."""

    term: int
    """Term of the syncer that committed it."""
    n: int


class ContributionId(NamedTuple):
    """[session, fragment, seq]: identifies an upload. `seq` counts per session; 0 means weights instead of a delta."""

    session: SessionId
    fragment: FragmentIndex
    seq: int


class ConstantPart(NamedTuple):
    """[name, start, value]: the bytes of an integer tensor from the byte `start` on. A rank may hold only some rows."""

    name: TensorName
    start: Count
    value: Annotated[bytes, Meta(max_length=CONSTANTS_BYTES_MAX)]


class Reading(NamedTuple):
    """[done, steps, own_per_step, fleet_per_step]: the run's progress at one moment, from which a learner counts on."""

    done: float = 0.0
    """The share of the run that the fleet had trained, merged or not."""
    steps: Count = 0
    """The receiver's steps that the syncer knew of. If the receiver was not ready, this is the highest count."""
    own_per_step: float = 0.0
    """Progress that each further step adds if the run keeps only the receiver's work."""
    fleet_per_step: float = 0.0
    """Progress that the whole fleet makes during each further step."""

    def scaled(self, factor: float) -> Reading:
        """Return this reading for a run whose length is divided by `factor`."""
        return Reading(factor * self.done, self.steps, factor * self.own_per_step, factor * self.fleet_per_step)


class Progress(NamedTuple):
    """[done, reading, length, epochs, passes, slowest, lr_factor, begun, batch_ratio, lr_scale, rollbacks,
    checkpoint_step, accumulation, batch_divisor, must_restart]

    The run's progress, and the changes to a site's batch and optimizer, as one learner receives them.
    """

    done: float = 0.0
    """The run's progress at its newest closed slot, from 0 to 1."""
    reading: Reading | None = None
    """None if the receiver's last reading still holds, as after a restart of the syncer or an extension."""
    length: Length = NO_LENGTH
    epochs: float = 0.0
    """The fleet's passes over the data. With private data, the slowest learner's passes."""
    passes: float = 0.0
    """The receiver's own passes that `epochs` already includes."""
    slowest: bool = False
    """Whether the receiver is the learner with the fewest passes over its private data."""
    lr_factor: Annotated[float, Meta(ge=1, le=LR_FACTOR_MAX)] = 1.0
    """Factor by which the receiver raises its learning rate in a short run."""
    begun: bool = True
    """Whether learners may make steps."""
    batch_ratio: Annotated[float, Meta(ge=1, le=BATCH_RATIO_MAX)] = 1.0
    """The recipe's batch divided by the receiver's, which adjusts its optimizer to it (method/translation.py)."""
    lr_scale: Annotated[float, Meta(ge=LR_SCALE_MIN, le=1)] = 1.0
    """An operator's factor on the learning rate."""
    rollbacks: Count = 0
    """Number of times that an operator has rolled the run back."""
    checkpoint_step: Count = 0
    """The highest number that any learner may have given a checkpoint. A new session continues from there."""
    accumulation: Count = 0
    """Micro-batches in the receiver's next steps; 0 unless it is elastic (shares.py)."""
    batch_divisor: Annotated[int, Meta(ge=1, le=LEARNERS_MAX)] = 1
    """Number by which the receiver divides its accumulation in a short run."""
    must_restart: bool = False
    """Whether the receiver must upload its work and restart, to take another share."""


NO_PROGRESS = Progress()


class LinkSpeed(NamedTuple):
    """[up_bytes_per_s, down_bytes_per_s, round_trip_ns, up_ppm, down_ppm, is_remote, queue_ns]: recent values, or 0.

    The ppm fields give the size of quantized payloads in millionths of the usual size. Sparse changes need far less.
    """

    up_bytes_per_s: Count = 0
    down_bytes_per_s: Count = 0
    round_trip_ns: Count = 0
    up_ppm: Annotated[int, Meta(le=MILLION)] = MILLION
    down_ppm: Annotated[int, Meta(le=MILLION)] = MILLION
    is_remote: bool = False
    """Whether even the session's shortest round trip is that of another region or provider."""
    queue_ns: Count = 0
    """Time by which the usual round trip exceeds the shortest, as when another program fills the link's queue."""


NO_LINK = LinkSpeed()


class SiteNetwork(NamedTuple):
    """[bytes_per_s, round_bytes]: the network between a learner's machines. Both are 0 if it has only one."""

    bytes_per_s: Count = 0
    """The rate that the learner measured when it joined."""
    round_bytes: Count = 0
    """Bytes that its busiest machine exchanges with the others if it takes part in every merge of a round."""


NO_SITE_NETWORK = SiteNetwork()
LegSteps = Annotated[float, Meta(ge=0, le=STEPS_MAX)]


class Delay(NamedTuple):
    """[copy_out, upload, merge, download, copy_in]: the steps from a capture until its update is in the model."""

    copy_out: LegSteps
    """From the model to the agent, until the contribution is announced."""
    upload: LegSteps
    merge: LegSteps
    """The wait for the slot and for other learners' uploads, and the merge itself."""
    download: LegSteps
    copy_in: LegSteps
    """From the agent to the model, including the waits for step boundaries."""

    @property
    def steps(self) -> float:
        return sum(self)


@dataclass(frozen=True, slots=True)
class Counters:
    """A learner's totals since its session began."""

    steps: Count = 0
    tokens: Count = 0
    loss_sum: float = 0.0
    """Sum of tokens * loss. The difference of two reports gives a mean loss."""
    overwritten: PerFragment[int] = ()
    """Tokens whose work an update has overwritten, per fragment. Empty means 0 for every fragment."""
    lost: PerFragment[int] = ()
    """Tokens whose work was lost in other ways, per fragment. Empty means 0 for every fragment."""
    private: bool = False
    """Whether these steps read private data. Must not change after the first step."""
    data_weight: float = 0.0
    """Weight of the private data; 0: all sites have equal weights."""


@dataclass(frozen=True, slots=True)
class Timings:
    """Time that `step()` has cost the training thread in this session. No decision uses it, so it may be empty."""

    blocked_ns: Annotated[tuple[tuple[Word, int], ...], Meta(max_length=32)] = ()
    """(cause, ns) of waits, such as start, finish and ranks, and of local copies (capture, apply)."""
    step_ns: int = 0
    """Total time inside step(), including local copies but not waits."""
    step_ns_max: int = 0
    """Longest single step(), excluding waits."""
    gap_ns_max: int = 0
    """Longest time between the ends of two consecutive calls of step()."""


# A learner sends these messages to the syncer.


@dataclass(frozen=True, slots=True)
class Hello:
    """First message of a control stream. generation 0 requests a new session; otherwise the same session reconnects.

    If the syncer no longer has that session, it answers with the Welcome of a new one.
    """

    protocol: int
    run_id: Annotated[str, Meta(pattern=f"^({NAME_PATTERN})?$")]
    """Empty: any run."""
    name: LearnerName
    generation: int
    fingerprint: Hash
    tensors: Annotated[tuple[TensorSpec, ...], Meta(max_length=TENSORS_MAX)]
    extra: Annotated[str, Meta(max_length=EXTRA_LENGTH_MAX)] = ""
    """Compatibility tag and model settings, encoded by plan/model_settings.py. Part of the fingerprint."""
    site: Word = ""
    """Learners with the same site share a bandwidth limit."""
    bytes_s: float = 0.0
    """Bandwidth limit of this learner or its site in bytes per second, both directions together; 0: none."""
    length: Length = NO_LENGTH
    """The run length that the script requests. A new run uses it if the command line sets none."""
    resume_only: bool = False
    """Whether the agent may only resume its session, and not start a new one, because its learner has exited."""
    recipe: Recipe = FIXED_RECIPE
    """The parts of the script's recipe that a new run may adapt."""
    weights: InitialWeights = UNKNOWN_WEIGHTS
    """The origin of the learner's weights. If they are missing, it is never asked for the initial model."""
    resumed_step: Count = 0
    """Number of the newest checkpoint in the script's folder."""
    version: Word = ""
    """The learner's version of Atoll."""
    age_ns: Count = 0
    """Time since the script has called `join`. An older script cannot have read a newer config."""
    hyperparameters: StatedValues = ()
    """The values in the script's config, before any schedule; empty if they are unknown."""
    base: Signatures = ()
    """Its frozen parameters. Those that the run does not exchange must equal the other sites'."""

    @property
    def proposal(self) -> Proposal:
        """The plan that the script states."""
        declared = self.recipe.declared
        if declared is None:
            return Proposal(self.length, 0, self.extra, self.hyperparameters)
        length = Length(tokens=declared.tokens) if declared.tokens else self.length
        return Proposal(length, declared.batch_tokens, self.extra, self.hyperparameters)


class Draw(NamedTuple):
    """[rows, order, copies, stream_ranks]: an order of the shared data. Two orders may have the same samples."""

    rows: Count
    """Length of the data set; 0 for a stream without one."""
    order: Count
    """A checksum or a seed."""
    copies: Count = 1
    """Number of ranks that each draw from all the data, with a seed of their own."""
    stream_ranks: Count = 0
    """Number of ranks that read a stream, whose `rows` may count only one rank's share; 0 for other data."""


HIDDEN_BATCHES = 2**32
"""Stands for first batches that a learner can neither see nor trace to its own seed. No checksum is this large."""


@dataclass(frozen=True, slots=True)
class Report:
    """A learner's state, sent once per slot's worth of steps. The first, with steps=0, makes the learner ready."""

    counters: Counters
    timings: Timings = Timings()
    sent_ns: int = 0
    """The agent's monotonic clock at sending. The syncer returns it in Pace, which measures the delay."""
    metrics: Metrics = ()
    """Newest values of the script's own metrics since the previous report, by name."""
    link: LinkSpeed = NO_LINK
    passes: float = 0.0
    """Batches that this session has read, in passes over the data."""
    notes: Annotated[tuple[Note, ...], Meta(max_length=NOTES_MAX)] = ()
    """Topic and text of the learner's warnings for the run's operator. The list only grows."""
    uneven: bool = False
    """Whether the learner's batches are a biased sample of the data, so that its loss may differ from the others'."""
    first_batches: Count = 0
    """Checksum of this session's first inputs; 0 if they need no comparison so far, or `HIDDEN_BATCHES`."""
    lr: float = 0.0
    """The script's highest learning rate in its newest step; 0 if it is unknown."""
    skipped_steps: Count = 0
    """Steps in a row that were skipped or had no tokens. It is 0 unless there are so many that it is a problem."""
    checkpoint_step: Annotated[int, Meta(le=STEPS_MAX)] = 0
    """The number that the script would give a checkpoint now."""
    site_network: SiteNetwork = NO_SITE_NETWORK
    delay: Delay | None = None
    """Mean over the contributions since the previous value. It is sent about once per round."""
    draw: Draw | None = None
    """The order in which the learner reads, unless leases alone rule out repeats."""
    progress: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """The learner's estimate of the run's progress, which its schedule has followed."""
    is_waiting: bool = False
    """Whether the learner has stopped, for a pause or at the run's estimated end. It repeats such a report."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A sign of life after `heartbeat_interval_ns` without a message. The agent sends it even if training hangs."""

    steps: Count
    """Steps of the learner, read from shared memory."""
    waiting: bool
    """The training thread is waiting for the run. The learner stays ready although it makes no steps."""
    progress_bytes: int = 0
    """Bulk bytes moved in this session. Progress counts as a sign of life."""
    awaited_rank: Count | None = None
    """The rank for which the learner's rank 0 has been waiting for a long time, if any."""


@dataclass(frozen=True, slots=True)
class Announce:
    """Announces a contribution: a delta of `fragment`, to be merged in `slot` or never."""

    seq: int
    fragment: FragmentIndex
    slot: int
    anchor: Version
    own_step: Count
    c_steps: Count
    """Steps of the work in this contribution."""
    c_tokens: Count
    """Tokens of the work in this contribution."""
    counters: Counters
    size_bytes: int
    final: bool = False
    """Whether it belongs to the final round. After an early stop, the slot number alone does not show that."""
    bits: Annotated[int, Meta(le=PLAIN)] = PLAIN
    """Bits per parameter to which the agent quantizes it. `size_bytes` is the size before that."""
    decay: Annotated[bytes, Meta(max_length=4 * TENSORS_MAX)] = b""
    """For each parameter of the fragment, the share that weight decay removed in these steps, as fp32. Empty: none."""
    constants: Annotated[tuple[ConstantPart, ...], Meta(max_length=TENSORS_MAX)] = ()
    """The integer tensors that the learner has ever changed, with their values at the capture. Only for fragment 0."""


@dataclass(frozen=True, slots=True)
class Declare:
    """The learner has announced all its contributions to the final round."""


@dataclass(frozen=True, slots=True)
class Leave:
    """Ends a session, and frees its name."""

    reason: Reason
    """`["finished"]` at the end of the run."""
    counters: Counters
    timings: Timings
    uploading: bool = False
    """The agent still announces and uploads the learner's last work, until it sends another Leave."""
    read: Pieces = ()
    """The leased pieces whose newest offsets the syncer has not confirmed."""


@dataclass(frozen=True, slots=True)
class Anchors:
    """Answer to AnchorQuery: the newest version of each fragment on this machine; [0, 0] if it has none."""

    turn: int
    versions: PerFragment[Version]


LearnerMessage = Hello | Report | Heartbeat | Announce | Declare | Leave | DataRequest | Anchors


# The syncer sends these messages to a learner.


@dataclass(frozen=True, slots=True)
class Merged:
    """Newest merged contribution of one session to one fragment; seq 0: none yet."""

    generation: int = 0
    seq: int = 0


@dataclass(frozen=True, slots=True)
class Welcome:
    """Answer to Hello: the granted session, the run's settings and its state."""

    generation: int
    term: int
    resumed: bool
    """The same session continues on a new stream."""
    settings: Annotated[tuple[Setting, ...], Meta(max_length=SETTINGS_MAX)]
    slot: int
    """Newest slot that has closed."""
    slot_interval_ns: int
    phase: Word
    """waiting | running | draining | final | finished"""
    merged: PerFragment[Merged]
    """The receiver's newest merged contribution per fragment, because it may have missed merges while offline."""
    constants: Annotated[tuple[Constant, ...], Meta(max_length=TENSORS_MAX)] = ()
    """The present values of the integer tensors by name, for a new session."""
    shards: Annotated[int, Meta(le=SHARDS_MAX)] = 1
    """Number of processes that each store and merge a part of every fragment."""
    holder: Word = ""
    """Random name of this syncer, which distinguishes two that claim the same term. Set by the driver."""
    progress: Progress = NO_PROGRESS
    plan: Plan = NO_PLAN


@dataclass(frozen=True, slots=True)
class ShardsAt:
    """Addresses of the Bulk service of each shard, if a run has several. Sent again when one changes.

    An address is HOST:PORT or a URL, `syncer` for a shard on the syncer's machine, or empty for a shard that is
    offline. Only the agent's driver reads this message.
    """

    addresses: Addresses


class RefusalKind(StrEnum):
    """Why a learner is refused.

    - `run`: The syncer serves another run.
    - `protocol`: The learner has another version of Atoll, or has sent an invalid message.
    - `layout`: The learner's model differs from the run's.
    - `checkpoint`: The learner's checkpoint does not fit the run.
    - `other_plan`: The learner's script does not fit the run's plan. Either may be edited, so its launcher retries.
    - `new_plan`: The owner changes the plan, so the script must restart and read its config again.
    - `name`: A live learner has this name.
    - `token`: The token or the certificate is wrong.
    - `settings`: The syncer has reached a limit. A restart may help.
    - `finished`: The run is over.
    - `paused`: The run is paused. The learner waits without training, and tries again.
    - `spare`: No share of the batch is left. The learner waits as in a pause, but not for ever if no syncer answers.
    - `replaced`: A newer session has the learner's name.
    - `length`: Neither the run nor the script has a length.
    - `start`: The first model does not fit the run's options.
    - `evicted`: This session was ended. The learner may request a new one.
    - `data`: The learner's kind of data is not the run's, or it trains on another learner's batches.
    - `ticket`: The learner's site is locked out, or its name belongs to another site.
    - `term`: The agent rejects this syncer, because another one has replaced it.
    - `unknown`: Any other value, from a newer version of Atoll.
    """

    RUN = "run"
    PROTOCOL = "protocol"
    LAYOUT = "layout"
    CHECKPOINT = "checkpoint"
    OTHER_PLAN = "other_plan"
    NEW_PLAN = "new_plan"
    NAME = "name"
    TOKEN = "token"
    SETTINGS = "settings"
    FINISHED = "finished"
    PAUSED = "paused"
    SPARE = "spare"
    REPLACED = "replaced"
    LENGTH = "length"
    START = "start"
    EVICTED = "evicted"
    DATA = "data"
    TICKET = "ticket"
    TERM = "term"
    UNKNOWN = "unknown"

    @classmethod
    def _missing_(cls, value: object) -> RefusalKind:
        return cls.UNKNOWN


@dataclass(frozen=True, slots=True)
class Refuse:
    """The learner may not join, or not stay. The stream ends."""

    kind: RefusalKind
    message: str


RUN_OVER = Refuse(RefusalKind.FINISHED, "the run is over")
RESTART_FOR_PLAN = Refuse(
    RefusalKind.NEW_PLAN, "the run's owner is changing its plan; restart this site with the edited config"
)
WAITING_REFUSALS = (RefusalKind.PAUSED, RefusalKind.SPARE)
"""Refusals after which a learner waits without training, and asks again."""
RUN_PAUSED = Refuse(RefusalKind.PAUSED, "the run is paused by its owner")


@dataclass(frozen=True, slots=True)
class SeedRequest:
    """Asks this learner to upload version 0: the parameters of every fragment, with `seq` 0."""

    turn: int = 0
    """Number that grows with each request. The uploads carry it as their `admission`."""


@dataclass(frozen=True, slots=True)
class AnchorQuery:
    """The syncer has lost the values of these fragments. Drop their downloads, and answer with Anchors."""

    turn: int
    lost: PerFragment[bool]


@dataclass(frozen=True, slots=True)
class AnchorRequest:
    """Asks a learner for its copy of a fragment that the syncer has lost. The upload has seq=0 and admission=turn."""

    fragment: FragmentIndex
    version: Version
    turn: int
    exact: bool = False
    """Whether the learner received this anchor in fp32, and must upload it so."""


@dataclass(frozen=True, slots=True)
class SeedProgress:
    """Progress of the upload of the initial model, or of a model that the syncer has lost, for learners that wait."""

    name: LearnerName
    """The learner that uploads."""
    fragments: int
    """Number of fragments that are complete."""
    offline: bool = False
    """Whether the syncer still waits for this learner to come back."""
    preparing: bool = False
    """Whether the model is being copied, saved or loaded instead of uploaded."""


@dataclass(frozen=True, slots=True)
class Pace:
    """Slot `slot` has closed. The next one is expected `slot_interval_ns` later."""

    slot: int
    slot_interval_ns: int
    slack_ns: int
    """How much longer the slot's grace window would have waited for one more learner."""
    echo_ns: int = 0
    """`sent_ns` of the receiver's newest report, or 0 before the first."""
    echo_age_ns: int = 0
    """Time since the syncer read that report."""
    progress: Progress = NO_PROGRESS
    stretch: Annotated[int, Meta(le=INTERVAL_MAX)] = 1
    """Factor by which the next slot is longer than the settings say."""
    keeps_late_work: bool = False
    """Whether updates go no further than the receiver's own work, so that it keeps all of its later work."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """A contribution will not be merged. Merged contributions are reported in UpdateReady instead."""

    fragment: FragmentIndex
    seq: int
    slot: int
    outcome: OutcomeKind
    reason: Reason


@dataclass(frozen=True, slots=True)
class Admitted:
    """Asks the agent to send or resend a contribution: the syncer now has memory for it, or a shard has lost it."""

    fragment: FragmentIndex
    seq: int
    admission: int = 0
    """Number that grows with each admission. The upload's pieces carry it."""


@dataclass(frozen=True, slots=True)
class UpdateReady:
    """A committed version of a fragment can be downloaded. `merged` is the receiver's newest contribution in it."""

    fragment: FragmentIndex
    version: Version
    slot: int
    """Newest settled slot of this fragment. If that slot merged nothing, the version is from an earlier slot."""
    size_bytes: int
    hash: Hash
    merged: Merged
    coded_bytes: int = 0
    """Size of the quantized difference from the previous version, or 0 if the update is not quantized."""
    exact: bool = False
    """Whether the update is in fp32 regardless of the run's format, as the final one is."""
    bits: int = PLAIN
    """Bits per parameter of the quantized difference."""


@dataclass(frozen=True, slots=True)
class Finishing:
    """The last regular slot has closed. Stop training at the next step boundary, and wait for FinalRound."""

    slot: int


@dataclass(frozen=True, slots=True)
class FinalRound:
    """All regular slots are settled. Apply these versions, announce the remaining work, and then send Declare."""

    versions: PerFragment[Version]


@dataclass(frozen=True, slots=True)
class Finished:
    """The run is over. Apply these versions, then send Leave."""

    versions: PerFragment[Version]


class AdviceKind(StrEnum):
    """The subject of an `Advice`. PAUSED means that an operator has paused the run, so the learner waits."""

    WARNING = "warning"
    PAUSED = "paused"
    RESTART = "restart"
    """The learner uploads its work at its next step boundary, and raises `NewPlanError` with the advice's text."""
    STORE_FAILS = "store_fails"
    STORE_WORKS = "store_works"


@dataclass(frozen=True, slots=True)
class Advice:
    """A warning for the user about a problem that wastes the receiver's work."""

    text: str
    kind: AdviceKind = AdviceKind.WARNING


@dataclass(frozen=True, slots=True)
class Replaced:
    """A newer session has this name. The old one must end."""

    reason: str


SyncerMessage = (
    Welcome
    | ShardsAt
    | Refuse
    | SeedRequest
    | AnchorQuery
    | AnchorRequest
    | SeedProgress
    | Pace
    | Outcome
    | Admitted
    | UpdateReady
    | Finishing
    | FinalRound
    | Finished
    | Advice
    | Problems
    | Replaced
    | DataGranted
)
