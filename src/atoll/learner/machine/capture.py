"""Chooses which fragments to capture now, and for which slots.

At each boundary, in this order:

1. a fragment that missed its turn, for its next slot that the bytes can reach, longest unmerged first;
2. the fragments of the coming slots that are expected to close before the next boundary (plus transfer and delay), in
   slot order.

Captures only what can still be merged: the fragment is settled, its anchor will be within `stale_max` at the merge, and
its bytes are expected by closing + overlap. The uplink is kept short: at the next boundary it holds the transfer in
progress and at most one more. (Counting queued transfers instead of those left at the next boundary would starve a slow
learner on a fast link: one of its steps may span many slots.)
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from atoll.learner.machine.slot_forecast import Horizon
from atoll.protocol.config import RunConfig

UPLINK_LEFT_MAX = 2
ROUNDS_AHEAD = 2
EARLY = 0.1
STARVED = 2
"""A fragment that was unmerged for this many times as long as any other goes before all others."""
HELD_ROUNDS = 2
OFTEN_ROUNDS = 8
"""Rounds after which a starved fragment is tried twice as often: one late contribution then costs half as much."""
MISSES = 2
"""Margin for wrong predictions of a slot's closing time, in multiples of the mean prediction error."""


@dataclass(slots=True)
class FragmentView:
    """The state of one fragment, as input to the planner."""

    size_bytes: int
    settled: bool
    """No contribution is waiting for its outcome, and no copy is running."""
    worked: bool
    """There is local work to send."""
    anchor_n: int
    newest_n: int
    """Newest version that the syncer has announced."""
    newest_slot: int
    """Newest settled slot of this fragment that the syncer has announced."""
    last_named_slot: int
    """Slot of the last capture that was not missed; 0: none."""
    last_merged_slot: int
    passed_slot: int
    """Newest slot of this fragment to which this learner can no longer contribute."""

    @property
    def ready(self) -> bool:
        """Whether it may be captured."""
        return self.settled and self.worked


