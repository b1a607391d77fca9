"""One session of a learner, according to the tape: its totals, its speed, and the outcomes of its contributions."""

from dataclasses import dataclass, field

from atoll.monitor.view.states import ObservedState
from atoll.protocol.messages import Delay
from atoll.protocol.reasons import GOOD_ENDS, OutcomeKind, Reason, ReasonCode
from atoll.storage.tape.records import OutcomeLine, SessionEndLine

NEWEST_REPORT_WEIGHT = 0.3
"""Weight of the newest report in the moving averages of the speed."""
PAUSE_STEPS_MAX = 4
"""A step counts as training time for at most this many times the mean step time, or for the liveness timeout if that
is longer. The rest is a pause."""
RECENT_REPORTS = 3
SOURCES_MAX = 1024


@dataclass(slots=True)
class SessionSpeed:
    """How fast a session trains."""

    step_ns: float = 0.0
    """Moving average of the step time; 0 before the second report."""
    tokens_per_s: float = 0.0
    """Moving average of the throughput."""
    first_steps_ns: int = 0
    """Time of the first report with steps. Until then, the script may have validated or compiled."""
    _recent_steps_ns: list[float] = field(default_factory=list)
    _last_step_ns: int | None = None
    _training_ns: int = 0
    _training_steps: int = 0

    @property
    def unpaused_step_ns(self) -> float:
        """The shortest step time in the newest reports, because the others may include a validation."""
        return min(self._recent_steps_ns, default=self.step_ns)

    def add_report(self, now_ns: int, new_steps: int, new_tokens: int, liveness_timeout_ns: int) -> int | None:
        """Update the speed. Return for how long the session has trained up to this report; None without a step."""
        if self._last_step_ns is None:
            self._last_step_ns = now_ns
            return None
        if new_steps <= 0:
            return None
        span_ns = now_ns - self._last_step_ns
        self._last_step_ns = now_ns
        if not self._training_steps:
            self.first_steps_ns = now_ns
        if span_ns > 0:
            self._update_averages(span_ns, new_steps, new_tokens)
        if self._training_steps:
            plausible_ns = PAUSE_STEPS_MAX * new_steps * self._training_ns // self._training_steps
            span_ns = min(span_ns, max(liveness_timeout_ns, plausible_ns))
        self._training_ns += span_ns
        self._training_steps += new_steps
        return span_ns

    def _update_averages(self, span_ns: int, steps: int, tokens: int) -> None:
        # The second report replaces the first, which may include a validation or a compilation.
        weight = NEWEST_REPORT_WEIGHT if len(self._recent_steps_ns) > 1 else 1.0
        self._recent_steps_ns.append(span_ns / steps)
        del self._recent_steps_ns[:-RECENT_REPORTS]
        self.step_ns += weight * (span_ns / steps - self.step_ns)
        self.tokens_per_s += weight * (tokens / span_ns * 1e9 - self.tokens_per_s)


@dataclass(slots=True)
class SessionOutcomes:
    """The outcomes of a session's contributions."""

    merged_tokens: list[int]
    """Merged tokens of each fragment."""
    last_merged_slot: int = 0
    """Newest slot that merged a contribution. Slots count from 1."""
    last_outcome: str | None = None
    """Outcome of the newest contribution: "merged", or the reason why it was not."""
    empty_in_a_row: int = 0
    """Number of the newest merged contributions that changed no parameter."""
    last_refused_slot: int = 0
    was_last_refused: bool = False
    refused_count: int = 0
    refused_tokens: int = 0
    """Refused tokens, summed over fragments."""
    last_refusal: Reason | None = None
    missed_fragments: set[int] = field(default_factory=set)
    """Fragments missed since the last merge."""
    missed_rounds: int = 0
    """Number of times that all fragments were missed in a row."""
    last_miss: Reason | None = None

    def add_merged(self, slot: int, fragment: int, tokens: int) -> None:
        self.merged_tokens[fragment] += tokens
        self.last_merged_slot = max(self.last_merged_slot, slot)
        self.last_outcome = "merged"
        self.was_last_refused = False
        self.missed_fragments.clear()

    def add_unmerged(self, line: OutcomeLine) -> None:
        self.last_outcome = f"{line.outcome}: {line.reason}"
        self.was_last_refused = line.outcome == OutcomeKind.REFUSED
        if self.was_last_refused:
            self.refused_count += 1
            self.last_refused_slot = line.slot
            self.refused_tokens += line.c_tokens
            self.last_refusal = line.reason
        elif line.reason.code not in (ReasonCode.RUN_ENDING, ReasonCode.LOCKED_OUT):
            self._add_miss(line.id.fragment, line.reason)

    def _add_miss(self, fragment: int, reason: Reason) -> None:
        self.last_miss = reason
        if fragment in self.missed_fragments:
            return
        self.missed_fragments.add(fragment)
        fragments = len(self.merged_tokens)
        if fragments > 1 and len(self.missed_fragments) == fragments:
            self.missed_rounds += 1


@dataclass(slots=True)
class SessionView:
    """One session of a learner. Steps, tokens and losses are its totals at the newest report."""

    outcomes: SessionOutcomes
    speed: SessionSpeed = field(default_factory=SessionSpeed)
    state: ObservedState = ObservedState.JOINING
    ready_since_slot: int = 0
    """Newest closed slot when the session became ready."""
    first_steps_slot: int = 0
    """Newest closed slot when the session reported its first steps."""
    steps: int = 0
    tokens: int = 0
    loss_sum: float = 0.0
    delay: Delay | None = None
    """The newest delay that it has reported."""
    end: SessionEndLine | None = None
    is_end_confirmed: bool = False
    """Whether its end was intended, although the reason alone does not show that."""
    sources: set[int] = field(default_factory=set)
    """The sources of shared data from which it has had a lease."""

    def add_source(self, source: int) -> None:
        if len(self.sources) < SOURCES_MAX:
            self.sources.add(source)

    @property
    def is_ready(self) -> bool:
        return self.state is ObservedState.READY

    @property
    def has_ended_well(self) -> bool:
        return self.end is not None and self.end.reason.code in GOOD_ENDS

    @property
    def tokens_per_step(self) -> float:
        return self.tokens / self.steps
