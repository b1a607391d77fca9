r"""The states of one slot.

    open -> grace -> collecting -> waiting -> merging -> committing -> settled
                                       \---------- empty -------------/

`open` is implicit: it is the slot after the newest one with a quorum. A slot of the final round starts in `final` and
closes when all learners have declared that they sent everything.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum

from atoll.common.state_machine import Table
from atoll.method.outer_step import OuterRates
from atoll.method.weighting import Work
from atoll.protocol.messages import SessionId, Version
from atoll.protocol.reasons import Reason
from atoll.storage.tape.records import ClosedLine, Computed, MergedContribution, SlotLine
from atoll.syncer.machine.events import MergeDone
from atoll.syncer.machine.learners.contributions import Contribution
from atoll.syncer.machine.learners.members import Member
from atoll.tensors.bits import PLAIN

COSINE_DECIMALS = 4
"""Precision of a cosine on the tape."""


class SlotState(StrEnum):
    """The states of a slot."""

    OPEN = "open"
    GRACE = "grace"
    FINAL = "final"
    COLLECTING = "collecting"
    WAITING = "waiting"
    MERGING = "merging"
    COMMITTING = "committing"
    SETTLED = "settled"


class SlotCause(StrEnum):
    """Reasons for a slot to change its state."""

    QUORUM = "quorum"
    FINAL_ROUND = "final round"
    CLOSED = "closed"
    COLLECTED = "collected"
    INPUTS = "inputs"
    EMPTY = "empty"
    MERGED = "merged"
    NOT_FINITE = "not finite"
    BYTES_LOST = "bytes lost"
    COMMITTED = "committed"


SLOT = Table(
    name="slot",
    initial=SlotState.OPEN,
    final=frozenset({SlotState.SETTLED}),
    rows={
        (SlotState.OPEN, SlotCause.QUORUM): SlotState.GRACE,
        (SlotState.OPEN, SlotCause.FINAL_ROUND): SlotState.FINAL,
        (SlotState.GRACE, SlotCause.CLOSED): SlotState.COLLECTING,
        (SlotState.FINAL, SlotCause.CLOSED): SlotState.COLLECTING,
        (SlotState.COLLECTING, SlotCause.COLLECTED): SlotState.WAITING,
        (SlotState.WAITING, SlotCause.INPUTS): SlotState.MERGING,
        (SlotState.WAITING, SlotCause.EMPTY): SlotState.SETTLED,
        (SlotState.MERGING, SlotCause.MERGED): SlotState.COMMITTING,
        (SlotState.MERGING, SlotCause.NOT_FINITE): SlotState.SETTLED,
        (SlotState.WAITING, SlotCause.BYTES_LOST): SlotState.COLLECTING,
        (SlotState.MERGING, SlotCause.BYTES_LOST): SlotState.COLLECTING,
        (SlotState.COMMITTING, SlotCause.COMMITTED): SlotState.SETTLED,
    },
)


@dataclass(slots=True)
class SlotTimes:
    """The times of a slot's states, for its deadlines and for the tape."""

    quorum_ns: int = 0
    """Time at which it reached its quorum."""
    grace_ns: int = 0
    """Length of its grace window."""
    closed_ns: int = 0
    collected_ns: int = 0
    """Time at which it stopped waiting for uploads."""
    held_ns: int = 0
    """Duration for which its bytes waited for memory."""
    merge_started_ns: int = 0
    merge_ns: int = 0
    """Duration of its merge."""

    @property
    def grace_end_ns(self) -> int:
        return self.quorum_ns + self.grace_ns

    @property
    def collect_ns(self) -> int:
        """Duration for which it waited for uploads."""
        return self.collected_ns - self.closed_ns


@dataclass(frozen=True, slots=True)
class MergePlan:
    """The weights and settings with which a slot's inputs are merged."""

    works: list[Work]
    """Steps and tokens of each input."""
    weights: list[float]
    rates: OuterRates
    band_rows: int
    backlog_weight: float
    """Weight at which inputs from an outage would get a full outer step; 0 if the slot has no such inputs."""
    adopted: SessionId | None
    """After a long outage, the run continues with this learner's model instead of an average."""


