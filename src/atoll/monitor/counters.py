"""Totals per learner."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from heapq import heappush, heappushpop

from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import SessionEndLine

TRAIN_LOSS_SHARE = 0.1
POINTS_MAX = 800
"""Limit for one learner's loss curve."""
GAPS_MAX = 10_000
PACE_SHARE = 0.3
"""Weight of the newest report in the average speed."""


@dataclass(slots=True)
class Participation:
    """Mean of contributors / ready over slots."""

    total: float = 0.0
    slots: int = 0

    def add(self, value: float) -> None:
        self.total += value
        self.slots += 1

    @property
    def mean(self) -> float | None:
        return self.total / self.slots if self.slots else None


@dataclass(slots=True)
class SessionView:
    """One session of a learner, according to the tape."""

    fragments: int
    state: str = "joining"
    steps: int = 0
    tokens: int = 0
    loss_sum: float = 0.0
    merged: list[int] = field(default_factory=list)
    """Merged tokens (c_tokens) per fragment."""
    end: SessionEndLine | None = None
    stepped_ns: int | None = None
    clock: int = 0
    """Steps that count toward the current slot, as assigned by the syncer."""
    step_ns: float = 0.0
    """Moving average of the step time; 0 while unknown."""
    tokens_per_s: float = 0.0
    """Moving average of the speed."""
    last_merged: int = 0
    """Newest slot that merged a contribution of this session; 0: none."""
    ready_since: int = 0
    """Newest closed slot when it became ready."""
    last_outcome: str = ""
    """Outcome of its newest contribution: merged, or the reason why not."""
    was_last_refused: bool = False
    refused: int = 0
    refused_tokens: int = 0
    """Refused tokens, summed over fragments."""
    last_refusal: Reason | None = None
    missed_fragments: set[int] = field(default_factory=set)
    """Fragments missed since the last merge."""
    missed_rounds: int = 0
    """Number of times that all fragments were missed in a row."""
    last_miss: Reason | None = None
    stepping_ns: int = 0
    stepping_steps: int = 0

    def __post_init__(self) -> None:
        self.merged = [0] * self.fragments

    def outcome(self, outcome: str, fragment: int, c_tokens: int, reason: Reason) -> None:
        """Count a contribution that was not merged."""
        self.last_outcome = f"{outcome}: {reason}"
        self.was_last_refused = outcome == "refused"
        if self.was_last_refused:
            self.refused += 1
            self.refused_tokens += c_tokens
            self.last_refusal = reason
        elif reason.code not in (ReasonCode.RUN_ENDING, ReasonCode.LOCKED_OUT):
            before = len(self.missed_fragments)
            self.missed_fragments.add(fragment)
            self.missed_rounds += before < len(self.missed_fragments) == self.fragments > 1
            self.last_miss = reason

    def count_merged(self, slot: int, fragment: int, c_tokens: int) -> None:
        """Count a merged contribution."""
        self.merged[fragment] += c_tokens
        self.last_merged = max(self.last_merged, slot)
        self.last_outcome = "merged"
        self.was_last_refused = False
        self.missed_fragments.clear()

    def pace(self, span_ns: int, steps: int, tokens: int) -> None:
        """Update the speed after a report with new steps and tokens, `span_ns` after the previous one."""
        if span_ns <= 0:
            return
        weight = PACE_SHARE if self.step_ns else 1.0
        self.step_ns += weight * (span_ns / steps - self.step_ns)
        self.tokens_per_s += weight * (tokens / span_ns * 1e9 - self.tokens_per_s)


@dataclass(slots=True)
class Settled:
    """A settled regular slot, with the number of merged and ready learners."""

    slot: int
    fragment: int
    ready: int
    merged: int
    share: float | None
    """min(1, merged / ready); None if no learner was ready."""
    grace_ns: int
    sync_ns: int
    """Time from closing to settling."""


