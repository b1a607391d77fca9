"""Slots, learner states, losses and notices over time.

Memory use grows with slots, state changes and notices, but not with reports.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.monitor.view.counters import LossCurve, LossEntry, LossPoint, mean_losses
from atoll.monitor.view.states import ObservedState
from atoll.protocol.messages import SessionId
from atoll.protocol.reasons import OutcomeKind, Reason, ReasonCode
from atoll.storage.tape.records import ClosedLine, MemberLine, OutcomeLine, QuorumLine, SlotLine

NOTICES_MAX = 1000
GOLDEN_FRACTION = 0.6180339887498949


class Contributor(NamedTuple):
    """One learner's contribution to a merge."""

    name: str
    tokens: int
    upload_ns: int


class UnmergedKey(NamedTuple):
    """The properties by which unmerged contributions are counted."""

    name: str
    fragment: int
    outcome: OutcomeKind
    reason: ReasonCode


@dataclass(slots=True)
class SlotRow:
    """The figures of one slot so far. Times are on the syncer's clock, and 0 until the event has happened."""

    slot: int
    fragment: int
    progress: float = 0.0
    ready: int = 0
    """Number of ready learners."""
    lr: float = 0.0
    """The recipe's learning rate; 0 if no learner reports it."""
    closed_ns: int = 0
    collect_ns: int = 0
    """Time from the closing until all contributions had arrived."""
    held_ns: int = 0
    """Time for which a contribution waited for free memory in the syncer."""
    settled_ns: int = 0
    merged: tuple[Contributor, ...] = ()
    received_bytes: int = 0
    """Size of the merged contributions."""
    sent_bytes: int = 0
    """Size of the update, times the number of ready learners."""
    represented_slots: float = 1.0
    """Number of slots that this row represents, once older ones are thinned out."""
    steps: int | None = None
    """The run's clock; None in the overviews of earlier versions."""


class Continuation(NamedTuple):
    """A moment at which the run has continued from a stored model, or under another plan."""

    now_ns: int
    name: str
    model_tokens: int
    """Tokens in the model from which it continues."""
    computed_tokens: int
    """Tokens that this run's learners had computed."""
    slot: int
    checkpoint_slot: int | None
    """Slot of the checkpoint to which the run has returned; None if the model has stayed."""


@dataclass(slots=True)
class StateSpan:
    """A time that a learner has spent in one state."""

    state: ObservedState
    start_ns: int
    stop_ns: int | None
    """None while the learner is in this state."""
    reason: Reason


@dataclass(slots=True)
class Absence:
    """A time in which a learner was offline, or between two sessions."""

    start_ns: int
    reason: Reason
    return_ns: int | None = None
    """None if the learner has not come back."""


