"""Chooses which fragments to capture at a step boundary, and for which slots.

A capture should come as late as possible, so that it holds the most work, but its bytes must reach the syncer in time.
For example, if slot 41 closes in 150 ms and a step takes 100 ms, its fragment waits for the next boundary. If the slot
closes in 80 ms, the fragment is captured now.

The planner considers, in this order:

1. fragments that have missed their turn, longest unmerged first, each for its next slot that the bytes can reach.
   The update of an early capture is late, so they go early only if the uplink cannot carry all fragments, or if
   they have missed a second turn
2. the fragments of the coming slots that cannot wait for the next boundary, in slot order

It captures only what can still be merged: the fragment's last contribution is settled, its anchor will be at most
`stale_max` versions old at the merge, and its bytes are expected at most `overlap` steps after the slot closes. It
aims for the closing itself, which leaves these steps as a margin for jitter.

It also keeps the uplink's queue short: at the next boundary, at most two transfers may be unfinished. Limiting the
transfers per boundary instead would starve a slow learner on a fast link, whose step may span many slots.
"""

from collections.abc import Iterator

from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.slot_forecast import Horizon
from atoll.protocol.config import RunConfig

UNFINISHED_TRANSFERS_MAX = 2
"""Transfers that may still be in the uplink's queue at the next boundary."""
ROUNDS_AHEAD = 2
"""Number of a fragment's coming slots that a capture may target, if its upload takes less than a round."""
STEP_JITTER = 0.1
"""Share by which the next step may take longer than the average."""
ERROR_MARGIN_FACTOR = 2
"""Margin for a slot's predicted closing time, in multiples of the mean prediction error."""
SATURATED_LOAD = 0.8
"""Share of a round that the uploads of all fragments take, above which no idle time of the uplink may be wasted."""
MISSED_TURNS_MAX = 2
"""Missed turns after which a fragment no longer waits for the last moment, which an update's copy may always cover."""
STARVATION_FACTOR = 2
"""A fragment starves if it has been unmerged for this many times as long as any other."""
RESERVATION_ROUNDS = 2
"""Rounds for which the uplink is reserved for a starving fragment."""
EXTRA_RESERVATIONS_FROM_ROUNDS = 8
"""The uplink is reserved after waits of 2, 4, 8... rounds. From this wait on, it is also reserved halfway between.

The extra reservation helps if the previous capture was too late.
"""


