"""Estimates the run's progress between the syncer's readings of it (R33).

For example, three equal sites have trained 60% of a run when its store fails. Each goes on to count the steps of all
three, and so stops at 100%. If two of them have died meanwhile, the next reading sets the third back to 73%.
"""

from math import nextafter

from atoll.method.weighting import APART_STEPS
from atoll.protocol.config import EPOCH_DECIMALS, NO_LENGTH, Length, RunConfig
from atoll.protocol.messages import NO_PROGRESS, Progress, Reading

DECIMALS = 14
"""Progress is rounded to this many decimals, so that the last step reaches exactly 1."""


class ProgressEstimate:
    """How far the run is, as well as this learner can know. All `steps` are this session's own."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self.received = NO_PROGRESS
        """The syncer's newest message."""
        self._received_reading: Reading | None = None
        self._reading = Reading()
        """The newest reading, with the step from which this learner counts on."""
        self._newest_slot_at_step = 0
        self._has_new_basis = False
        """Whether the estimate has other assumptions than the schedule, which may therefore have to go back."""
        self._followed = 0.0
        """The estimate that the schedule follows. It ignores a fall by less than a round."""
        self.is_at_end = False
        """Whether the estimate has reached the run's length."""
        self.slot_limit = config.slots_in(NO_LENGTH)
        """Highest slot that the run may reach before its final round."""
        self.epochs = 0.0
        """Passes of all learners over the data. It stays just below the run's length, so that no extra epoch begins."""
        self.passes = 0.0
        """This session's own passes over the data."""
        self.has_private_data = False
        self.may_lose_work = False
        """Whether merges have been missing for so long that the run will keep only one learner's work (R43)."""

    @property
    def progress(self) -> float:
        """Progress for schedules, from 0 to 1."""
        return 1.0 if self.is_at_end else self._followed

    @property
    def length(self) -> Length:
        """The length of the run."""
        return self.received.length

    def receive(self, progress: Progress, slot: int, steps: int) -> None:
        """Record the progress that the syncer reports for a slot."""
        is_extended = progress.length > self.length
        if is_extended:
            self._reading = self._reading.scaled(self.length.amount / progress.length.amount)
            self._followed = progress.done
        if is_extended or progress.done > self.received.done:
            self._newest_slot_at_step = steps
        reading = progress.reading
        if reading is not None and reading != self._received_reading:
            self._received_reading = reading
            # A syncer that keeps up with its reports lacks less than a slot of this learner's steps, and has newer ones
            # from faster learners. Only a longer lag shows that its reading is old.
            newest_counted_step = reading.steps + self._config.slot_steps - 1
            self._reading = reading._replace(steps=min(steps, newest_counted_step))
            self._has_new_basis = True
        self.received = progress
        self.slot_limit = self._config.slot_limit(slot, progress.done, progress.length)

    def advance(self, steps: int, round_steps: float) -> None:
        """Update the estimate. `round_steps` is the number of this learner's steps in a round."""
        config = self._config
        can_adopt = not (self.has_private_data or config.locked or config.weighting == "paper")
        may_lose_work = can_adopt and steps - self._newest_slot_at_step >= APART_STEPS
        self._has_new_basis |= may_lose_work != self.may_lose_work
        self.may_lose_work = may_lose_work
        estimate = self._extrapolate(steps)
        epochs = self._count_epochs()
        if self.length.epochs:
            estimate = max(estimate, epochs / self.length.epochs)
            epochs = min(epochs, nextafter(self.length.epochs, 0))
        self.epochs = max(self.epochs, epochs)
        estimate = min(1.0, round(estimate, DECIMALS))
        self.is_at_end = estimate == 1
        # A learner that waits at the end may be told to go on, and must not do that at the schedule's last rate.
        if not self.is_at_end or config.locked:
            self._follow(estimate, round_steps)

    def _follow(self, estimate: float, round_steps: float) -> None:
        """Move the schedule. Most readings differ a little from it, and it then stands still instead of shaking."""
        is_far_ahead = self._followed - estimate > round_steps * self._reading.fleet_per_step
        if estimate > self._followed or (is_far_ahead and self._has_new_basis):
            self._followed = estimate
        self._has_new_basis = False

    def _extrapolate(self, steps: int) -> float:
        """Assume that the fleet trains on as at the newest reading, unless the run will drop the others' work."""
        reading = self._reading
        per_step = reading.own_per_step if self.may_lose_work else reading.fleet_per_step
        return max(self.received.done, reading.done + (steps - reading.steps) * per_step)

    def _count_epochs(self) -> float:
        """Return the syncer's epoch count, plus this learner's passes that the syncer has yet to add."""
        received = self.received
        uncounted_passes = max(0.0, self.passes - received.passes)
        if self.has_private_data and not received.slowest:
            uncounted_passes = 0.0  # With private data, only the slowest learner advances the run's epochs.
        return round(received.epochs + uncounted_passes, EPOCH_DECIMALS)
