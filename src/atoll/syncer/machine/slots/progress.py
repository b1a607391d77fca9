"""Tracks the run's length and progress (R2, R33, R37).

The run's clock counts *steps*. Each learner has a clock on the same scale, and at every slot the run's clock moves up
to that of the quorum. So steps count whether or not they could be merged at the time, and restarts change nothing.

For example, with a quorum of two, learners' clocks at 48, 40 and 12 move the run's clock to 40. The slow learner's
clock then jumps to 40 too, so that it can set the pace if the others fail.
Learners and monitors receive progress as a number from 0 to 1, and never derive it from slot numbers.
"""

from collections.abc import Callable, Iterable

from atoll.common.limits import COUNT_MAX
from atoll.method.token_units import stride_of
from atoll.method.weighting import FRESH_ROUNDS
from atoll.policy.notice_rules import HARMFUL_OUTAGE_SHARE
from atoll.protocol.config import EPOCH_DECIMALS, EPOCHS_MAX, Length, RunConfig
from atoll.protocol.messages import Progress, Reading
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.learners.translations import changes_for
from atoll.syncer.machine.slots import rules
from atoll.syncer.machine.slots.speeds import FleetSpeed
from atoll.syncer.machine.weights.backlog import Backlog

BUDGETED_ROUNDS = 2
"""Rounds of a learner's unmerged work that count toward a token budget. Older work may never be uploaded."""
COSTLY_ROUNDS = 10
"""Length of the shortest outage that is reported. Steps without merges lower the loss far less than others do."""


