"""The parts of a `Member`. Each tracks one aspect of a learner's session."""

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from statistics import fmean
from typing import NamedTuple

from atoll.common.state_machine import Average
from atoll.method.batch_share import SiteBatch
from atoll.method.weighting import Work
from atoll.plan.site_changes import SiteChanges
from atoll.protocol.config import STEPS_MAX, RunConfig
from atoll.protocol.initial_weights import UNKNOWN_WEIGHTS, InitialWeights
from atoll.protocol.messages import Draw, Outcome, Reading
from atoll.protocol.reasons import NO_REASON, Reason
from atoll.protocol.recipe import FIXED_RECIPE, Recipe

MEAN_REPORTS = 100
"""Number of reports over which step times are averaged to compare learners."""
RECENT_REPORTS = 16
SHRINK_SHARE_MIN = 1 / 16
"""Share of a heartbeat by which the delay of queued reports must fall. It is far above the drift of a clock."""


@dataclass(slots=True)
class StepTimer:
    """Measures a learner's step time from the times at which its reports arrive."""

    step_ns: Average
    """Short-term step time, from which deadlines are computed."""
    mean_step_ns: Average = field(default_factory=lambda: Average(1.0))
    """Long-term step time, which jitter hardly changes."""
    recent_steps_ns: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_REPORTS))
    reported_steps: int = 0
    reported_at_ns: int | None = None
    """Time of the last report, from which the next steps are timed; None before the first one."""
    catching_up: bool = False
    """Whether a burst of queued reports is arriving, as after an outage. Such reports must not open a slot each."""
    returned_ns: int = 0
    """Time at which the newest burst of queued reports began, or was last seen to go on."""
    burst_delay_ns: int = 0
    """Delay of the report that last began or extended the burst. Delays include the offset between the two clocks."""
    usual_delay_ns: int = 0
    """Delay of the newest report outside a burst."""
    echo_ns: int = 0
    """Time at which the newest report was sent, on the learner's clock. `Pace` messages echo it back."""
    echo_at_ns: int = 0
    """Time at which that report was read, on the syncer's clock."""

    @property
    def recent_step_ns(self) -> float:
        """Mean of the recent step times, except the longest, which may include a pause; 0 while unknown."""
        steps_ns = sorted(self.recent_steps_ns)
        if not steps_ns:
            return 0.0
        if len(steps_ns) > 1:
            steps_ns.pop()
        return max(1.0, fmean(steps_ns))

    def begin_catching_up(self, now_ns: int) -> None:
        """Expect a burst of queued reports, whose arrival times say nothing about the step time."""
        self.catching_up = True
        self.returned_ns = now_ns

    def end_catching_up(self, now_ns: int, after_ns: int) -> None:
        """Trust the arrival times again if the burst was last seen at least `after_ns` ago."""
        if now_ns >= self.returned_ns + after_ns:
            self.catching_up = False

    def record_send_time(self, sent_ns: int, now_ns: int, delay_max_ns: int) -> None:
        """Record when a report was sent, and whether more are queued behind it."""
        delay_ns = now_ns - sent_ns
        if self.echo_ns and sent_ns and self._shows_queue(delay_ns, delay_max_ns):
            self.begin_catching_up(now_ns)
            self.burst_delay_ns = delay_ns
        elif not self.catching_up:
            self.usual_delay_ns = delay_ns
        self.echo_ns = sent_ns
        self.echo_at_ns = now_ns

    def _shows_queue(self, delay_ns: int, delay_max_ns: int) -> bool:
        """Return whether a report took much longer than the previous one, or its queue is still being read."""
        previous_delay_ns = self.echo_at_ns - self.echo_ns
        if delay_ns > previous_delay_ns + delay_max_ns:
            return True
        is_late = delay_ns > self.usual_delay_ns + delay_max_ns
        # A delay that has grown for good, as when the learner's clock stood still, must not silence the learner.
        is_shrinking = delay_ns < self.burst_delay_ns - SHRINK_SHARE_MIN * delay_max_ns
        return self.catching_up and is_late and is_shrinking

    def record_steps(self, steps: int, now_ns: int) -> int:
        """Record the cumulative steps of a report, and return how many of them are new."""
        new_steps = steps - self.reported_steps
        if new_steps > 0 and self.reported_at_ns is not None and not self.catching_up:
            self._add_step_time((now_ns - self.reported_at_ns) / new_steps)
        self.reported_steps = steps
        self.reported_at_ns = now_ns
        return new_steps

    def scale(self, factor: float) -> None:
        """Expect steps that take this many times as long."""
        for average in (self.step_ns, self.mean_step_ns):
            if average.value is not None:
                average.value *= factor
        self.recent_steps_ns = deque((step_ns * factor for step_ns in self.recent_steps_ns), maxlen=RECENT_REPORTS)

    def restart_step(self, now_ns: int) -> None:
        """Time the current step from now, because the learner has been waiting for the run to start."""
        if self.reported_at_ns:
            self.reported_at_ns = now_ns

    def _add_step_time(self, step_ns: float) -> None:
        self.step_ns.add_steady(step_ns)
        count = self.mean_step_ns.count
        # A rate of 1/n gives the plain mean of n reports. The rate is 1 for the second report too, so that it replaces
        # the first report, which includes compilation and warm-up.
        self.mean_step_ns.rate = 1 / min(max(1, count), MEAN_REPORTS)
        self.mean_step_ns.add_steady(step_ns)
        if count:
            self.recent_steps_ns.append(step_ns)