@dataclass(slots=True)
class History:
    """The history of a run, which RunView updates."""

    slots: dict[int, SlotRow] = field(default_factory=dict)
    spans: dict[str, list[StateSpan]] = field(default_factory=dict)
    """The states of each learner, oldest first."""
    loss_ns: list[int] = field(default_factory=list)
    loss_tokens: list[int] = field(default_factory=list)
    """Tokens that all learners had computed at each time in `loss_ns`."""
    loss_sums: list[float] = field(default_factory=list)
    """Sum of the losses of these tokens. A token whose loss does not count has the mean of the others."""
    _counted: LossEntry = field(default_factory=lambda: LossEntry(0, 0.0))
    """The losses that counted up to the newest point."""
    _newest_loss: float = 0.0
    curves: defaultdict[str, LossCurve] = field(default_factory=lambda: defaultdict(LossCurve))
    """Loss of each learner over all its sessions."""
    continuations: list[Continuation] = field(default_factory=list)
    newest_lr: float = 0.0
    lr_session: SessionId | None = None
    """The session that has reported `newest_lr`."""
    unmerged: Counter[UnmergedKey] = field(default_factory=Counter)
    notices: list[tuple[int, str]] = field(default_factory=list)
    """Time and text of the newest notices."""

    # ------------------------------------------------------------ updates

    def _row(self, slot: int, fragment: int) -> SlotRow:
        if slot not in self.slots:
            self.slots[slot] = SlotRow(slot, fragment)
        return self.slots[slot]

    def on_quorum(self, line: QuorumLine, fragment: int) -> None:
        row = self._row(line.slot, fragment)
        row.progress = line.progress
        row.steps = line.steps
        row.lr = self.newest_lr
        row.ready = line.ready

    def on_closed(self, line: ClosedLine) -> None:
        row = self._row(line.slot, line.fragment)
        row.closed_ns = line.now_ns
        row.ready = line.ready

    def on_slot(self, line: SlotLine) -> None:
        row = self._row(line.slot, line.fragment)
        row.settled_ns = line.now_ns
        row.collect_ns = line.collect_ns
        row.held_ns = line.held_ns
        row.received_bytes = sum(merged.wire_bytes for merged in line.merged)
        row.sent_bytes = row.ready * line.wire_bytes
        row.merged = tuple(
            Contributor(merged.id.session.name, merged.c_tokens, merged.upload_ns) for merged in line.merged
        )

    def on_member(self, line: MemberLine) -> None:
        spans = self.spans.setdefault(line.session.name, [])
        if spans:
            spans[-1].stop_ns = line.now_ns
        state = ObservedState.YIELDED if line.reason.code == ReasonCode.YIELDED else ObservedState(line.state)
        spans.append(StateSpan(state, line.now_ns, None, line.reason))

    def on_outcome(self, line: OutcomeLine) -> None:
        self.unmerged[UnmergedKey(line.id.session.name, line.id.fragment, line.outcome, line.reason.code)] += 1

    def add_notice(self, now_ns: int, text: str) -> None:
        self.notices.append((now_ns, text))
        del self.notices[:-NOTICES_MAX]

    def add_loss(self, now_ns: int, tokens: int, counted: LossEntry) -> None:
        """Add the run's totals at this time, unless no tokens are new. `counted` is the part whose loss counts."""
        previous_tokens = self.loss_tokens[-1] if self.loss_tokens else 0
        previous_sum = self.loss_sums[-1] if self.loss_sums else 0.0
        if tokens <= previous_tokens:
            return
        if counted.tokens > self._counted.tokens:
            self._newest_loss = (counted.loss_sum - self._counted.loss_sum) / (counted.tokens - self._counted.tokens)
            self._counted = counted
        self.loss_ns.append(now_ns)
        self.loss_tokens.append(tokens)
        self.loss_sums.append(previous_sum + (tokens - previous_tokens) * self._newest_loss)

    # ------------------------------------------------------------ thinning out

    def forget(self, kept_count: int) -> None:
        """Keep the newest `kept_count` entries of each kind. Of older slots and losses, keep only a sample."""
        self._thin_out_slots(kept_count)
        self._thin_out_losses(kept_count)
        for spans in self.spans.values():
            del spans[:-kept_count]
        self._drop_departed_learners(kept_count)

    def _thin_out_slots(self, kept_count: int) -> None:
        kept_share = min(1.0, kept_count / max(self.slots, default=1))
        for slot in sorted(self.slots)[:-kept_count]:
            if _is_sampled(slot, kept_share):
                self.slots[slot].represented_slots = 1 / kept_share
            else:
                del self.slots[slot]

    def _thin_out_losses(self, kept_count: int) -> None:
        """Keep the newest `kept_count` points. Divide the older ones into bins of time, and keep one point per bin.

        A bin's width is a power of two, so the bins of repeated calls line up.
        """
        if not self.loss_ns:
            return
        even_width_ns = (self.loss_ns[-1] - self.loss_ns[0]) // kept_count
        width_ns = 2 ** even_width_ns.bit_length()
        last_in_bin = {now_ns // width_ns: index for index, now_ns in enumerate(self.loss_ns[:-kept_count])}
        kept_indices = last_in_bin.values()
        self.loss_ns[:-kept_count] = [self.loss_ns[index] for index in kept_indices]
        self.loss_tokens[:-kept_count] = [self.loss_tokens[index] for index in kept_indices]
        self.loss_sums[:-kept_count] = [self.loss_sums[index] for index in kept_indices]

    def _drop_departed_learners(self, kept_count: int) -> None:
        departures = sorted(
            (spans[-1].start_ns, name)
            for name, spans in self.spans.items()
            if spans[-1].state in (ObservedState.ENDED, ObservedState.YIELDED)
        )
        for _, name in departures[:-kept_count]:
            del self.spans[name]
            self.curves.pop(name, None)
            for key in [key for key in self.unmerged if key.name == name]:
                del self.unmerged[key]

    # ------------------------------------------------------------ queries

    def losses(self, points_max: int = 400) -> list[LossPoint]:
        """Return up to about `points_max` evenly spaced points of the run's training loss."""
        stride = max(1, len(self.loss_ns) // points_max)
        sums = list(zip(self.loss_ns, self.loss_tokens, self.loss_sums, strict=True))
        return mean_losses(sums[stride - 1 :: stride])

    def lasting_continuations(self) -> list[Continuation]:
        """Return the continuations that led to the present model, newest first. A rollback undoes any that it skips."""
        lasting = []
        restored_slot = math.inf
        for continuation in reversed(self.continuations):
            if continuation.slot < restored_slot:
                lasting.append(continuation)
                if continuation.checkpoint_slot is not None:
                    restored_slot = continuation.checkpoint_slot
        return lasting

    def is_undone(self, slot: int) -> bool:
        """Return whether a rollback has removed the training after this slot from the model."""
        return any(first <= slot <= last for first, last in self.undone_spans())

    def is_discarded(self, slot: int) -> bool:
        """Return whether a rollback has discarded the model of this slot."""
        return any(first < slot <= last for first, last in self.undone_spans())

    def lasting_slots(self, start: int, stop: int) -> int:
        """Return how many slots after `start` and up to `stop` are part of the present model."""
        overlaps = (min(stop, last) - max(start, first) for first, last in self.undone_spans())
        return stop - start - sum(overlap for overlap in overlaps if overlap > 0)

    def undone_spans(self) -> list[tuple[int, int]]:
        """Return for each lasting rollback the slot of its checkpoint, and the last slot that it has undone."""
        return [
            (continuation.checkpoint_slot, continuation.slot)
            for continuation in self.lasting_continuations()
            if continuation.checkpoint_slot is not None
        ]

    def reason_of(self, name: str) -> Reason:
        """Return the reason for a learner's newest state. It is LEFT if the view has dropped the learner."""
        return self.spans[name][-1].reason if name in self.spans else Reason(ReasonCode.LEFT)

    def absences(self, name: str) -> list[Absence]:
        """Return the times when a learner was offline or between sessions. Its final departure is not one of them."""
        absences: list[Absence] = []
        was_absent = False
        spans = self.spans.get(name, [])
        for span in spans:
            is_final_departure = span.state is ObservedState.ENDED and span is spans[-1] and not was_absent
            is_absent = span.state.is_gone and not is_final_departure
            if is_absent and not was_absent:
                absences.append(Absence(span.start_ns, span.reason))
            elif was_absent and not is_absent:
                absences[-1].return_ns = span.start_ns
            was_absent = is_absent
        return absences


def _is_sampled(slot: int, share: float) -> bool:
    """Select this share of all slots. Multiples of the golden ratio spread evenly, so no fragment is favored."""
    return slot * GOLDEN_FRACTION % 1 < share
