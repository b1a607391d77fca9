"""Slots, learner states, losses and notices over time.

Memory use grows with slots, state changes and notices, but not with reports.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from atoll.monitor.counters import LossCurve
from atoll.protocol.reasons import NO_REASON, Reason, ReasonCode
from atoll.storage.tape.records import (
    ClosedLine,
    MemberLine,
    MergedContribution,
    NoticeLine,
    OutcomeLine,
    QuorumLine,
    SlotLine,
)

NOTICES_MAX = 1000
GOLDEN = 0.6180339887498949
"""Its multiples are spread evenly modulo 1, so a choice of slots by them favors no fragment."""
YIELDED = "yielded"
"""State of a learner whose session has ended because the owner needs the machine."""
GONE = ("ended", YIELDED)
PRESENT = ("joining", "ready", "excluded", "idle")


class Contributor(NamedTuple):
    """One learner's contribution to a merge."""

    name: str
    c_tokens: int
    upload_ns: int


@dataclass(slots=True)
class SlotRow:
    """One slot up to its current state. Times are on the syncer's clock; 0 if the event has not happened."""

    slot: int
    fragment: int
    first_ns: int = 0
    """Time at which the first learner's clock reached the slot."""
    quorum_ns: int = 0
    needed: int = 0
    grace_ns: int = 0
    """Grace window that was allowed; `waited_ns` is the part that was used."""
    closed_ns: int = 0
    waited_ns: int = 0
    reason: Reason = NO_REASON
    """Reason for closing."""
    ready: int = 0
    participants: tuple[str, ...] = ()
    collect_ns: int = 0
    merge_ns: int = 0
    held_ns: int = 0
    """Time for which a contribution waited for free memory in the syncer."""
    settled_ns: int = 0
    merged: tuple[Contributor, ...] = ()
    progress: float = 0.0
    received_bytes: int = 0
    sent_bytes: int = 0
    """Sizes of the merged contributions, and of one update for each ready learner."""
    stands_for: float = 1.0
    """Number of slots that this row represents, once older ones are thinned out."""

    @property
    def quorum_wait_ns(self) -> int:
        """Time from the first clock to the K-th."""
        return max(0, self.quorum_ns - self.first_ns) if self.first_ns else 0


@dataclass(slots=True)
class Span:
    """A learner's state from `start_ns` to `stop_ns` (0: still in this state)."""

    state: str
    start_ns: int
    stop_ns: int
    reason: Reason


@dataclass(slots=True)
class Absence:
    """A learner was offline from `start_ns` to `stop_ns` (or until now)."""

    start_ns: int
    stop_ns: int
    reason: Reason
    came_back: bool = False