class CapturePlanner:
    """Chooses (fragment, slot) pairs at one boundary. Each boundary gets a new planner.

    `sizes_bytes` has the expected size of a contribution to each fragment.
    """

    def __init__(
        self, config: RunConfig, horizon: Horizon, fragments: list[LearnerFragment], sizes_bytes: list[int]
    ) -> None:
        self._config = config
        self._horizon = horizon
        self._fragments = fragments
        self._sizes_bytes = sizes_bytes
        self.is_probe = False
        """Whether the planned capture only tests the link, and is expected to be late."""

    def closing_ns(self, slot: int) -> float:
        """Predict when `slot` closes: from the syncer's pace, or else from this learner's steps."""
        horizon = self._horizon
        slots_ahead = slot - horizon.closed
        if horizon.slot_interval_ns:
            last_closing_ns = horizon.closed_at_ns - horizon.delay_ns / 2
            return last_closing_ns + slots_ahead * horizon.slot_interval_ns
        steps_left = slots_ahead * self._config.slot_steps - horizon.own_steps
        return horizon.now_ns + steps_left * horizon.step_ns

    def plan(self, backlog_bytes: list[int], rate_bytes_per_s: float | None) -> list[tuple[int, int]]:
        """Return the (fragment, slot) pairs to capture now, in order.

        Args:
            backlog_bytes: Remaining size of each unfinished upload, in order.
            rate_bytes_per_s: Speed of the uplink, if it has been measured.
        """
        uplink = _Uplink(self._horizon, backlog_bytes, rate_bytes_per_s)
        chosen: dict[int, int] = {}
        for fragment, slots in self._candidates(uplink):
            if fragment in chosen:
                continue
            state = self._fragments[fragment]
            size_bytes = self._sizes_bytes[fragment]
            slot = self._first_reachable_slot(fragment, slots, uplink) if state.can_capture else None
            if slot is None:
                # If this fragment starves, keep the uplink free for it, and capture no less urgent fragment.
                if state.is_settled and self._has_reserved_uplink(fragment):
                    break
            elif uplink.has_room_for(size_bytes) and self._is_due(fragment, slot, uplink):
                uplink.enqueue_capture(size_bytes)
                chosen[fragment] = slot
        if not chosen and self._horizon.probe:
            self.is_probe = True
            return self._plan_probe(uplink)
        return list(chosen.items())

    def _is_due(self, fragment: int, slot: int, uplink: _Uplink) -> bool:
        """Return whether to capture for a slot now, rather than at a later boundary."""
        if self._cannot_wait(slot, uplink.arrival_ns(self._sizes_bytes[fragment])):
            return True
        state = self._fragments[fragment]
        unmerged_slots = self._horizon.closed - max(state.last_merged_slot, self._horizon.joined_slot)
        if unmerged_slots >= MISSED_TURNS_MAX * self._config.fragments:
            return True
        round_ns = self._config.fragments * self._horizon.slot_interval_ns
        return uplink.transfer_ns(sum(self._sizes_bytes)) >= SATURATED_LOAD * round_ns

    def _first_reachable_slot(self, fragment: int, slots: list[int], uplink: _Uplink) -> int | None:
        """Return the first of `slots` in which the fragment can still be merged."""
        state = self._fragments[fragment]
        size_bytes = self._sizes_bytes[fragment]
        for slot in slots:
            if slot <= state.passed_slot or self._closes_before_announcement(slot):
                continue
            if self._is_anchor_fresh(fragment, slot) and self._arrives_in_time(slot, uplink, size_bytes):
                return slot
        return None

    def _plan_probe(self, uplink: _Uplink) -> list[tuple[int, int]]:
        """Choose one fragment although its bytes are not expected in time, and give it an extra round.

        Otherwise a rate that was measured while the link was down would prevent all captures and never be corrected.
        """
        for fragment, slots in self._candidates(uplink):
            state = self._fragments[fragment]
            for slot in reversed(slots[:ROUNDS_AHEAD]):
                if state.can_capture and slot > state.passed_slot and self._is_anchor_fresh(fragment, slot):
                    return [(fragment, slot)]
        return []

    def _candidates(self, uplink: _Uplink) -> Iterator[tuple[int, list[int]]]:
        """Yield fragments with their possible target slots, most urgent first."""
        for fragment in self._overdue_fragments():
            yield fragment, self._next_slots_of(fragment, uplink)
        for slot in self._urgent_slots(uplink):
            yield self._config.fragment_of(slot), [slot]

    def _overdue_fragments(self) -> list[int]:
        """Return fragments whose last turn passed without a mergeable capture, longest unmerged first."""
        late = []
        for fragment, state in enumerate(self._fragments):
            last_turn = self._config.next_slot_of(fragment, self._horizon.closed) - self._config.fragments
            if last_turn > self._horizon.joined_slot and state.last_target_slot < last_turn:
                late.append((state.last_merged_slot, last_turn, fragment))
        return [fragment for _, _, fragment in sorted(late)]

    def _has_reserved_uplink(self, fragment: int) -> bool:
        """Return whether this fragment starves, and no other may be uploaded before it.

        Without a reservation, it could miss every round in the same way. For example, the uplink may be free only just
        after an update has overwritten the fragment's work, or only while its anchor is too old.
        """
        waits = [self._horizon.closed - state.last_merged_slot for state in self._fragments]
        own_wait = waits.pop(fragment)
        waited_rounds = own_wait // self._config.fragments
        if waited_rounds < RESERVATION_ROUNDS or own_wait <= STARVATION_FACTOR * max(waits, default=own_wait):
            return False
        return waited_rounds - _last_reservation_round(waited_rounds) < RESERVATION_ROUNDS

    def _next_slots_of(self, fragment: int, uplink: _Uplink) -> list[int]:
        """Return the fragment's next slots, and later ones if its copy and upload take more than a round."""
        horizon = self._horizon
        slots_per_round = self._config.fragments
        round_ns = slots_per_round * horizon.slot_interval_ns
        upload_ns = horizon.copy_ns + uplink.transfer_ns(self._sizes_bytes[fragment])
        upload_rounds = int(upload_ns / round_ns) if round_ns else 0
        rounds = ROUNDS_AHEAD + min(upload_rounds, self._config.stale_max)
        first = self._config.next_slot_of(fragment, horizon.closed)
        slots = range(first, first + rounds * slots_per_round, slots_per_round)
        return [slot for slot in slots if slot <= horizon.last_slot]

    def _urgent_slots(self, uplink: _Uplink) -> list[int]:
        """Return the coming slots whose fragments cannot wait for the next boundary, in order."""
        closed = self._horizon.closed
        last = min(closed + self._config.fragments, self._horizon.last_slot)
        slots = []
        for slot in range(closed + 1, last + 1):
            size_bytes = self._sizes_bytes[self._config.fragment_of(slot)]
            if not self._cannot_wait(slot, uplink.arrival_ns(size_bytes)):
                break
            slots.append(slot)
        return slots

    def _cannot_wait(self, slot: int, arrival_ns: float) -> bool:
        """Return whether a capture at the next boundary would be too late for the slot.

        Args:
            slot: A slot that is still open.
            arrival_ns: When the bytes would arrive if they were captured now.
        """
        horizon = self._horizon
        steps_until_slot = (slot - horizon.closed) * self._config.slot_steps
        if horizon.own_steps >= steps_until_slot:
            return True
        closing_ns = self.closing_ns(slot)
        next_arrival_ns = arrival_ns + horizon.step_ns + horizon.bytes_margin_ns
        if next_arrival_ns > closing_ns + min(horizon.slack_ns, self._overlap_ns()):
            return True
        uncertainty_ns = STEP_JITTER * horizon.step_ns + ERROR_MARGIN_FACTOR * horizon.prediction_error_ns
        margin_ns = uncertainty_ns + horizon.delay_ns + horizon.announce_margin_ns
        next_announcement_ns = horizon.now_ns + horizon.step_ns + margin_ns
        # A slot that still lacks this learner stays open for up to `slack_ns` longer.
        return next_announcement_ns >= closing_ns + horizon.slack_ns

    def _overlap_ns(self) -> float:
        """Return how long the syncer waits for bytes after a slot closes: `overlap` steps, but at most half a round."""
        interval_ns = self._horizon.slot_interval_ns or self._config.slot_steps * self._horizon.step_ns
        steps = min(self._config.overlap, self._config.interval / 2)
        return steps * interval_ns / self._config.slot_steps

    def _is_anchor_fresh(self, fragment: int, slot: int) -> bool:
        """Return whether the anchor will be at most `stale_max` versions old when `slot` is merged.

        Each of the fragment's slots until then is assumed to produce a version, except those that closed over a round
        ago without an update.
        """
        state = self._fragments[fragment]
        assert state.anchor is not None
        newest_n = state.anchor.n
        newest_slot = 0
        if state.newest is not None:
            newest_n = max(state.newest.version.n, newest_n)
            newest_slot = state.newest.slot
        last_settled_slot = max(newest_slot, self._horizon.closed - self._config.fragments, 0)
        first_open_slot = self._config.next_slot_of(fragment, last_settled_slot)
        coming_versions = max(0, (slot - first_open_slot) // self._config.fragments)
        return newest_n + coming_versions - state.anchor.n <= self._config.stale_max

    def _closes_before_announcement(self, slot: int) -> bool:
        """Return whether the slot is predicted to close before an announcement that is sent now arrives."""
        horizon = self._horizon
        one_way_ns = horizon.delay_ns / 2
        announcement_ns = one_way_ns + horizon.announce_margin_ns
        if horizon.prediction_error_ns >= announcement_ns or not horizon.slot_interval_ns:
            return False  # The prediction is too imprecise to decide.
        # If the predicted closing is more than `news_delay_ns` ago, the syncer's message about it would have arrived by
        # now. So such a slot is running late, and is still open.
        news_delay_ns = one_way_ns + ERROR_MARGIN_FACTOR * horizon.prediction_error_ns + horizon.announce_margin_ns
        earliest_ns = horizon.now_ns - news_delay_ns
        latest_ns = horizon.now_ns + announcement_ns - horizon.slack_ns
        return earliest_ns < self.closing_ns(slot) < latest_ns

    def _arrives_in_time(self, slot: int, uplink: _Uplink, size_bytes: int) -> bool:
        """Return whether the bytes are expected before the syncer stops waiting, with a margin from earlier misses."""
        closing_ns = max(self.closing_ns(slot), self._horizon.now_ns + self._horizon.delay_ns)
        arrival_ns = uplink.arrival_ns(size_bytes) + self._horizon.bytes_margin_ns
        return arrival_ns <= closing_ns + self._overlap_ns()


def _last_reservation_round(waited_rounds: int) -> int:
    """Return the last of 2, 4, 8, 12, 16, 24, 32... that is at most `waited_rounds`.

    Reservations become rarer, because the link may be too slow to ever deliver the starving fragment in time.
    """
    power_of_two = 1 << (waited_rounds.bit_length() - 1)
    halfway_to_next = power_of_two * 3 // 2
    if power_of_two >= EXTRA_RESERVATIONS_FROM_ROUNDS and waited_rounds >= halfway_to_next:
        return halfway_to_next
    return power_of_two


class _Uplink:
    """A forecast of the uplink's queue, including the captures chosen at this boundary."""

    def __init__(self, horizon: Horizon, backlog_bytes: list[int], rate_bytes_per_s: float | None) -> None:
        self._ns_per_byte = 1e9 / rate_bytes_per_s if rate_bytes_per_s else 0.0
        self._one_way_ns = horizon.delay_ns / 2
        self._next_boundary_ns = horizon.now_ns + horizon.step_ns
        self._copied_ns = horizon.now_ns + horizon.copy_ns
        self._idle_from_ns = float(horizon.now_ns)
        self._unfinished = 0
        """Number of transfers that end after the next boundary."""
        for size_bytes in backlog_bytes:
            self.enqueue(size_bytes)

    def transfer_ns(self, size_bytes: int) -> float:
        """Return how long a transfer of this size occupies the uplink."""
        return size_bytes * self._ns_per_byte

    def arrival_ns(self, size_bytes: int) -> float:
        """Predict when the last byte of a capture at this boundary reaches the syncer."""
        return max(self._idle_from_ns, self._copied_ns) + self.transfer_ns(size_bytes) + self._one_way_ns

    def has_room_for(self, size_bytes: int) -> bool:
        """Return whether the queue stays short enough with one more transfer."""
        end_ns = self._idle_from_ns + self.transfer_ns(size_bytes)
        return end_ns <= self._next_boundary_ns or self._unfinished < UNFINISHED_TRANSFERS_MAX

    def enqueue_capture(self, size_bytes: int) -> None:
        """Add a capture at this boundary, whose transfer cannot begin before its copy has ended."""
        self._idle_from_ns = max(self._idle_from_ns, self._copied_ns)
        self.enqueue(size_bytes)

    def enqueue(self, size_bytes: int) -> None:
        """Add a transfer to the end of the queue."""
        self._idle_from_ns += self.transfer_ns(size_bytes)
        if self._idle_from_ns > self._next_boundary_ns:
            self._unfinished += 1