class RunProgress:
    """Progress at the newest slot that reached its quorum. The slot at which it reaches 1 is the last."""

    def __init__(self, ctx: Context, roster: Roster, backlog: Backlog) -> None:
        self._backlog = backlog
        self._ctx = ctx
        self._roster = roster
        self.begun = ctx.plan.sites == 1
        """Whether training has begun. The first learners start together, so that none has an outdated model."""
        self.steps = 0
        """The run's clock. Like slot numbers, it does not go back in a rollback."""
        self.done = 0.0
        """Progress from 0 to 1. It decreases only when the run is extended."""
        self.epochs = 0.0
        """Passes of the whole fleet over the data. Counted in every run, because scripts may loop over epochs."""
        self._last_steps = 0
        """Steps that learners made between their last slot and their exit, and that the clock does not include yet."""
        self._slot_progress = 0.0
        """The share of a token budget that the newest slot has added."""
        self._looks_spent = False
        """Whether a reading since the newest slot has found a token budget spent."""
        self._backlog_steps = 0
        """Steps of the run during recent outages, or in the round before. Their merges take a few rounds."""
        self._backlog_until_steps = 0
        """Time on the run's clock from which that work is overdue like any other."""

    @property
    def length(self) -> Length:
        """The run's length, including any extension."""
        return self._config.in_whole_slots(self._ctx.plan.length)

    @property
    def _slots(self) -> int:
        return self._config.slots_in(self._ctx.plan.length)

    @property
    def _config(self) -> RunConfig:
        return self._ctx.live_config

    @property
    def _slots_left(self) -> int:
        """Slots of normal length until the end. If the run's length is in tokens or epochs, this is an upper limit."""
        return max(1, round((1 - self.done) * self._slots))

    @property
    def stretch(self) -> int:
        """Factor on the next slot's length.

        The last slot also covers any remainder of the run, because learners would miss a separate, very short slot.
        """
        usual = self._ctx.traffic.stretch
        left = self._slots_left
        return left if left < 2 * usual else usual

    def total_steps(self) -> float:
        """Return the run's length in steps, at the recent speeds of the learners that train; inf while unknown."""
        timed = [member for member in self._roster.ready() if member.pace.recent_step_ns]
        step_ns = min((member.pace.recent_step_ns * member.position.stride for member in timed), default=0.0)
        reading_speeds = [member.passes_per_ns for member in timed]
        # With private data, an epoch ends when the slowest learner has read its own. Shared data is read jointly.
        epochs_per_ns = min(reading_speeds, default=0.0) if self._ctx.fleet.private else sum(reading_speeds)
        step_epochs = step_ns * epochs_per_ns
        step_tokens = step_ns * sum(member.tokens_per_ns for member in timed)
        # At the speed of learners that join near the end, the estimate may fall below the steps already taken.
        return max(1.0, self.steps, self.length.in_steps(step_tokens, step_epochs))

    @property
    def all_epochs_read(self) -> bool:
        """Whether the run's length is in epochs, and the learners have read that many."""
        return 0 < self.length.epochs <= round(self.epochs, EPOCH_DECIMALS)

    def is_complete(self, step_ns: Callable[[], int]) -> bool:
        """Return whether the run's length is trained, so that its last slot need not wait for more steps."""
        if self._config.locked:
            return False
        if self.length.steps:  # A run may be reopened at its end.
            return self.done >= 1
        if self.length.epochs:
            return self.all_epochs_read
        # Counting the tokens of a large fleet after every report is slow, so that begins two slots before the end.
        is_near_end = self._looks_spent or self.done + 2 * self._slot_progress >= 1
        return is_near_end and self._spent_share(step_ns()) >= 1

    def count_steps(self, member: Member, new_steps: int) -> None:
        """Advance a learner's clock by the `new_steps` of its report.

        If the learner's batch is small, `stride` of its steps count as one step of the run. Otherwise its quick steps
        would shorten the run (R32). If the user has set the quorum, the stride is always 1.
        """
        position = member.position
        position.stride = 1 if self._config.quorum else stride_of(member.batch_tokens, self._ctx.batch_tokens)
        new_run_steps = self._to_run_steps(member, new_steps)
        member.pace.end_catching_up(self._ctx.now_ns, after_ns=self._config.heartbeat_interval_ns)
        # A slow learner's clock is pulled up to the run's, but not while its queued reports are still arriving.
        run_steps = 0 if member.pace.catching_up else self.steps
        position.clock = rules.clock_after(position.clock, new_run_steps, run_steps=run_steps)

    def _to_run_steps(self, member: Member, new_steps: int) -> int:
        """Convert the steps of a learner's newest report into steps of the run."""
        # `move_to_quorum` resets the clock of a learner that is not ready. Other learners have advanced the run
        # meanwhile, so the steps from that absence would count the same time twice.
        was_left_behind = member.position.clock == 0 and self.steps > 0
        if was_left_behind:
            return 0
        # Dividing the totals carries an incomplete stride over to the next report.
        total_now = member.pace.reported_steps
        total_before = total_now - new_steps
        return total_now // member.position.stride - total_before // member.position.stride

    def keep_last_steps(self, member: Member) -> None:
        """Remember the steps that the last active learner has made since its last slot, as it exits.

        No quorum is left to count these steps, so `_count_last_steps` adds them to the clock.
        """
        unreported_steps = (member.account.received.steps - member.pace.reported_steps) // member.position.stride
        self._last_steps += max(0, member.position.clock - self.steps) + unreported_steps

    def _count_last_steps(self) -> int:
        """Return how many slots' worth of steps a slot without a quorum adds to the clock, which is usually 0.

        When a job ends, up to two rounds of such slots merge its last work. They must not count as training, or each
        job of a chain would shorten the run. Only the steps from `keep_last_steps` count. They never complete the run,
        so that the next job ends it and saves the final model.
        """
        if self._config.locked:
            return 1
        slots = round(self._last_steps / self._config.slot_steps)
        slots = min(slots, self._slots_left - 1)
        self._last_steps -= slots * self._config.slot_steps
        return slots

    def votes(self, members: Iterable[Member]) -> list[int]:
        """Return the clocks of those members that have trained enough for the open slot, in ascending order (R3)."""
        due = self.steps + self.stretch * self._config.slot_steps
        return sorted(
            member.position.clock for member in members if member.position.clock >= due and not member.pace.catching_up
        )

    def count_passes(self, member: Member, passes: float) -> None:
        """Count a learner's passes over the data. With shared data they add up; otherwise the slowest one counts."""
        new_passes = member.position.record_passes(passes, member.pace.reported_steps)
        epochs = self.epochs
        if member.position.has_dropped_passes:
            member.position.has_dropped_passes = member.pace.catching_up
        elif not self._roster.is_excluded(member):
            epochs += new_passes
        if self._ctx.fleet.private:
            member.position.epochs = max(member.position.epochs, self.epochs) + new_passes
            epochs = min((member.position.epochs for member in self._roster.ready()), default=0.0)
        self.epochs = max(self.epochs, min(epochs, EPOCHS_MAX))

    def move_to_quorum(self, number: int, needed: int, step_ns: int) -> int:
        """Move the clock and the progress up to a slot's quorum. Return the slot's length in unstretched slots.

        Args:
            number: The slot.
            needed: The size of the quorum, or 0 for a slot that closes without one.
            step_ns: The duration of one step of the run, times the stretch.
        """
        config = self._config
        votes = self.votes(self._roster.ready())
        slots = self.stretch if needed else self._count_last_steps()
        adopts = False
        if 0 < needed <= len(votes) and not config.locked:
            # The votes are sorted, so this is the highest clock that `needed` learners have reached.
            slots = (votes[-needed] - self.steps) // config.slot_steps
            adopts = self._backlog.are_models_apart((slots - self.stretch) * config.slot_steps)
            if not adopts:
                slots = min(slots, self._slots_left)
        unmerged_slots = slots - self.stretch if needed else 0
        if unmerged_slots >= self.stretch * config.fragments or adopts:
            self._backlog.begin(number, unmerged_slots * config.slot_steps)
        self._track_backlog(slots)
        if adopts and not self.length.tokens:
            self._count_adopted_work(slots)
        else:
            self._count_toward_length(slots, step_ns)  # Like `is_complete`, it needs the old clocks.
        self.steps += slots * config.slot_steps
        for member in self._roster:
            if not member.ready:  # Others have covered this time, so the steps that it took offline must not count.
                member.position.clock = 0
            elif not member.pace.catching_up:  # A learner that outruns the quorum must not save up steps.
                member.position.clock = min(member.position.clock, self.steps)
        self._take_readings()
        # A backlog expires between slots, so that `is_complete` and the slot that it opens count the same tokens.
        if self.steps >= self._backlog_until_steps:
            self._backlog_steps = 0
        return slots

    def _count_adopted_work(self, slots: int) -> None:
        """Update a run by steps or epochs that drops all work of an outage, except that of one learner (R43).

        That learner has counted only its share of the fleet that it last knew. So the run continues at its position,
        even if the others have died meanwhile.
        """
        estimate = max(self._roster.ready(), key=lambda member: member.unmerged_tokens).position.estimate
        if self.length.steps:
            kept_slots = round((estimate - self.done) * self._slots)
            self._count_slots(max(1, min(kept_slots, slots, self._slots_left)))
        else:
            self.epochs = min(self.epochs, max(self.done, estimate) * self.length.epochs)
            self.done = self._epochs_share()
            for member in self._roster:
                member.position.has_dropped_passes = not (member.ready and _is_up_to_date(member))

    def _count_slots(self, slots: int) -> None:
        self.done = (self._slots - self._slots_left + slots) / self._slots

    def _count_toward_length(self, slots: int, step_ns: int) -> None:
        """Update the progress for a slot that covers this many."""
        if self.length.steps:
            self._count_slots(slots)
        elif self.length.epochs:
            self.done = self._epochs_share()
        else:
            done = max(self.done, min(self._spent_share(step_ns), 1.0))
            self._slot_progress = done - self.done
            self._looks_spent = False
            self.done = done

    def _epochs_share(self) -> float:
        return 1.0 if self.all_epochs_read else self.epochs / self.length.epochs

    def _track_backlog(self, slots: int) -> None:
        """Record an outage if the clock is about to advance by more than a round."""
        new_steps = slots * self._config.slot_steps
        round_steps = self._ctx.traffic.stretch * self._config.interval
        if new_steps > round_steps:
            self._backlog_steps += new_steps + round_steps
            self._backlog_until_steps = self.steps + new_steps + FRESH_ROUNDS * round_steps

    def report_outage(self, steps: int, done_before: float) -> None:
        """Log how far to extend the run to make up for steps without merges.

        The run does not extend itself, because its GPUs may be booked for a fixed time.
        """
        length = self.length
        speed = self._speed()
        shares = [speed.fleet_per_step(member) * member.position.stride for member in self._roster.ready()]
        lost_share = steps * min(shares)  # The fastest learners set the run's clock.
        if self._backlog.doomed_tokens():  # Only one learner's steps count toward the length.
            lost_share = min(lost_share, self.done - done_before)
        remedy = "extend the run"
        if lost_share:
            extended_length = sum(length) * (1 + lost_share)  # Only one field of a length is not 0.
            rounded_length = round(extended_length, 2) if length.epochs else round(extended_length)
            remedy += f" with `atoll set RUN {length.unit}={rounded_length}`"
        event = f"the learners made {steps:,} steps without merges"
        if 0 < lost_share < HARMFUL_OUTAGE_SHARE:
            self._ctx.notice(f"{event}, which is {lost_share:.2%} of the run", short_outage_steps=steps)
            return
        self._ctx.report_harm(
            f"{event}. These count toward the run's length, but improve the model much less than merged steps; to make "
            f"up for them, {remedy}"
        )

    def _spent_share(self, step_ns: int) -> float:
        trained = self._roster.settled_tokens() + self._unmerged_tokens(step_ns)
        return round(trained / self.length.tokens, 12)  # Unrounded, a spent budget may fall just short of 1.

    def _unmerged_tokens(self, step_ns: int) -> float:
        """Return the tokens that online learners have trained, and that have yet to be merged."""
        timed = [member for member in self._roster.ready() if member.tokens_per_ns]
        lags_ns = [member.unmerged_ns for member in timed]
        # Work that has waited for many rounds may never be merged, so it must not use up the budget.
        usual_max_ns = BUDGETED_ROUNDS * self._config.interval * step_ns
        # The smallest lag always counts in full. Otherwise a run whose uploads are all late would never end.
        lag_max_ns = max(usual_max_ns, min(lags_ns, default=0.0))
        doomed_tokens = self._backlog.doomed_tokens()
        total_tokens = 0.0
        for member in self._roster.ready():
            # Nobody could upload during an outage, so that work is not overdue. It is measured in steps, because the
            # step times of a restarted syncer are unreliable.
            backlog_steps = self._backlog_steps + max(0, member.position.clock - self.steps)
            backlog_tokens = backlog_steps * member.position.stride * member.batch_tokens
            tokens_max = member.tokens_per_ns * lag_max_ns + backlog_tokens
            total_tokens += min(member.unmerged_tokens - doomed_tokens.get(member.session, 0.0), tokens_max)
        return total_tokens

    # ------------------------------------------------------------ readings

    def _speed(self) -> FleetSpeed:
        return FleetSpeed(self._roster.ready(), self.length, has_private_data=self._ctx.fleet.private)

    def _has_heard_all(self) -> bool:
        """Return whether the ready learners' reports are up to date. Otherwise a reading would be too low."""
        return all(map(_is_up_to_date, self._roster.ready()))

    def _take_readings(self) -> None:
        if self._has_heard_all():
            speed = self._speed()
            for member in self._roster:
                member.position.reading = _reading_for(member, self.done, speed)

    def drop_readings(self) -> None:
        """Forget the readings, because the length has changed. Learners convert their own."""
        for member in self._roster:
            member.position.reading = None

    def release(self, member: Member, step_ns: int) -> bool:
        """Return whether a learner that has stopped at its estimated end must go on. If so, it has a new reading."""
        if not self._has_heard_all():
            return False
        if self.length.steps:
            # The rest counts in whole slots, even if the run has begun in the middle of one.
            end_clock = self.steps + self._slots_left * self._config.slot_steps
            done = 1 - (end_clock - max(member.position.clock, self.steps)) / self.length.steps
        elif self.length.epochs:
            done = self._epochs_share()
        else:
            done = max(self.done, self._spent_share(step_ns))
            self._looks_spent = done >= 1
        if done >= 1:
            return False
        member.position.reading = _reading_for(member, done, self._speed())
        member.position.has_stopped = False
        return True

    def message(self, member: Member, done: float) -> Progress:
        """Return the message that gives a learner the run's progress, and the changes to its batch and optimizer."""
        position = member.position
        is_slowest = position.passes > 0 and position.epochs <= self.epochs
        changes = changes_for(self._ctx, member)
        batch = member.setup.elastic_batch
        reading = position.reading
        if reading is None and not member.pace.reported_steps:
            reading = _reading_for(member, self.done, self._speed())._replace(steps=0)
        return Progress(
            done,
            reading,
            self.length,
            self.epochs,
            position.passes,
            is_slowest,
            changes.short_run_factor,
            self.begun,
            batch_ratio=changes.translation.batch_ratio,
            lr_scale=changes.translation.lr_scale,
            rollbacks=self._ctx.rollbacks,
            checkpoint_step=self._roster.checkpoint_steps.highest,
            accumulation=0 if batch is None else batch.accumulation,
            batch_divisor=changes.batch_divisor,
            must_restart=member.setup.must_restart,
        )


def _is_up_to_date(member: Member) -> bool:
    """Return whether this syncer has had a report from a learner, and no more are queued."""
    return member.pace.reported_at_ns is not None and not member.pace.catching_up


def _reading_for(member: Member, done: float, speed: FleetSpeed) -> Reading:
    # A learner that is not ready may have trained without counting, so it counts on from the reading's arrival.
    steps = member.account.received.steps if member.ready else COUNT_MAX
    return Reading(done, steps, speed.own_per_step(member), speed.fleet_per_step(member))
