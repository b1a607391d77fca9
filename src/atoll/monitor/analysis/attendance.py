"""Decides which learners take part, which are missed, and whose data has left with them."""

from collections import Counter
from collections.abc import Iterator
from enum import Enum, auto

from atoll.common.units import duration
from atoll.monitor.analysis.finding import HARMFUL_SHARE, Finding, FindingKind, Severity, note_past_problem
from atoll.monitor.view.data_gaps import UNMERGED_ROUNDS
from atoll.monitor.view.history import StateSpan
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.sessions import SessionView
from atoll.monitor.view.states import ObservedPhase, ObservedState
from atoll.protocol.reasons import GOOD_ENDS, PLANNED_ENDS, ReasonCode
from atoll.protocol.sites import OWNER, site_of_name

EXPECTED_BACK_S = 24 * 3600.0
"""Time after which a site that has failed or was refused no longer needs attention. Learners retry for as long."""
BREAK_S = 600.0
"""Time for which a connected learner may load, evaluate or save before its absence is critical."""


class Attendance(Enum):
    """Whether a learner's work reaches the model."""

    TAKES_PART = auto()
    EXCUSED = auto()
    """It has left as planned or long ago, or a new learner has replaced it."""
    ABSENT = auto()
    UNMERGED = auto()
    """It trains, but is not merged."""


def attendance(view: RunView) -> dict[str, Attendance]:
    """Return the attendance of each learner, sorted by name."""
    successors = _find_successors(view)
    return {
        name: Attendance.EXCUSED if name in successors else _attendance_of(view, name, session)
        for name, session in view.newest_sessions().items()
    }


def _attendance_of(view: RunView, name: str, session: SessionView) -> Attendance:
    departure = _find_departure(view, name)
    if departure is not None:
        has_finished = departure.reason.code in GOOD_ENDS
        is_planned = has_finished or session.is_end_confirmed or view.history.reason_of(name).code in PLANNED_ENDS
        is_long_ago = view.phase.has_syncer and view.age_s(departure.start_ns) > EXPECTED_BACK_S
        return Attendance.EXCUSED if is_planned or is_long_ago else Attendance.ABSENT
    if session.is_ready and not session.steps:  # It may validate first. If that lasts, it becomes idle.
        return Attendance.TAKES_PART
    if session.is_ready:
        is_late = unmerged_slots(view, session) >= UNMERGED_ROUNDS * view.fragments
        return Attendance.UNMERGED if is_late and not view.alerts.has_shard_outage else Attendance.TAKES_PART
    if session.state is ObservedState.EXCLUDED:
        return Attendance.ABSENT
    is_untimed = session.state is ObservedState.IDLE and not session.speed.step_ns
    if is_untimed and _state_age_s(view, name) < BREAK_S:  # Until its steps are timed, each long one looks like a hang.
        return Attendance.TAKES_PART
    if view.phase is ObservedPhase.RUNNING:  # A learner may have finished before the run was extended.
        return Attendance.ABSENT if session.state.is_online else Attendance.EXCUSED
    return Attendance.TAKES_PART


def unmerged_slots(view: RunView, session: SessionView) -> int:
    """Return the number of slots since the session's last merge, or since it began to train."""
    since_slot = max(session.outcomes.last_merged_slot, session.ready_since_slot, session.first_steps_slot)
    return max(0, view.progress.closed_slot - since_slot)


def _left_ns(view: RunView, name: str) -> int | None:
    departure = _find_departure(view, name)
    return None if departure is None else departure.start_ns


def _find_departure(view: RunView, name: str) -> StateSpan | None:
    """Return the state in which a learner left; None if it is online, or has stayed to the end of the run."""
    departure = None
    for span in reversed(view.history.spans.get(name, [])):
        if span.state.is_online:
            break
        if span.reason.code not in GOOD_ENDS or _has_continued_since(view, span.start_ns):
            departure = span
    return departure


def _has_continued_since(view: RunView, at_ns: int) -> bool:
    """Return whether the run was reopened after this moment, and its learners have had time to return."""
    reopened_slots = [continuation.slot for continuation in view.history.continuations if continuation.now_ns >= at_ns]
    return bool(reopened_slots) and view.progress.closed_slot > reopened_slots[0] + UNMERGED_ROUNDS * view.fragments


def _find_successors(view: RunView) -> dict[str, str]:
    """Map learners that are gone to new ones of their site, because a replaced machine often has another name."""
    arrivals = sorted((spans[0].start_ns, name) for name, spans in view.history.spans.items())
    left_times_ns = {name: _left_ns(view, name) for name in view.history.spans}
    departures = sorted((left_ns, name) for name, left_ns in left_times_ns.items() if left_ns is not None)
    vacancies: dict[str, list[str]] = {}
    successors = {}
    for arrival_ns, name in arrivals:
        while departures and departures[0][0] < arrival_ns:
            _, departed = departures.pop(0)
            vacancies.setdefault(site_of_name(departed), []).append(departed)
        candidates = vacancies.get(site_of_name(name))
        if candidates and view.history.spans[name][0].state.is_online:
            successors[candidates.pop()] = name
    return successors


def explain_absence(view: RunView, name: str, session: SessionView) -> str:
    """Return a clause that says why a learner does not take part."""
    since = duration(_state_age_s(view, name))
    match session.state:
        case ObservedState.AWAY:
            return f"{name} has been offline for {since}"
        case ObservedState.ENDED:
            return f"{name} left {since} ago ({view.history.reason_of(name).code.sentence})"
        case ObservedState.IDLE:
            return f"{name} is connected, but has not trained for {since}"
        case ObservedState.EXCLUDED:
            return f"{name} has been excluded for {since}, because it disagrees with the other sites"
        case ObservedState.JOINING:
            return f"{name} has been joining for {since}"
    return f"{name} trains, but was not merged in the last {unmerged_slots(view, session)} slots"


