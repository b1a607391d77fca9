r"""The states of one slot.

    open -> grace -> collecting -> waiting -> merging -> committing -> settled
                                       \---------- empty -------------/

`open` is implicit: it is the one slot above T. A slot of the final round starts in `final` and closes when all
learners have declared that they sent everything.
"""

from __future__ import annotations

from dataclasses import dataclass, field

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

SLOT = Table(
    name="slot",
    initial="open",
    final=frozenset({"settled"}),
    rows={
        ("open", "quorum"): "grace",
        ("open", "final round"): "final",
        ("grace", "closed"): "collecting",
        ("final", "closed"): "collecting",
        ("collecting", "collected"): "waiting",
        ("waiting", "inputs"): "merging",
        ("waiting", "empty"): "settled",
        ("merging", "merged"): "committing",
        ("merging", "not finite"): "settled",
        ("waiting", "bytes lost"): "collecting",
        ("merging", "bytes lost"): "collecting",
        ("committing", "committed"): "settled",
    },
)


@dataclass(slots=True)
class Slot:
    """A slot that is not settled yet."""

    number: int
    fragment: int
    state: str = SLOT.initial
    first_ns: int = 0
    quorum_ns: int = 0
    grace_ns: int = 0
    closed_ns: int = 0
    collected_ns: int = 0
    merge_started_ns: int = 0
    merge_ns: int = 0
    needed: int = 1
    participants: list[Contribution] = field(default_factory=list)
    inputs: list[Contribution] = field(default_factory=list)
    norms_checked: bool = False
    """Whether the norms of its participants were checked. `inputs` are then those that may be merged."""
    answers: dict[int, MergeDone | None] = field(default_factory=dict)
    """Answers to its merge, by shard; None if the shard was lost."""
    merge: MergeDone | None = None
    usual_norm: float = 0.0
    """Median of the fragment's norm history when the participants were checked."""
    held_ns: int = 0
    """Time for which its bytes waited for memory."""
    exact: bool = False
    """Whether it belongs to the final round, whose updates are in fp32."""
    progress: float = 1.0
    """Progress of the run when the slot reached its quorum."""
    rates: OuterRates | None = None
    """Rates that were set when the slot reached its quorum."""
    bits: int = PLAIN
    stretch: int = 1
    """Bits per parameter of its update, and the factor by which slow links lengthen the slot."""
    ready: tuple[Member, ...] = ()
    """Learners that were ready when it closed."""
    works: list[Work] = field(default_factory=list)
    """Size of each input."""
    weighted: tuple[list[float], OuterRates] | None = None
    """The weights and rates that its merge uses."""
    batch_tokens: float = 0.0
    """The run's batch when the inputs were weighted."""
    backlog_weight: float = 0.0
    band_rows: int = 0
    adopted: SessionId | None = None

    def move(self, cause: str) -> None:
        self.state = SLOT.move(self.state, cause)


def closed_line(slot: Slot, reason: Reason, present: int) -> ClosedLine:
    """Return the tape line of a slot that has just closed."""
    waited_ns = slot.closed_ns - slot.quorum_ns
    participants = tuple(c.id for c in slot.participants)
    return ClosedLine(
        slot.closed_ns, slot.number, slot.fragment, reason, waited_ns, len(slot.ready), present, participants
    )


def slot_line(slot: Slot, before: Version, version: Version, now_ns: int) -> SlotLine:
    """Return the tape line of a settled slot. An empty slot, or one whose merge was dropped, keeps the version."""
    done = slot.merge
    if done is None:
        collect_ns = slot.collected_ns - slot.closed_ns
        return SlotLine(
            *(now_ns, slot.number, slot.fragment, before, version, (), "", 0.0, collect_ns, 0),
            held_ns=slot.held_ns,
            usual_norm=slot.usual_norm,
        )
    assert slot.weighted is not None
    weights, rates = slot.weighted
    return SlotLine(
        now_ns,
        slot.number,
        slot.fragment,
        before,
        version,
        tuple(_merged(*each) for each in zip(slot.inputs, slot.works, weights, strict=True)),
        done.update_hash,
        done.delta_norm,
        slot.collected_ns - slot.closed_ns,
        slot.merge_ns,
        _rounded(done.follows),
        done.step_norm,
        slot.held_ns,
        slot.exact,
        slot.usual_norm,
        rates.scale,
        rates.lr,
        rates.momentum,
        slot.batch_tokens,
        slot.bits,
        done.coded_bytes or done.update_bytes,
        slot.backlog_weight,
        slot.band_rows,
        slot.adopted,
    )


def _rounded(cosine: float | None) -> float | None:
    return None if cosine is None else round(cosine, COSINE_DECIMALS)


def _merged(c: Contribution, work: Work, weight: float) -> MergedContribution:
    return MergedContribution(
        c.id,
        c.announce.anchor,
        c.announce.c_steps,
        c.announce.c_tokens,
        c.announce.own_step,
        weight,
        c.hash,
        c.norm,
        c.clip,
        Computed(c.announce.counters.steps, c.announce.counters.tokens, c.announce.counters.loss_sum),
        work.data_weight,
        c.upload_ns,
        sum(part.wire_bytes for part in c.parts.values()),
    )