@dataclass(slots=True)
class IntervalUnion:
    """Total length of overlapping time intervals. Their ends must not decrease."""

    spans: list[tuple[int, int]] = field(default_factory=list)
    forgotten: int = 0

    def forget(self, most: int) -> None:
        """Keep only the length of all but the newest `most` intervals."""
        self.forgotten += sum(stop - start for start, stop in self.spans[:-most])
        del self.spans[:-most]

    def add(self, start: int, stop: int) -> None:
        while self.spans and self.spans[-1][1] >= start:
            start = min(start, self.spans.pop()[0])
        self.spans.append((start, stop))

    @property
    def length(self) -> int:
        return self.forgotten + sum(stop - start for start, stop in self.spans)


@dataclass(slots=True)
class MergeTimes:
    """The number of merges, their first and last time, and a heap of the longest gaps between them."""

    count: int = 0
    first_ns: int = 0
    last_ns: int = 0
    gaps_ns: list[int] = field(default_factory=list)

    def add(self, now_ns: int) -> None:
        if self.count:
            (heappush if len(self.gaps_ns) < GAPS_MAX else heappushpop)(self.gaps_ns, now_ns - self.last_ns)
        self.count, self.first_ns, self.last_ns = self.count + 1, self.first_ns if self.count else now_ns, now_ns


@dataclass(slots=True)
class LossCurve:
    """Loss of one learner over all its sessions, in at most POINTS_MAX points; when full, every other point is dropped.

    Points are cumulative sums, so means between any two of them are exact.
    """

    _points: list[tuple[int, int, float]] = field(default_factory=list)
    _every: int = 1
    _skipped: int = 0
    tokens: int = 0
    loss_sum: float = 0.0

    def add(self, now_ns: int, tokens: int, loss_sum: float) -> None:
        """Add newly reported tokens and the sum of their losses."""
        if tokens <= 0:
            return
        self.tokens += tokens
        self.loss_sum += loss_sum
        self._skipped += 1
        if self._skipped < self._every:
            return
        self._skipped = 0
        self._points.append((now_ns, self.tokens, self.loss_sum))
        if len(self._points) > POINTS_MAX:
            self._points = self._points[1::2]
            self._every *= 2

    def means(self, points_max: int = 100) -> list[tuple[int, int, float]]:
        """Return up to `points_max` evenly spaced points: (ns, learner's tokens, mean loss since the previous
        point).
        """
        step = -(-len(self._points) // points_max) or 1
        found = []
        before = (0, 0, 0.0)
        for now_ns, tokens, loss_sum in self._points[step - 1 :: step]:
            found.append((now_ns, tokens, (loss_sum - before[2]) / (tokens - before[1])))
            before = now_ns, tokens, loss_sum
        return found


@dataclass(slots=True)
class RecentLoss:
    """Mean loss over the newest TRAIN_LOSS_SHARE of all tokens."""

    _window: deque[tuple[int, float]] = field(default_factory=deque)
    _window_tokens: int = 0
    _total: int = 0

    def add(self, tokens: int, loss_sum: float) -> None:
        if tokens <= 0:
            return
        self._window.append((tokens, loss_sum))
        self._window_tokens += tokens
        self._total += tokens
        while self._window_tokens - self._window[0][0] >= TRAIN_LOSS_SHARE * self._total:
            self._window_tokens -= self._window.popleft()[0]

    def forget(self, most: int) -> None:
        """Combine neighboring entries until at most `most` remain."""
        combined = deque[tuple[int, float]]()
        for tokens, loss_sum in self._window:  # equal sizes keep the start of the window sharp
            is_small = combined and combined[-1][0] < self._window_tokens / most
            before = combined.pop() if is_small else (0, 0.0)
            combined.append((before[0] + tokens, before[1] + loss_sum))
        self._window = combined

    @property
    def mean(self) -> float | None:
        """Mean loss. The oldest entry counts only with the part that is needed; None without tokens."""
        if not self._total:
            return None
        needed = TRAIN_LOSS_SHARE * self._total
        first_tokens, first_loss = self._window[0]
        part = (needed - (self._window_tokens - first_tokens)) / first_tokens
        rest = sum(loss for _, loss in self._window) - first_loss
        return (rest + part * first_loss) / needed