def _explain_with_error(view: RunView, name: str, session: SessionView) -> str:
    """Like `explain_absence`, with a failed script's error. The headline omits that, because all sites can read it."""
    reason = view.history.reason_of(name)
    if reason.code is ReasonCode.FAILED:
        return f"{name} left {duration(_state_age_s(view, name))} ago, because {reason}"
    return explain_absence(view, name, session)


def _state_age_s(view: RunView, name: str) -> float:
    spans = view.history.spans.get(name)
    return view.age_s(spans[-1].start_ns) if spans else 0.0


def find_absences(view: RunView) -> Iterator[Finding]:
    """Report the learners that should be training, but are not. An exclusion has its own finding."""
    sessions = view.newest_sessions()
    for name, state in attendance(view).items():
        session = sessions[name]
        if state is not Attendance.ABSENT or session.state is ObservedState.EXCLUDED:
            continue
        cause = _explain_with_error(view, name, session)
        if view.phase not in (ObservedPhase.WAITING, ObservedPhase.RUNNING):  # It is too late to join.
            yield Finding(FindingKind.ABSENT, cause, Severity.WARNING, name)
        elif session.state.is_online:
            severity = Severity.CRITICAL if _state_age_s(view, name) > BREAK_S else Severity.WARNING
            yield Finding(
                FindingKind.ABSENT, f"{cause}; unless it loads, evaluates or saves, check its log", severity, name
            )
        else:
            yield Finding(FindingKind.ABSENT, f"{cause}; {_how_to_return(view, name)}", Severity.CRITICAL, name)


def _how_to_return(view: RunView, name: str) -> str:
    code = view.history.reason_of(name).code
    if code is ReasonCode.LOCKED_OUT:
        return "give its site a valid ticket with `atoll ticket`, and start it again"
    if code in GOOD_ENDS:
        return "it ended with the run, so start it again; on another machine, it needs a new ticket"
    if code is ReasonCode.YIELDED:
        return "it returns when its machine is idle, so move that data if this is rare"
    if code is ReasonCode.NEW_RECIPE:
        return code.remedy
    restart = f"to bring back {name}, start the same command again, unless `atoll run` is restarting it"
    return f"{code.remedy}; {restart}" if code.remedy else restart


def find_absent_data(view: RunView) -> Iterator[Finding]:
    """Report the learners that have left with data that no other learner reads, while the run has trained on."""
    sessions = view.newest_sessions()
    left_times_ns = {name: _left_ns(view, name) for name in sessions if name in view.history.spans}
    remaining = [name for name, left_ns in left_times_ns.items() if left_ns is None]
    read_sources = {source for name in remaining for source in sessions[name].sources}
    successors = _find_successors(view)
    for name, left_ns in left_times_ns.items():
        if left_ns is None or not remaining or not view.merges.contributions_by_learner[name]:
            continue
        if view.lifecycle.drain_ns is not None and left_ns >= view.lifecycle.drain_ns:
            continue
        if view.fleet.private:
            # Only a site's own ticket shows that a new learner has the same data.
            is_missing = name not in successors or site_of_name(name) == OWNER
        else:
            # If all others have restarted since, the user has changed the run's data.
            last_slot = sessions[name].outcomes.last_merged_slot
            has_witness = any(sessions[other].ready_since_slot < last_slot for other in remaining)
            is_of_this_plan = not view.stages or last_slot > view.stages[-1].slot
            is_missing = is_of_this_plan and has_witness and bool(sessions[name].sources - read_sources)
        if is_missing:
            yield _describe_absent_data(view, name)


def _describe_absent_data(view: RunView, name: str) -> Finding:
    if view.lifecycle.drain_ns is not None:
        cause = f"{name} left with data that no other learner had, so the model may have forgotten it"
        text = cause
    else:
        cause = f"the data of {name} is not being learned, because no other learner has it"
        text = f"{cause}; {_how_to_return(view, name)}"
    return Finding(FindingKind.ABSENT_DATA, text, Severity.WARNING, name, cause=cause)


def find_data_gaps(view: RunView) -> Iterator[Finding]:
    """Report the data that was missing for much of the run, although its learner has come back."""
    missed: Counter[str] = Counter()
    for gap in view.data_gaps.find(view.sessions):
        missed[gap.owner] += view.history.lasting_slots(gap.start_slot, gap.end.slot)
    slots = view.history.lasting_slots(view.data_gaps.first_slot or 0, view.progress.closed_slot)
    for owner, missed_slots in missed.most_common():
        share = min(1.0, missed_slots / max(1, slots))
        if share < HARMFUL_SHARE:
            return
        cause = f"the data of {owner} was missing for {share:.0%} of the run"
        if view.phase is ObservedPhase.OVER:
            yield Finding(FindingKind.ABSENT_DATA, f"{cause}, so the model may fit it less well", brief=cause)
        else:
            yield note_past_problem(f"{cause} so far")


def find_missing_work(view: RunView) -> Iterator[Finding]:
    """Report the learners of a finished run that were never merged, or that failed and did not return."""
    if view.phase is not ObservedPhase.OVER:
        return
    for name, state in attendance(view).items():
        if not view.merges.contributions_by_learner[name]:
            yield Finding(FindingKind.UNMERGED, f"no work of {name} was merged", Severity.CRITICAL, name)
        elif state is Attendance.ABSENT:
            yield Finding(FindingKind.ABSENT, f"{name} left before the end of the run", Severity.WARNING, name)