@dataclass(slots=True)
class Slot:
    """A slot that is not settled yet."""

    number: int
    fragment: int
    times: SlotTimes = field(default_factory=SlotTimes)
    state: SlotState = SLOT.initial
    is_final_round: bool = False
    """Whether it belongs to the final round, whose updates are in fp32."""
    progress: float = 1.0
    """Progress of the run when the slot reached its quorum."""
    rates: OuterRates | None = None
    """Rates that were set when the slot reached its quorum."""
    bits: int = PLAIN
    """Bits per parameter of its update."""
    stretch: int = 1
    """Factor by which slow links lengthen the slot."""
    ready: tuple[Member, ...] = ()
    """Learners that were ready when it closed."""
    participants: list[Contribution] = field(default_factory=list)
    """Contributions that were announced when it closed."""
    inputs: list[Contribution] = field(default_factory=list)
    """The participants that may be merged. Valid once `norms_checked` is set."""
    norms_checked: bool = False
    usual_norm: float = 0.0
    """Median of the fragment's norm history when the participants were checked."""
    plan: MergePlan | None = None
    answers: dict[int, MergeDone | None] = field(default_factory=dict)
    """Answers to its merge, by shard; None if the shard was lost."""
    merge: MergeDone | None = None
    """The combined answer of all shards."""

    def move(self, cause: SlotCause) -> None:
        self.state = SLOT.move(self.state, cause)


def closed_line(slot: Slot, reason: Reason, present: int) -> ClosedLine:
    """Return the tape line of a slot that has just closed."""
    waited_ns = slot.times.closed_ns - slot.times.quorum_ns
    participants = tuple(contribution.id for contribution in slot.participants)
    return ClosedLine(
        now_ns=slot.times.closed_ns,
        slot=slot.number,
        fragment=slot.fragment,
        reason=reason,
        waited_ns=waited_ns,
        ready=len(slot.ready),
        live=present,
        participants=participants,
    )


def slot_line(slot: Slot, before: Version, version: Version, now_ns: int) -> SlotLine:
    """Return the tape line of a settled slot. An empty slot, or one whose merge was dropped, keeps the version."""
    empty_line = SlotLine(
        now_ns=now_ns,
        slot=slot.number,
        fragment=slot.fragment,
        base=before,
        version=version,
        merged=(),
        update_hash="",
        delta_norm=0.0,
        collect_ns=slot.times.collect_ns,
        merge_ns=0,
        held_ns=slot.times.held_ns,
        usual_norm=slot.usual_norm,
    )
    done = slot.merge
    if done is None:
        return empty_line
    plan = slot.plan
    assert plan is not None
    rates = plan.rates
    inputs = zip(slot.inputs, plan.works, plan.weights, strict=True)
    return replace(
        empty_line,
        merged=tuple(_merged_contribution(contribution, work, weight) for contribution, work, weight in inputs),
        update_hash=done.update_hash,
        delta_norm=done.delta_norm,
        merge_ns=slot.times.merge_ns,
        follows=_rounded(done.follows),
        step_norm=done.step_norm,
        exact=slot.is_final_round,
        scale=rates.scale,
        lr=rates.lr,
        momentum=rates.momentum,
        bits=slot.bits,
        wire_bytes=done.coded_bytes or done.update_bytes,
        backlog_weight=plan.backlog_weight,
        band_rows=plan.band_rows,
        adopted=plan.adopted,
    )


def _rounded(cosine: float | None) -> float | None:
    return None if cosine is None else round(cosine, COSINE_DECIMALS)


def _merged_contribution(contribution: Contribution, work: Work, weight: float) -> MergedContribution:
    return MergedContribution(
        contribution.id,
        contribution.announce.anchor,
        contribution.announce.c_steps,
        contribution.announce.c_tokens,
        contribution.announce.own_step,
        weight,
        contribution.hash,
        contribution.norm,
        contribution.clip,
        Computed(
            contribution.announce.counters.steps,
            contribution.announce.counters.tokens,
            contribution.announce.counters.loss_sum,
        ),
        work.data_weight,
        contribution.upload_ns,
        sum(part.wire_bytes for part in contribution.parts.values()),
    )