@dataclass(slots=True)
class History:
    """History of a run, updated by RunView."""

    slots: dict[int, SlotRow] = field(default_factory=dict)
    spans: dict[str, list[Span]] = field(default_factory=dict)
    loss_ns: list[int] = field(default_factory=list)
    loss_tokens: list[int] = field(default_factory=list)
    """Tokens computed by all learners up to that time."""
    loss_sums: list[float] = field(default_factory=list)
    curves: defaultdict[str, LossCurve] = field(default_factory=lambda: defaultdict(LossCurve))
    """Loss of each learner over all its sessions."""
    outcomes: Counter[tuple[str, int, str, ReasonCode]] = field(default_factory=Counter)
    """Count of unmerged contributions by (name, fragment, outcome, reason code)."""
    notices: list[tuple[int, str]] = field(default_factory=list)

    def forget(self, most: int) -> None:
        """Keep the newest `most` entries of each kind, and up to as many older slots and losses, evenly spaced."""
        share = min(1.0, most / max(self.slots, default=1))
        for slot in sorted(self.slots)[:-most]:
            self.slots[slot].stands_for = 1 / share
            if slot * GOLDEN % 1 >= share:
                del self.slots[slot]
        width_ns = 1 << ((self.loss_ns[-1] - self.loss_ns[0]) // most).bit_length() if self.loss_ns else 1
        kept = {ns // width_ns: index for index, ns in enumerate(self.loss_ns[:-most])}.values()
        series: tuple[list[Any], ...] = self.loss_ns, self.loss_tokens, self.loss_sums
        for points in series:
            points[:-most] = [points[index] for index in kept]
        for spans in self.spans.values():
            del spans[:-most]
        ended = sorted((spans[-1].start_ns, name) for name, spans in self.spans.items() if spans[-1].state in GONE)
        for _, name in ended[:-most]:
            del self.spans[name]
            self.curves.pop(name, None)
            for outcome in [outcome for outcome in self.outcomes if outcome[0] == name]:
                del self.outcomes[outcome]

    def row(self, slot: int, fragment: int) -> SlotRow:
        """Return the row of a slot; creates it if necessary."""
        found = self.slots.get(slot)
        if found is None:
            found = self.slots[slot] = SlotRow(slot, fragment)
        return found

    def quorum(self, line: QuorumLine, fragment: int) -> None:
        row = self.row(line.slot, fragment)
        row.first_ns = line.first_ns
        row.quorum_ns = line.now_ns
        row.progress = line.progress
        row.needed = line.needed
        row.grace_ns = line.grace_ns
        row.ready = line.ready

    def closed(self, line: ClosedLine) -> None:
        row = self.row(line.slot, line.fragment)
        row.closed_ns = line.now_ns
        row.waited_ns = line.waited_ns
        row.reason = line.reason
        row.ready = line.ready
        row.participants = tuple(each.session.name for each in line.participants)

    def settled(self, line: SlotLine) -> None:
        row = self.row(line.slot, line.fragment)
        row.settled_ns = line.now_ns
        row.collect_ns = line.collect_ns
        row.merge_ns = line.merge_ns
        row.held_ns = line.held_ns
        row.received_bytes, row.sent_bytes = sum(merge.wire_bytes for merge in line.merged), row.ready * line.wire_bytes
        row.merged = tuple(_part(merge) for merge in line.merged)

    def state(self, line: MemberLine) -> None:
        spans = self.spans.setdefault(line.session.name, [])
        if spans and not spans[-1].stop_ns:
            spans[-1].stop_ns = line.now_ns
        state = YIELDED if line.reason.code == ReasonCode.YIELDED else line.state
        spans.append(Span(state, line.now_ns, 0, line.reason))

    def loss(self, now_ns: int, tokens: int, loss_sum: float) -> None:
        if self.loss_tokens and tokens <= self.loss_tokens[-1]:
            return
        self.loss_ns.append(now_ns)
        self.loss_tokens.append(tokens)
        self.loss_sums.append(loss_sum)

    def missed(self, line: OutcomeLine) -> None:
        self.outcomes[line.id.session.name, line.id.fragment, line.outcome, line.reason.code] += 1

    def notice(self, line: NoticeLine) -> None:
        self.notices.append((line.now_ns, line.text))
        del self.notices[:-NOTICES_MAX]

    def losses(self, points_max: int = 400) -> list[tuple[int, int, float]]:
        """Return up to about `points_max` evenly spaced points: (ns, tokens, mean loss since the previous point)."""
        step = max(1, len(self.loss_ns) // points_max)
        found = []
        last = (0, 0.0)
        for index in range(step - 1, len(self.loss_ns), step):
            tokens = self.loss_tokens[index]
            loss_sum = self.loss_sums[index]
            found.append((self.loss_ns[index], tokens, (loss_sum - last[1]) / (tokens - last[0])))
            last = tokens, loss_sum
        return found

    def reason_of(self, name: str) -> Reason:
        """Return the reason for a learner's newest state. A live view forgets those that left long ago."""
        return self.spans[name][-1].reason if name in self.spans else Reason(ReasonCode.LEFT)

    def absences(self, name: str, now_ns: int) -> list[Absence]:
        """Return the times when a learner was offline or between sessions.

        Its final end counts only if it was offline before.
        """
        found: list[Absence] = []
        absent = False
        spans = self.spans.get(name, [])
        for span in spans:
            is_absent = span.state == "away" or (span.state == "ended" and (absent or span is not spans[-1]))
            if is_absent and not absent:
                found.append(Absence(span.start_ns, now_ns, span.reason))
            elif absent and not is_absent:
                found[-1].stop_ns = span.start_ns
                found[-1].came_back = True
            absent = is_absent
        return found


def _part(merge: MergedContribution) -> Contributor:
    return Contributor(merge.id.session.name, merge.c_tokens, merge.upload_ns)