@dataclass(slots=True)
class Liveness:
    """The times at which a learner last showed that it is alive, and that it trains."""

    granted_ns: int
    """Time at which this syncer granted or restored the session."""
    last_sign_ns: int
    last_advance_ns: int
    """Time at which it last took a step, or was waiting for the syncer."""
    steps_seen: int = 0
    """Highest step count in any of its messages."""
    waiting: bool = False
    """Whether it is waiting for the syncer, and so cannot take steps."""

    @classmethod
    def since(cls, now_ns: int, steps: int = 0) -> Liveness:
        """Return the liveness of a session whose timeouts start now."""
        return cls(granted_ns=now_ns, last_sign_ns=now_ns, last_advance_ns=now_ns, steps_seen=steps)

    def record_steps(self, steps: int, now_ns: int, *, waiting: bool) -> bool:
        """Record a step count. Return whether the learner has made progress, or has a good reason not to."""
        self.waiting = waiting
        if steps > self.steps_seen or waiting:
            self.steps_seen = max(self.steps_seen, steps)
            self.last_advance_ns = now_ns
            return True
        return False

    def extend_timeouts(self, gap_ns: int) -> None:
        """Discount a time in which the syncer could not read messages."""
        self.last_sign_ns += gap_ns
        self.last_advance_ns += gap_ns


@dataclass(slots=True)
class RunPosition:
    """A learner's progress in steps and epochs of the run. `RunProgress` updates it."""

    clock: int = 0
    """Position on the run's clock, in steps of the run; 0 after a slot for which the learner was not ready."""
    stride: int = 1
    """Number of the learner's steps that count as one step of the run; above 1 for a much smaller batch."""
    passes: float = 0.0
    """The learner's passes over the data, according to its reports."""
    epochs: float = 0.0
    """The run's epochs when it joined or returned, plus its passes since then. Used only with private data."""
    first_steps_per_epoch: float = 0.0
    """Its steps per pass, in its first report that has passes; 0 until then."""
    checkpoint_step: int = 0
    """The number for checkpoints in its newest report."""
    reading: Reading | None = None
    """The newest reading of the run's progress for this learner."""
    estimate: float = 0.0
    """The run's progress according to its newest report."""
    has_dropped_passes: bool = False
    """Whether its queued reports are about an outage whose work the run has dropped."""
    has_stopped: bool = False
    """Whether its newest report says that it waits, and the syncer has not told it to go on."""

    def record_passes(self, passes: float, steps: int) -> float:
        """Record the cumulative passes and steps of a report, and return the increase in passes."""
        if passes and not self.first_steps_per_epoch:
            self.first_steps_per_epoch = min(steps / passes, STEPS_MAX)
        new_passes = max(0.0, passes - self.passes)
        self.passes = max(passes, self.passes)
        return new_passes


