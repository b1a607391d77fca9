"""Log lines for the user: progress, lost connections, refused work, long transfers, and work that was not merged."""

import logging
import math
from collections.abc import Sequence
from typing import Any

from atoll.common.script_events import NOT_ON_THE_TAPE, RunPaused, report_event, report_line
from atoll.common.units import duration, format_quantity
from atoll.learner.machine.events import WaitCause
from atoll.learner.machine.ledger import LearnerLedger
from atoll.method.weighting import APART_STEPS
from atoll.policy.notice_rules import LOST_SHARE_MIN, is_power_of_two
from atoll.protocol.messages import (
    RUN_PAUSED,
    WAITING_REFUSALS,
    Advice,
    AdviceKind,
    Outcome,
    RefusalKind,
    SeedProgress,
    Welcome,
)
from atoll.protocol.problems import Problem, Problems
from atoll.protocol.reasons import OutcomeKind, Reason, ReasonCode
from atoll.protocol.site_link.agent_messages import MessageReceived, StreamLost
from atoll.protocol.site_link.agent_pipe import BulkTrouble

_log = logging.getLogger("atoll")


def log_pause(reason: str) -> None:
    """Report to the user and to the launcher that this learner waits for `atoll resume`, or as a spare."""
    report_event(RunPaused())
    _log.warning("%s; this learner waits without training", reason)


def log_wait_at_end(timeout_s: float, *, is_offline: bool) -> None:
    """Report that this learner has trained to the run's estimated end, and why the run does not end."""
    cause = "the syncer does not answer, and may have finished" if is_offline else "its last merges are late"
    _log.warning(
        "by this site's count the run is complete, but %s; this learner waits without training for up to %s "
        "(offline_timeout_s)",
        cause,
        duration(timeout_s),
        extra=NOT_ON_THE_TAPE,
    )


class ConnectionLog:
    """Logs what the agent reports, before the state machine handles it."""

    def __init__(self, address: str) -> None:
        self._address = address.replace(",", " or ")
        self._outage: StreamLost | None = None
        self._refusal_count = 0
        self._is_shard_offline = False
        self._is_long_outage_logged = False
        self._pause_reason: str | None = None
        self.store_fails = False
        self.joined = False
        """False until the learner has joined. Until then `join` reports problems itself."""

    @property
    def is_offline(self) -> bool:
        """Whether the connection to the syncer is lost."""
        return self._outage is not None

    @property
    def eviction(self) -> str | None:
        """Why the syncer has just ended this session, if it has."""
        if self._outage is None or self._outage.refusal != RefusalKind.EVICTED:
            return None
        return self._outage.reason

    def receive(self, item: Any, progress: float) -> None:
        """Handle one event of the agent. `progress` is the run's progress, from 0 to 1."""
        if isinstance(item, StreamLost):
            self._on_stream_lost(item, progress)
            return
        message = item.message if isinstance(item, MessageReceived) else None
        if isinstance(message, Welcome):
            self._on_welcome()
        elif isinstance(message, Advice):
            self._on_advice(message)
        elif isinstance(message, Outcome) and message.outcome == OutcomeKind.REFUSED:
            self._on_refusal(message.reason)

    def _on_welcome(self) -> None:
        if self._pause_reason is not None:
            _log.warning("the run continues")
        elif self._outage is not None and self.joined:
            what = "is reached again" if self._outage.of_agent else "is back"
            _log.warning("the syncer at %s %s", self._address, what)
        self._outage = None
        self.store_fails = False
        self._pause_reason = None

    def _on_advice(self, advice: Advice) -> None:
        if advice.kind is AdviceKind.PAUSED:
            self._on_pause(RUN_PAUSED.message)
            return
        if advice.kind is AdviceKind.RESTART:  # The learner's error has this text.
            return
        _log.warning("%s", advice.text)
        if advice.kind in (AdviceKind.STORE_FAILS, AdviceKind.STORE_WORKS):
            self.store_fails = advice.kind is AdviceKind.STORE_FAILS

    def _on_pause(self, reason: str) -> None:
        if reason != self._pause_reason:
            log_pause(reason)
        self._pause_reason = reason

    def log_long_outage(self, *, may_lose_work: bool) -> None:
        """Log once per outage that the run may no longer keep this learner's work."""
        if not may_lose_work:
            self._is_long_outage_logged = False
        elif (self.is_offline or self.store_fails) and not self._is_long_outage_logged:
            self._is_long_outage_logged = True
            _log.warning(
                "nothing was merged for %s steps, so the run may drop this site's work since then; training "
                "continues, but bring the syncer back, or stop all sites but one",
                f"{APART_STEPS:,}",
                extra=NOT_ON_THE_TAPE,
            )

    def log_shard_trouble(self, trouble: BulkTrouble | None) -> None:
        """Log once that transfers fail although the syncer answers. Pass None while they work."""
        if trouble is not None and not self._is_shard_offline and not self.is_offline:
            effect = "no work of this learner is merged" if self.joined else "this learner cannot join"
            _log.warning("%s while %s is unreachable. %s", effect, trouble.target, trouble.reason)
        self._is_shard_offline = trouble is not None

    def _on_stream_lost(self, outage: StreamLost, progress: float) -> None:
        """Log a lost connection once, and again if a syncer answers but refuses. `AgentClient` logs a lost agent."""
        earlier = self._outage
        self._outage = outage
        if outage.refusal in WAITING_REFUSALS:
            self._on_pause(outage.reason)
            return
        is_logged = earlier is not None and (earlier.refusal, earlier.of_agent) == (outage.refusal, outage.of_agent)
        if not self.joined or is_logged or outage.of_agent:
            return
        was_spare = earlier is not None and earlier.refusal is RefusalKind.SPARE
        if was_spare and outage.refusal is None:
            _log.warning("the syncer at %s does not answer this spare, so the run may be over", self._address)
        if self._pause_reason is not None:
            if outage.refusal is not None:
                _log.warning("the run was paused, and now %s refuses this learner (%s)", self._address, outage.reason)
            return
        what = "refuses this learner" if outage.refusal else "does not answer"
        _log.warning(
            "the syncer at %s %s (%s); training continues offline from %.0f%% of the run while the agent reconnects",
            self._address,
            what,
            outage.reason or "connection closed",
            100 * progress,
        )

    def _on_refusal(self, reason: Reason) -> None:
        """Log the first refusal, and again whenever their number has doubled."""
        self._refusal_count += 1
        if is_power_of_two(self._refusal_count):
            often = "" if self._refusal_count == 1 else f" ({self._refusal_count} times so far)"
            _log.warning("the syncer refused work of this learner%s: %s", often, reason.with_remedy())