class CapturePlanner:
    """Chooses (fragment, slot) pairs at one boundary. Has no state beyond that."""

    def __init__(self, config: RunConfig, horizon: Horizon, fragments: list[FragmentView]) -> None:
        self._config = config
        self._at = horizon
        self._fragments = fragments
        self.probes = False
        """True if the plan is not expected to arrive in time."""

    def closing_ns(self, slot: int) -> float:
        """Predict when `slot` closes."""
        at = self._at
        ahead = slot - at.closed
        if at.slot_interval_ns:
            return at.closed_at_ns - at.delay_ns / 2 + ahead * at.slot_interval_ns
        return at.now_ns + (ahead * self._config.slot_steps - at.own_steps) * at.step_ns

    def plan(self, backlog_bytes: list[int], rate_bytes_per_s: float | None) -> list[tuple[int, int]]:
        """Return the (fragment, slot) pairs to capture now, in order. backlog_bytes: unfinished transfers, in order."""
        link = _Uplink(self._at, backlog_bytes, rate_bytes_per_s)
        chosen: dict[int, int] = {}
        for fragment, slots in self._candidates(link):
            if fragment in chosen:
                continue
            view = self._fragments[fragment]
            slot = self._slot_in_time(fragment, slots, link) if view.ready else None
            if slot is not None and link.reserve(view.size_bytes):
                chosen[fragment] = slot
            elif slot is None and view.settled and self._starves(fragment):
                break
        if not chosen and self._at.probe:
            self.probes = True
            return self._probe(link)
        return list(chosen.items())

    def _slot_in_time(self, fragment: int, slots: list[int], link: _Uplink) -> int | None:
        """Return the first of `slots` in which the fragment can still be merged."""
        view = self._fragments[fragment]
        for slot in slots:
            if slot <= view.passed_slot or self._will_have_closed(slot):
                continue
            if self._fresh_enough(view, fragment, slot) and self._in_time(slot, link, view.size_bytes):
                return slot
        return None

    def _probe(self, link: _Uplink) -> list[tuple[int, int]]:
        """Choose one fragment although its bytes are not expected in time, and give it an extra round.

        Otherwise a rate that was measured while the link was down would prevent all captures and never be corrected.
        """
        for fragment, slots in self._candidates(link):
            view = self._fragments[fragment]
            for slot in reversed(slots[:ROUNDS_AHEAD]):
                if view.ready and slot > view.passed_slot and self._fresh_enough(view, fragment, slot):
                    return [(fragment, slot)]
        return []

    def _candidates(self, link: _Uplink) -> Iterator[tuple[int, list[int]]]:
        """Yield fragments with their possible target slots, most urgent first."""
        for fragment in self._overdue():
            yield fragment, self._slots_of(fragment, link)
        for slot in self._coming(link):
            yield self._config.fragment_of(slot), [slot]

    def _overdue(self) -> list[int]:
        """Return fragments whose last turn passed without a mergeable capture, longest unmerged first."""
        late = []
        for fragment, view in enumerate(self._fragments):
            turn = self._config.next_slot_of(fragment, self._at.closed) - self._config.fragments
            if turn > self._at.joined_at and view.last_named_slot < turn:
                late.append((view.last_merged_slot, turn, fragment))
        return [fragment for _, _, fragment in sorted(late)]

    def _starves(self, fragment: int) -> bool:
        """Whether to reserve the uplink for this fragment, because it has waited over twice as long as any other.

        Otherwise it could miss every round in the same way. For example, the uplink may be free only just after an
        update has overwritten the fragment's work, or only while its anchor is too old. A reservation lasts two rounds.
        Reservations become rarer (after 2, 4, 8, 12, 16, 24... rounds), because the link may be too slow to ever
        deliver this fragment in time.
        """
        waits = [self._at.closed - view.last_merged_slot for view in self._fragments]
        others = max((wait for index, wait in enumerate(waits) if index != fragment), default=waits[fragment])
        rounds = waits[fragment] // self._config.fragments
        if rounds < HELD_ROUNDS or waits[fragment] <= STARVED * others:
            return False
        since = 1 << rounds.bit_length() - 1
        if since >= OFTEN_ROUNDS and rounds >= since * 3 // 2:
            since = since * 3 // 2  # that capture may have come too late
        return rounds - since < HELD_ROUNDS

    def _slots_of(self, fragment: int, link: _Uplink) -> list[int]:
        """Return the fragment's next slots, and later ones for an upload that takes more than a round."""
        at = self._at
        step = self._config.fragments
        first = self._config.next_slot_of(fragment, at.closed)
        round_ns = step * at.slot_interval_ns
        more = int(link.takes_ns(self._fragments[fragment].size_bytes) / round_ns) if round_ns else 0
        rounds = ROUNDS_AHEAD + min(more, self._config.stale_max)
        return [s for s in range(first, first + rounds * step, step) if s <= at.last_slot]

    def _coming(self, link: _Uplink) -> list[int]:
        """Return the upcoming slots whose fragments cannot wait for the next boundary, in order."""
        at = self._at
        slots = []
        for slot in range(at.closed + 1, min(at.closed + self._config.fragments, at.last_slot) + 1):
            size_bytes = self._fragments[self._config.fragment_of(slot)].size_bytes
            if not self._cannot_wait(slot, link.arrival_ns(size_bytes)):
                break
            slots.append(slot)
        return slots

    def _cannot_wait(self, slot: int, arrival_ns: float) -> bool:
        """Whether a capture at the next boundary would be too late for the slot.

        The slot closes when predicted, or up to `slack_ns` later if it still lacks this learner.
        """
        at = self._at
        if (slot - at.closed) * self._config.slot_steps <= at.own_steps:
            return True
        closing_ns = self.closing_ns(slot)
        if closing_ns + self._overlap_ns() < arrival_ns + at.step_ns + at.bytes_late_ns:
            return True
        margin_ns = EARLY * at.step_ns + MISSES * at.miss_ns + at.delay_ns + at.announce_late_ns
        return closing_ns + at.slack_ns <= at.now_ns + at.step_ns + margin_ns

    def _overlap_ns(self) -> float:
        """Time that the syncer waits for bytes after closing: overlap, but at most half a round."""
        interval_ns = self._at.slot_interval_ns or self._config.slot_steps * self._at.step_ns
        steps = min(self._config.overlap, self._config.interval / 2)
        return steps * interval_ns / self._config.slot_steps

    def _fresh_enough(self, view: FragmentView, fragment: int, slot: int) -> bool:
        """Whether the anchor will be at most `stale_max` versions old at the merge of `slot`, if the slots before it
        merge.

        Treats slots that closed more than a round ago without an update as empty.
        """
        settled_to = max(view.newest_slot, self._at.closed - self._config.fragments, 0)
        first = self._config.next_slot_of(fragment, settled_to)
        between = max(0, (slot - first) // self._config.fragments)
        return view.newest_n + between - view.anchor_n <= self._config.stale_max

    def _will_have_closed(self, slot: int) -> bool:
        """Whether the slot is predicted to close while the announcement is on its way.

        False if the predicted time is so long past that the learner would know of the closing: the slot is late, and
        open. False too if the pace is unknown, or predictions are less precise than the remaining time. Earlier misses
        extend the margin.
        """
        at = self._at
        way_ns = at.delay_ns / 2
        closing_ns = self.closing_ns(slot)
        margin_ns = way_ns + at.announce_late_ns
        if at.miss_ns >= margin_ns or not at.slot_interval_ns:
            return False
        received_ns = way_ns + MISSES * at.miss_ns + at.announce_late_ns
        return at.now_ns - received_ns < closing_ns < at.now_ns + margin_ns - at.slack_ns

    def _in_time(self, slot: int, link: _Uplink, size_bytes: int) -> bool:
        """Whether the bytes are expected by closing + overlap, minus a margin learned from earlier misses."""
        closing_ns = max(self.closing_ns(slot), self._at.now_ns + self._at.delay_ns)
        return link.arrival_ns(size_bytes) + self._at.bytes_late_ns <= closing_ns + self._overlap_ns()


class _Uplink:
    """A forecast of the uplink's queue, including the captures chosen at this boundary."""

    def __init__(self, at: Horizon, backlog_bytes: list[int], rate_bytes_per_s: float | None) -> None:
        self._at = at
        self._ns_per_byte = 1e9 / rate_bytes_per_s if rate_bytes_per_s else 0.0
        self._free_ns = float(at.now_ns)
        self._left = 0
        for size_bytes in backlog_bytes:
            self._add(size_bytes)

    def _add(self, size_bytes: int) -> None:
        self._free_ns += self.takes_ns(size_bytes)
        if self._free_ns > self._at.now_ns + self._at.step_ns:
            self._left += 1

    def takes_ns(self, size_bytes: int) -> float:
        return size_bytes * self._ns_per_byte

    def arrival_ns(self, size_bytes: int) -> float:
        """Predict when the last byte reaches the syncer."""
        return self._free_ns + self.takes_ns(size_bytes) + self._at.delay_ns / 2

    def reserve(self, size_bytes: int) -> bool:
        """Queue one more transfer if at most one will wait behind the current one at the next boundary."""
        ends_ns = self._free_ns + self.takes_ns(size_bytes)
        if ends_ns > self._at.now_ns + self._at.step_ns and self._left >= UPLINK_LEFT_MAX:
            return False
        self._add(size_bytes)
        return True