@dataclass(slots=True)
class MemberData:
    """The properties of a learner's data by which it is compared with the others."""

    identity: Hashable = None
    """A value that is equal for learners that read the same shared data; None while unknown."""
    reads_files: bool = False
    may_be_skewed: bool = False
    """Whether the learner's batches may not be a fair sample of the data, as with unshuffled rows."""
    draw: Draw | None = None
    """The order in its newest report, if other learners may read the same samples in another one."""


@dataclass(slots=True)
class ModelSetup:
    """A learner's description of its model and optimizer, which is compared with those of the others."""

    weights: InitialWeights = UNKNOWN_WEIGHTS
    """Origin of the weights with which it joined."""
    model_settings: str | None = None
    """Model settings from its Hello; None until it has connected to this syncer."""
    recipe: Recipe = FIXED_RECIPE
    """The recipe from its Hello."""
    lr: float = 0.0
    """Its newest learning rate above 0."""
    elastic_batch: SiteBatch | None = None
    """The batch that the syncer has given it; None unless it is elastic."""
    must_restart: bool = False
    """Whether it needs a restart to take its share."""


class LastWork(NamedTuple):
    """A learner's newest merged contribution to one fragment."""

    slot: int
    work: Work | None
    """Steps and tokens of the contribution; None after an outage, when they are not typical."""


@dataclass(slots=True)
class WorkHistory:
    """A learner's past contributions. The dictionaries are keyed by fragment."""

    first_slot: int
    """Newest slot with a quorum when the learner joined, or when the syncer restarted."""
    last_work: dict[int, LastWork] = field(default_factory=dict)
    newest_seq: dict[int, int] = field(default_factory=dict)
    """Sequence number of its newest announcement."""
    last_outcome: dict[int, Outcome] = field(default_factory=dict)
    """Outcome of its newest contribution that was not merged."""

    def previous_work(self, fragment: int) -> Work | None:
        """Return the steps and tokens of the newest merged contribution to a fragment; None if unknown or untypical."""
        last = self.last_work.get(fragment)
        return None if last is None else last.work

    def rounds_since_merge(self, slot: int, config: RunConfig) -> float:
        """Return the rounds since the learner's last merge into this slot's fragment, or its join; at least 1."""
        last = self.last_work.get(config.fragment_of(slot))
        since_slot = self.first_slot if last is None else last.slot
        return max(1.0, (slot - since_slot) / config.fragments)


@dataclass(slots=True)
class WarningCounts:
    """Flags and counts that keep the notices about a learner from repeating."""

    batches_warned: bool = False
    units_warned: bool = False
    announced_changes: SiteChanges | None = None
    notes: int = 0
    """Number of its notes that were handled."""
    refusals: int = 0
    large_norms: int = 0
    """Number of merged contributions whose norms were far above the usual."""
    _first_miss_ns: int | None = None
    _missed_fragments: set[int] = field(default_factory=set)

    def record_miss(self, fragment: int, now_ns: int, config: RunConfig) -> bool:
        """Count a missed contribution. Return whether the learner has now missed every fragment since a merge."""
        if not self._first_miss_ns:
            self._first_miss_ns = now_ns
        # Misses within a liveness timeout do not count, because a brief stall can outlast a round of quick steps.
        if now_ns < self._first_miss_ns + config.liveness_timeout_ns or fragment in self._missed_fragments:
            return False
        self._missed_fragments.add(fragment)
        return config.fragments > 1 and len(self._missed_fragments) == config.fragments

    def record_merge(self) -> None:
        """Start counting misses again."""
        self._first_miss_ns = None
        self._missed_fragments.clear()


@dataclass(slots=True)
class SessionEnd:
    """The reason and the time of a session's end."""

    reason: Reason = NO_REASON
    at_ns: int = 0
    ledger_closed: bool = False
    """Whether its final token counts are on the tape."""