REMINDER_EVERY_S = 600.0


class ProblemLog:
    """Logs each lasting problem of the run when it begins, and again from time to time."""

    def __init__(self) -> None:
        self._logged_s: dict[Problem, float] = {}

    @property
    def is_blocked(self) -> bool:
        """Whether a problem explains why the run makes no progress."""
        return any(problem.is_blocking for problem in self._logged_s)

    def receive(self, message: object) -> None:
        """Update the list of problems from a message of the syncer."""
        if isinstance(message, Welcome):
            self._logged_s = {}
        elif isinstance(message, Problems):
            current = [problem for problem in message.problems if not problem.is_past]
            self._logged_s = {problem: self._logged_s.get(problem, -math.inf) for problem in current}

    def log_due(self, now_s: float) -> None:
        """Log the problems that are new, or due for a reminder. now_s: from time.monotonic()."""
        for problem, logged_s in self._logged_s.items():
            if now_s >= logged_s + REMINDER_EVERY_S:
                _log.warning("%s", problem)
                self._logged_s[problem] = now_s


PROGRESS_EVERY_S = 60.0


class ProgressLog:
    """Sends the run's progress to the launcher, because remote sites have no live view."""

    def __init__(self) -> None:
        self._percent: int | None = None
        self._reported_s = -math.inf
        self._steps = 0
        self._tokens = 0
        self._loss_sum = 0.0

    def update(self, progress: float, tokens: int, loss: float | None, now_s: float, *, is_offline: bool) -> None:
        """Count a step, and report a changed percentage at most once a minute. now_s: from time.monotonic()."""
        self._steps += 1
        self._tokens += tokens
        self._loss_sum += tokens * (loss or 0.0)
        percent = int(100 * progress)
        span_s = now_s - self._reported_s
        if percent == self._percent or progress >= 1 or span_s < PROGRESS_EVERY_S:
            return
        if is_offline:
            parts = [f"training offline, so nothing is merged; this site's own schedule is {percent}% complete"]
        else:
            parts = [f"the run is {percent}% complete"]
        if self._loss_sum:
            steps = "step" if self._steps == 1 else f"{self._steps} steps"
            parts.append(f"loss {self._loss_sum / self._tokens:.3f} in this site's last {steps}")
        if span_s < math.inf:
            parts.append(f"{self._tokens / span_s:,.0f} tokens/s here")
        report_line(" | ".join(parts))
        self._percent = percent
        self._reported_s = now_s
        self._steps = 0
        self._tokens = 0
        self._loss_sum = 0.0


