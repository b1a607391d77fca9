"""Diagnoses a run and recommends changes (`atoll dashboard`).

Each finding includes the figure behind it. A setting is recommended only if `python -m benchmarks.speedup` supports it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from atoll.common.units import duration
from atoll.monitor import learner_problems
from atoll.monitor.bottlenecks import bottlenecks
from atoll.monitor.counters import SessionView
from atoll.monitor.problems import current_problems
from atoll.monitor.recent import Window, window
from atoll.monitor.run_view import ENDED, RunView
from atoll.protocol.reasons import Reason, ReasonCode

UNMERGED_ROUNDS = 3
STARVED_SHARE = 0.5
KEPT_LEAST = 0.8
HELD_MOST = 0.1
"""Largest acceptable share of slots that wait for memory."""
SLOTS_LEAST = 8
"""Settled slots needed for a diagnosis."""

SILENT_S = 10.0
SILENT_REPORTS = 4
"""Number of missing reports of the slowest learner that count as silence."""
RISE_OF_BEST = 0.2
"""A clear rise of the evaluation exceeds this share of its lowest number."""
NOISE_SHARE = 0.05
NOISE_MAX = 0.05
NOISE_RESULTS = 10
"""Near zero, it must also exceed the noise: a share of the largest recent result, capped in case that one is wrong."""
OVERDUE_S = 60.0
"""A checkpoint is overdue this long after twice its planned wait, if two rounds were merged since the last one."""
PAST = "left"
"""Kind of findings that no setting could have prevented."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem with its remedy."""

    kind: str
    text: str
    """Observation, figure and remedy."""


def findings(view: RunView) -> list[Finding]:
    """Return the current findings, most severe first."""
    if view.config is None:
        return []
    problems = [Finding("problem", str(problem)) for problem in current_problems(view)]
    rises = [Finding("evaluation", text) for text in evaluation_rise(view)]
    return [*problems, *rises, *_overdue(view), *_fleet_findings(view)]


def evaluation_rise(view: RunView, run: str = "RUN") -> list[str]:
    """Return a warning if the newest evaluation is clearly above the lowest since the last rollback."""
    evals = [line for line in view.evals if all(line.slot > before for before, _ in view.rollbacks[-1:])]
    best = min(reversed(evals), key=lambda line: line.loss, default=None)
    if best is None:
        return []
    largest = max(abs(line.loss) for line in evals[-NOISE_RESULTS:])
    noise = min(NOISE_SHARE * largest, NOISE_MAX)
    if evals[-1].loss - best.loss <= max(RISE_OF_BEST * abs(best.loss), noise):
        return []
    pause = "" if view.phase in ENDED else "pause the run and "
    return [
        f"the evaluation rose from {best} to {evals[-1]}; to return to the best "
        f"stored model, {pause}use `atoll rollback {run} --to best`; if the earlier result is wrong, use "
        f"`atoll eval {run} --reset`"
    ]


def _fleet_findings(view: RunView) -> list[Finding]:
    if view.settled_slots < SLOTS_LEAST:
        return [*_silent(view), *_learner_problems(view)]
    limited = bottlenecks(view)
    limits = [Finding("bottleneck", text) for text in learner_problems.first_ones(each.text for each in limited)]
    if limits:  # the remaining findings would only repeat their symptoms
        others = [found for found in _learner_problems(view) if found.kind != "missed round"]
        return [*_silent(view), *limits, *others, *_memory(window(view))]
    recent = window(view)
    problems = [*_silent(view), *_learner_problems(view), *_unmerged(view), *_starved(view)]
    return [*problems, *_waste(view, recent), *_memory(recent)]


def advice(view: RunView) -> list[Finding]:
    """Return the current findings, or one that says that there is no problem."""
    found = findings(view)
    if not found and view.settled_slots < SLOTS_LEAST:
        return [Finding("early", f"only {view.settled_slots} slots are settled; diagnostics need {SLOTS_LEAST}")]
    if all(finding.kind == PAST for finding in found) and view.settled_slots >= SLOTS_LEAST:
        return [*found, Finding("good", "no problem found with learners, links or the syncer")]
    return found


def _overdue(view: RunView) -> Iterator[Finding]:
    """Detect checkpoints that fail or take too long."""
    age_s = view.checkpoint_age_s
    saved = view.saved
    if age_s is None or saved is None or view.slots_closed < saved.slot + 2 * view.fragments:
        return
    if age_s > 2 * saved.wait_ns / 1e9 + OVERDUE_S:
        yield Finding(
            "checkpoint",
            f"the last checkpoint is {duration(age_s)} old, and overdue; if the syncer and all learners fail at once, "
            "the work since then is lost. The store may be full or slow, see the syncer's output",
        )


