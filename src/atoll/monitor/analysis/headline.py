"""The answer to "is my run healthy?", with which the status and the dashboard both open.

A headline says whether every learner takes part, then how to end a wait, and then the worst lasting problem. It is
red or yellow if any finding is.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from atoll.common.units import count
from atoll.monitor.analysis.attendance import Attendance, attendance, explain_absence
from atoll.monitor.analysis.finding import LISTED_MAX, Finding, FindingKind, Severity, list_names
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.states import ObservedPhase, ObservedState
from atoll.protocol.reasons import ReasonCode
from atoll.storage.directory.operator_requests import PauseCause

ATTENDANCE_KINDS = (FindingKind.ABSENT, FindingKind.UNMERGED)
"""Findings that the first sentence covers."""


class Health(StrEnum):
    """The color of a headline: green, yellow or red."""

    GOOD = "good"
    BUSY = "busy"
    BAD = "bad"

    def at_best_busy(self) -> Health:
        return Health.BUSY if self is Health.GOOD else self


class Headline(NamedTuple):
    """The health of a run, and a few sentences about it."""

    level: Health
    text: str


ENDINGS = {
    ObservedPhase.OVER: Headline(Health.GOOD, "The run is over"),
    ObservedPhase.PAUSED: Headline(Health.BUSY, "The run is paused"),
    ObservedPhase.INTERRUPTED: Headline(Health.BAD, "The run was interrupted"),
}


def headline(view: RunView, found: Sequence[Finding]) -> Headline:
    """Return the headline of a run, given its findings, worst first."""
    problems = [finding for finding in found if finding.severity > Severity.NOTE]
    if problems and problems[0].is_blocking:
        return Headline(Health.BAD, f"Waiting: {problems[0].text}.")
    level, text = _describe_participation(view)
    if problems:
        level = Health.BAD if problems[0].severity is Severity.CRITICAL else level.at_best_busy()
    worst = next((problem for problem in problems if problem.kind not in ATTENDANCE_KINDS), None)
    # A critical finding with a brief is about a learner that the first sentence already names.
    if worst is not None and worst.brief and worst.severity is Severity.WARNING:
        text = f"{text.removesuffix('.')}, but {worst.brief}."
    way_out = _way_out(view)
    if way_out is not None:
        text = f"{text} {way_out}"
    if worst is not None and not worst.brief:
        text = f"{text} Problem: {worst.text.removesuffix('.')}."
    return Headline(level, text)


def _way_out(view: RunView) -> str | None:
    """Return what the user can do if the run waits for a syncer or for learners; None if it does not wait."""
    if view.phase.is_suspended:
        if view.lifecycle.pause_cause is PauseCause.NEW_PLAN:
            return "Its sites wait until `atoll resume --new-recipe` ends; `atoll resume RUN` cancels that."
        if view.lifecycle.pause_cause is PauseCause.PAUSE:
            return "To continue it, use `atoll resume RUN`."
        if view.is_unstarted_fork:
            return "Start it with `atoll syncer --run RUN`, or with `atoll run --run RUN`."
        return "To continue the run, repeat its command with --run RUN."
    if view.phase is ObservedPhase.WAITING and not view.has_model and not _joining_names(view):
        return "Start a learner with the run's ticket."
    if view.phase is not ObservedPhase.RUNNING or view.ready_names():
        return None
    states = {session.state for session in view.sessions.values()}
    if ObservedState.EXCLUDED in states:
        return "Start another site, or use `atoll set RUN exclusion=off`."
    if any(state.is_online for state in states):
        return "If this lasts, check the sites' logs."
    return "The run waits: start a learner, or end it with `atoll stop RUN`."


# ------------------------------------------------------------ the first sentence, by phase


def _describe_participation(view: RunView) -> Headline:
    if view.phase is ObservedPhase.WAITING:
        return Headline(Health.BUSY, _describe_wait_for_start(view))
    if view.is_unstarted_fork:
        return Headline(Health.BUSY, "The fork has its parent's model, and has not trained yet.")
    if not view.merges.contributions_by_learner:
        return _before_first_merge(view)
    if view.phase.has_syncer:
        return _during_training(view)
    return _without_syncer(view)


def _describe_wait_for_start(view: RunView) -> str:
    if view.config is None:
        return "Waiting for learners."
    if view.has_model:
        missing = view.expected_learners - len(view.ready_names())
        return f"Waiting for {count(missing, 'more learner')}." if missing > 0 else "The run is about to begin."
    names = _joining_names(view)
    if not names:
        return "Waiting for the model's first parameters: no learner is online."
    source = names[0] if len(names) == 1 else f"one of {list_names(names)}"
    return f"Waiting for the model's first parameters from {source}."


def _before_first_merge(view: RunView) -> Headline:
    gone = [name for name, session in view.newest_sessions().items() if session.state.is_gone]
    clauses = ["No work has been merged yet", *_explain_absences(view, gone)]
    return Headline(Health.BUSY, f"{'; '.join(clauses)}.")


def _during_training(view: RunView) -> Headline:
    states = attendance(view)
    active_count = sum(state is Attendance.TAKES_PART for state in states.values())
    missing = [name for name, state in states.items() if state in (Attendance.ABSENT, Attendance.UNMERGED)]
    yielded = [name for name in states if view.history.reason_of(name).code is ReasonCode.YIELDED]
    if missing:
        reasons = "; ".join(_explain_absences(view, missing))
        return Headline(Health.BUSY, f"{active_count} of {active_count + len(missing)} learners take part: {reasons}.")
    if active_count and _awaits_first_report(view):
        return Headline(Health.BUSY, "The syncer has restarted, and no learner has reported a step since.")
    if yielded:
        level = Health.GOOD if active_count else Health.BUSY
        return Headline(level, f"{_describe_yielded(yielded, active_count)}.")
    if not active_count:
        return Headline(Health.BUSY, f"Nobody trains: {'; '.join(_explain_absences(view, list(states)))}.")
    verb = "takes" if active_count == 1 else "take"
    return Headline(Health.GOOD, f"{_everyone(active_count)} {verb} part.")


def _awaits_first_report(view: RunView) -> bool:
    """Return whether the learners count as ready only because they were so under the previous syncer."""
    if view.phase is not ObservedPhase.RUNNING or view.alerts.resumed_ns is None:
        return False
    return view.work.last_report_ns is None or view.work.last_report_ns < view.alerts.resumed_ns


def _without_syncer(view: RunView) -> Headline:
    level, ending = ENDINGS[view.phase]
    states = attendance(view)
    never_merged = [name for name in states if not view.merges.contributions_by_learner[name]]
    if never_merged:
        return Headline(level, f"{ending}. No work of {list_names(never_merged)} was merged.")
    left_early = [name for name, state in states.items() if state is Attendance.ABSENT]
    if left_early and view.phase is ObservedPhase.OVER:
        return Headline(level, f"{ending}. {list_names(left_early)} left before its end.")
    return Headline(level, f"{ending}. {_everyone(len(states))} took part.")


# ------------------------------------------------------------ parts of sentences


def _joining_names(view: RunView) -> list[str]:
    """Return the learners that wait for the run's first model."""
    gone = {key for key, session in view.sessions.items() if not session.state.is_online}
    return sorted(name for name, _ in view.lifecycle.admitted_early - gone)


def _describe_yielded(names: Sequence[str], active_count: int) -> str:
    owners = "owner has the machine" if len(names) == 1 else "owners have the machines"
    if active_count == 0:
        others = "nobody trains"
    elif active_count == 1:
        others = "the other learner takes part"
    else:
        others = f"the other {active_count} take part"
    return f"The {owners} of {list_names(names)}; {others}"


def _explain_absences(view: RunView, names: Sequence[str]) -> list[str]:
    sessions = view.newest_sessions()
    clauses = [explain_absence(view, name, sessions[name]) for name in names[:LISTED_MAX]]
    if len(names) > LISTED_MAX:
        clauses.append(f"and {len(names) - LISTED_MAX} more")
    return clauses


def _everyone(learner_count: int) -> str:
    if learner_count == 1:
        return "The learner"
    return "Both learners" if learner_count == 2 else f"All {learner_count} learners"