TRANSFER_EVERY_S = 10.0
LOGGED_WAITS = {
    WaitCause.PARAMETERS: "loading the model",
    WaitCause.FINISH: "uploading the last work and loading the final model",
}


class TransferLog:
    """Logs the progress of transfers during one wait of the training thread.

    `moved_bytes` is the agent's counter of all bytes that it has transferred. Times are from time.monotonic().
    """

    def __init__(self, fragments: int, moved_bytes: int, now_s: float) -> None:
        self._fragments = fragments
        self._first_bytes = moved_bytes
        self._moved_bytes = moved_bytes
        self._begun_s = now_s
        self._moved_s = now_s
        self._logged_s = now_s
        self._seed: SeedProgress | None = None

    @property
    def busy_s(self) -> float:
        """Time from the start of the wait until bytes last moved. It does not count toward a timeout."""
        return self._moved_s - self._begun_s

    def on_seed_progress(self, seed: SeedProgress, now_s: float) -> None:
        """Record the syncer's progress in getting the model.

        A message that only says `preparing` does not replace an unlogged message, which may have more detail.
        """
        if self._seed is None or not seed.preparing:
            self._seed = seed
        self._moved_s = now_s

    def update(
        self, cause: WaitCause, loaded: int, moved_bytes: int, now_s: float, *, is_explained: bool = False
    ) -> None:
        """Log a line if one is due. `loaded` counts the fragments that have arrived."""
        if moved_bytes > self._moved_bytes:
            self._moved_bytes = moved_bytes
            self._moved_s = now_s
        if cause not in LOGGED_WAITS or is_explained or self._moved_s < self._logged_s + TRANSFER_EVERY_S:
            return
        if self._seed is None or loaded:
            size = format_quantity(moved_bytes - self._first_bytes, "size")
            activity = LOGGED_WAITS[cause]
            _log.warning("%s: %d of %d fragments loaded, %s transferred", activity, loaded, self._fragments, size)
        elif self._seed.preparing:
            _log.warning("waiting while the run's model is copied, saved or loaded")
        elif self._seed.offline:
            _log.warning("the syncer waits for learner %s, which may hold the newest model", self._seed.name)
        else:
            name = self._seed.name
            done = self._seed.fragments
            _log.warning("%s is uploading the initial model: %d of %d fragments", name, done, self._fragments)
        self._logged_s = now_s
        self._seed = None


def pending_tokens(sizes: Sequence[int], ledger: LearnerLedger) -> float:
    """Return the tokens whose work has no outcome yet: the mean over the fragments, weighted by size."""
    return _mean_weighted_by_size(sizes, [fragment.pending for fragment in ledger.fragments])


def warn_of_leaving(
    name: str, sizes: Sequence[int], ledger: LearnerLedger, progress: float, reason: ReasonCode, cause: str = ""
) -> None:
    """Warn about the work that is lost when a learner leaves before the run is over."""
    if not ledger.tokens or reason == ReasonCode.DIVERGED:  # Divergence raises an error of its own.
        return
    pending = pending_tokens(sizes, ledger)
    if not pending and reason is ReasonCode.INTERRUPTED:  # A pause has merged all of it.
        _log.warning("learner %s leaves at %.0f%% of the run; all its work is merged", name, 100 * progress)
        return
    remedy = f"; {cause}" if cause else ""
    if reason is ReasonCode.LEFT:
        remedy += "; to take part to the end, go over the data again until step() is False"
    _log.warning(
        "learner %s leaves at %.0f%% of the run: of its %s tokens the last %s are not merged yet; complete uploads "
        "are still merged, the rest is lost%s",
        name,
        100 * progress,
        f"{ledger.tokens:,}",
        f"{pending:,.0f}",
        remedy,
    )


def warn_at_the_end(name: str, sizes: Sequence[int], ledger: LearnerLedger) -> None:
    """Warn if a learner has stayed to the end of the run, and still lost more than the usual share of its work."""
    lost = _mean_weighted_by_size(sizes, [fragment.lost for fragment in ledger.fragments])
    if lost > LOST_SHARE_MIN * ledger.tokens:
        _log.warning(
            "the run is over, and %.1f%% of the work of learner %s (%.0f of %d tokens) is not merged: it was refused, "
            "or had not arrived when the run ended",
            100 * lost / ledger.tokens,
            name,
            lost,
            ledger.tokens,
        )


def _mean_weighted_by_size(sizes: Sequence[int], tokens: Sequence[int]) -> float:
    return sum(size * count for size, count in zip(sizes, tokens, strict=True)) / sum(sizes)