def _silent(view: RunView) -> Iterator[Finding]:
    """Detect a tape that does not grow although learners train and the syncer is running."""
    if view.phase in ENDED or view.config is None or not view.ready():
        return
    step_ns = max((session.step_ns for session in view.sessions.values() if session.state == "ready"), default=0.0)
    report_s = view.config.slot_steps * step_ns / 1e9
    if view.silent_s > max(SILENT_S, 2 * view.config.liveness_timeout_ns / 1e9, SILENT_REPORTS * report_s):
        yield Finding(
            "silent",
            f"the run's tape has not grown for {view.silent_s:.0f} s, although its syncer is running, so all figures "
            "are outdated; its store may be full or disconnected, see the syncer's output",
        )


def _learner_problems(view: RunView) -> Iterator[Finding]:
    """Report problems of single learners."""
    for kind, problems_of in (
        ("faulty", learner_problems.faulty),
        ("refused", learner_problems.refused),
        ("refused", learner_problems.other_data),
        ("wasted", lambda view: view.wasted),
        ("units", learner_problems.other_units),
        ("pace", learner_problems.off_pace),
        ("missed round", learner_problems.missed),
        (PAST, learner_problems.left),
    ):
        yield from (Finding(kind, text) for text in learner_problems.first_ones(problems_of(view)))


def _unmerged(view: RunView) -> Iterator[Finding]:
    """Detect ready learners that have not been merged for long."""
    for name, session in ready_sessions(view):
        rounds = unmerged_slots(view, session) / view.fragments
        # A refusal is reported elsewhere.
        if rounds >= UNMERGED_ROUNDS and not session.was_last_refused:
            yield Finding("unmerged", f"{name} has not been merged for {rounds:.0f} rounds; {reason_of(view, name)}")


def unmerged_slots(view: RunView, session: SessionView) -> int:
    """Return the number of slots since the session's last merge, or since it became ready."""
    return max(0, view.slots_closed - max(session.last_merged, session.ready_since))


def ready_sessions(view: RunView) -> list[tuple[str, SessionView]]:
    """Return the ready sessions, sorted by name."""
    return sorted((name, session) for (name, _), session in view.sessions.items() if session.state == "ready")


def reason_of(view: RunView, *names: str) -> str:
    """Return the most common reason why contributions of these learners were not merged, with its remedy."""
    reasons: Counter[ReasonCode] = Counter()
    for (name, _, _, reason), number in view.history.outcomes.items():
        if name in names and reason != ReasonCode.RUN_ENDING:
            reasons[reason] += number
    for reason, _ in reasons.most_common(1):
        return f"mostly because {Reason(reason).with_remedy()}"
    who = " and ".join(names) or "learners"
    return f"{who} announced no contribution: merging was interrupted, or a step or download outlasts a round"


def _starved(view: RunView) -> Iterator[Finding]:
    """Detect fragments with much lower participation than the others."""
    whole = view.participation.mean
    for fragment, share in sorted(view.by_fragment.items()):
        if whole and share.mean is not None and share.slots >= UNMERGED_ROUNDS and share.mean < STARVED_SHARE * whole:
            reasons = Counter(
                {reason: n for (_, p, _, reason), n in view.history.outcomes.items() if p == fragment}
            ).most_common(1)
            why = (
                f"mostly because {Reason(reasons[0][0]).with_remedy()}" if reasons else "no contribution was announced"
            )
            yield Finding(
                "starved",
                f"fragment {fragment} has a participation of {share.mean:.2f}, with {whole:.2f} overall; {why}",
            )


def _waste(view: RunView, recent: Window) -> Iterator[Finding]:
    """Detect unmerged work. In the first rounds, most work only waits for its fragment's turn."""
    if view.slots_closed < UNMERGED_ROUNDS * view.fragments:
        return
    if recent.kept is not None and recent.kept < KEPT_LEAST and not view.fleet.excluded:
        yield Finding(
            "yield",
            f"only {recent.kept:.0%} of what was computed in the last {len(recent.rows)} slots was merged; "
            f"{reason_of(view, *{name for name, *_ in view.history.outcomes})}",
        )


def _memory(recent: Window) -> Iterator[Finding]:
    """Detect slots that wait for memory."""
    delayed = [row for row in recent.rows if recent.slot_ns and row.held_ns > recent.slot_ns]
    if len(delayed) > HELD_MOST * len(recent.rows):
        mean_s = sum(row.held_ns for row in delayed) / len(delayed) / 1e9
        yield Finding(
            "memory",
            f"{len(delayed)} of the last {len(recent.rows)} slots waited for free memory in the syncer, {mean_s:.1f} s "
            "on average; give it more (--memory)",
        )
