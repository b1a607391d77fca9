"""Estimates the run's progress between the syncer's messages, and decides when to give up on an absent syncer."""

from enum import Enum, auto
from math import nextafter

from atoll.method.weighting import APART_STEPS
from atoll.protocol.config import EPOCH_DECIMALS, NO_LENGTH, SYNCER_WAIT_NS, Length, RunConfig
from atoll.protocol.messages import NO_PROGRESS, Progress, RefusalKind

MAY_HAVE_FINISHED = "this learner has reached the end of the run, which may have finished without it"
DECIMALS = 14
"""Progress is rounded to this many decimals, so that the last step reaches exactly 1."""
RETURN_TIMEOUTS = 12
"""Time that a syncer's restart may take, in liveness timeouts.

Learners wait at least that long, because the new syncer fetches the model from them.
"""


class Pause(Enum):
    """The states of `atoll pause` at a learner (R50)."""

    NONE = auto()
    HELD = auto()
    ENDING = auto()
    """A syncer leads again, but has not served its model yet. Loading a large one takes minutes."""


class OfflineProgress:
    """Tracks whether the syncer is reachable and how far the run is. All `steps` are this session's own."""

    def __init__(self, config: RunConfig, *, wait_ns: int = SYNCER_WAIT_NS) -> None:
        self._config = config
        self._wait_ns = wait_ns
        self._lost_at_ns: int | None = None
        self._at_end_since_ns: int | None = None
        self.received = NO_PROGRESS
        """The syncer's newest message."""
        self._received_at_step = 0
        self.progress = 0.0
        """Progress of the run, 0 to 1. Decreases only when the run is extended, or drops work after an outage."""
        self.slot_limit = config.slots_in(NO_LENGTH)
        """Highest slot that the run may reach before its final round."""
        self.epochs = 0.0
        """Passes of all learners over the data. It stays just below the run's length, so that no extra epoch begins."""
        self.passes = 0.0
        """This session's own passes over the data."""
        self.has_private_data = False
        self.may_lose_work = False
        """Whether merges have been missing for so long that the run will keep only one learner's work (R43)."""
        self.awaits_agent = False
        """Whether the agent has died, and the next one has not yet reported on its connection."""
        self._pause = Pause.NONE
        self._refused_at_ns: int | None = None

    @property
    def is_paused(self) -> bool:
        """Whether the learner must wait for the end of a pause. No syncer is overdue meanwhile."""
        return self._pause is not Pause.NONE

    @property
    def connected(self) -> bool:
        """Whether the agent has a connection."""
        return self._lost_at_ns is None

    @property
    def length(self) -> Length:
        """The length of the run."""
        return self.received.length

    @property
    def begun(self) -> bool:
        """Whether the learner may train. True while offline, because only the syncer can signal the start."""
        return self.received.begun or not self.connected

    def receive(self, progress: Progress, slot: int, steps: int) -> None:
        """Record the progress that the syncer reports for a slot."""
        extended = progress.length > self.length
        if extended or progress.adoption_slot > self.received.adoption_slot:
            self.progress = progress.done
        if extended or progress.done > self.received.done:
            self._received_at_step = steps
        self.received = progress
        self.slot_limit = self._config.slot_limit(slot, progress.done, progress.length)

    def disconnect(self, now_ns: int) -> None:
        """Record a lost connection. Later failed attempts change nothing."""
        if self._lost_at_ns is None:
            self._lost_at_ns = now_ns

    def record_refusal(self, kind: RefusalKind, now_ns: int) -> None:
        """Record that a syncer answers, but does not admit this learner."""
        if kind is RefusalKind.PAUSED:
            self.pause()
        elif self._refused_at_ns is None:
            self._refused_at_ns = now_ns

    def pause(self) -> None:
        self._pause = Pause.HELD
        self._refused_at_ns = None

    def record_served_model(self) -> None:
        """End a pause that waits only for the syncer's model."""
        if self._pause is Pause.ENDING:
            self._pause = Pause.NONE

    def reconnect(self) -> None:
        """Record that the syncer is back."""
        if self.is_paused:
            self._pause = Pause.ENDING
        self._refused_at_ns = None
        self.awaits_agent = False
        self._lost_at_ns = None
        self._at_end_since_ns = None

    def advance(self, steps: int, now_ns: int) -> None:
        """Update `progress` and `epochs`.

        This learner's steps count at once, because the run will count them at its next slot, however late that comes.
        If the run counts fewer, progress stands still until the run has caught up.
        """
        self._check_outage(steps)
        epochs = self._estimate_epochs()
        total_epochs = self.length.epochs
        if total_epochs:
            done = epochs / total_epochs
            epochs = min(epochs, nextafter(total_epochs, 0))
        else:
            new_steps = steps - self._received_at_step
            done = self.received.done + new_steps * self._progress_per_step()
        self.epochs = max(self.epochs, epochs)
        self.progress = min(1.0, max(self.progress, round(done, DECIMALS)))
        if self.progress == 1 and not self.connected and self._at_end_since_ns is None:
            self._at_end_since_ns = now_ns

    def _check_outage(self, steps: int) -> None:
        """Take the other learners' tokens out of the estimate once the run is going to drop them."""
        config = self._config
        can_adopt = not (self.has_private_data or config.locked or config.weighting == "paper")
        may_lose_work = can_adopt and steps - self._received_at_step >= APART_STEPS
        if may_lose_work and not self.may_lose_work and self.received.fleet_per_step:
            self.progress = self.received.done
            self._at_end_since_ns = None
        self.may_lose_work = may_lose_work

    def _progress_per_step(self) -> float:
        """Return the progress of one step. While offline, assume that the other learners keep training too.

        Their tokens count when the syncer returns, so the schedule would otherwise skip a part of its decay.
        """
        if self.connected or self.may_lose_work:
            return self.received.per_step
        return max(self.received.per_step, self.received.fleet_per_step)

    def _estimate_epochs(self) -> float:
        """Return the syncer's epoch count, plus this learner's passes that the syncer has yet to add."""
        received = self.received
        uncounted_passes = max(0.0, self.passes - received.passes)
        if self.has_private_data and not received.slowest:
            uncounted_passes = 0.0  # With private data, only the slowest learner advances the run's epochs.
        return round(received.epochs + uncounted_passes, EPOCH_DECIMALS)

    def is_overdue(self, now_ns: int) -> bool:
        """Return whether the syncer has been away for longer than a restart or a takeover takes."""
        return self._is_offline_for(RETURN_TIMEOUTS * self._config.liveness_timeout_ns, now_ns)

    def _is_offline_for(self, span_ns: int, now_ns: int) -> bool:
        since_ns = self._refused_at_ns if self.is_paused else self._lost_at_ns  # No resume reaches a refused learner.
        return since_ns is not None and now_ns >= since_ns + span_ns

    def reason_to_give_up(self, now_ns: int) -> str | None:
        """Return why the learner should stop waiting for the syncer; None if it should go on.

        A learner that has trained to the end of the run gives up earlier: after one more liveness timeout, once the
        syncer is overdue.
        """
        if self._is_offline_for(self._wait_ns, now_ns):
            reason = f"the syncer has been away for {self._wait_ns / 1e9:.0f} s (offline_timeout_s)"
            return reason if self._at_end_since_ns is None else f"{reason}, and {MAY_HAVE_FINISHED}"
        if self._at_end_since_ns is None:
            return None
        has_waited = now_ns >= self._at_end_since_ns + self._config.liveness_timeout_ns
        if has_waited and self.is_overdue(now_ns):
            return f"the syncer is offline, and {MAY_HAVE_FINISHED}"
        return None
