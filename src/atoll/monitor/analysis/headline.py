"""The answer to "is my run healthy?", with which the status and the dashboard both open.

A headline says whether every learner takes part, then how to end a wait, and then the worst lasting problem.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import NamedTuple

from atoll.common.units import count, duration
from atoll.monitor.analysis.bottlenecks import bottlenecks
from atoll.monitor.analysis.diagnostics import FindingKind, evaluation_rise, findings
from atoll.monitor.analysis.learner_problems import describe_other_units
from atoll.monitor.analysis.learner_status import LearnerStatus, takes_part
from atoll.monitor.analysis.problems import current_problems
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.states import ObservedPhase, ObservedState
from atoll.protocol.reasons import GOOD_ENDS, ReasonCode

NAMED_MAX = 3
STORE_PROBLEMS = {
    FindingKind.OVERDUE_CHECKPOINT: "a checkpoint is overdue",
    FindingKind.SILENT_TAPE: "these figures are outdated; check whether the run's store is full or unreachable",
}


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


def headline(view: RunView, learners: Sequence[LearnerStatus]) -> Headline:
    """Return the headline of a run."""
    level, text = _describe_participation(view, learners)
    way_out = _way_out(view)
    if way_out is not None:
        text = f"{text} {way_out}"
    problems = current_problems(view)
    if not problems:
        return Headline(level, text)
    worst = problems[0]
    if worst.is_blocking:
        return Headline(Health.BAD, f"Waiting: {worst}.")
    return Headline(level.at_best_busy(), f"{text} Problem: {worst}.")


def remedies(view: RunView, learners: Sequence[LearnerStatus]) -> Iterator[str]:
    """Explain how to bring back the learners that are gone."""
    gone = [learner.name for learner in learners if learner.state.is_gone and not takes_part(view, learner)]
    if not view.phase.has_syncer or not gone:
        return
    for name in gone[:NAMED_MAX]:
        reason = view.history.reason_of(name)
        if reason.code.remedy:
            yield f"{name} {reason.with_remedy()}"
    yield (
        f"to bring back {_list_names(gone)}, start the same command again: it continues from the merged model. "
        "`atoll run` restarts its own learners"
    )


def _way_out(view: RunView) -> str | None:
    """Return what the user can do if the run waits for a syncer or for learners; None if it does not wait."""
    if view.phase.is_suspended:
        return "To continue the run, repeat its command with --run RUN."
    if view.phase is ObservedPhase.WAITING and not view.lifecycle.has_model and not _joining_names(view):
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


def _describe_participation(view: RunView, learners: Sequence[LearnerStatus]) -> Headline:
    if view.phase is ObservedPhase.WAITING:
        return Headline(Health.BUSY, _describe_wait_for_start(view))
    if not view.participation.by_learner or view.config is None:
        return _before_first_merge(learners)
    if view.phase.has_syncer:
        return _during_training(view, learners)
    return _without_syncer(view, [learner.name for learner in learners])


def _describe_wait_for_start(view: RunView) -> str:
    if view.config is None:
        return "Waiting for learners."
    if view.lifecycle.has_model:
        missing = view.expected_learners - len(view.ready_names())
        return f"Waiting for {count(missing, 'more learner')}." if missing > 0 else "The run is about to begin."
    names = _joining_names(view)
    if not names:
        return "Waiting for the model's first parameters: no learner is online."
    source = names[0] if len(names) == 1 else f"one of {_list_names(names)}"
    return f"Waiting for the model's first parameters from {source}."


def _before_first_merge(learners: Sequence[LearnerStatus]) -> Headline:
    absences = [_explain_absence(learner) for learner in learners if learner.state.is_gone]
    clauses = ["No work has been merged yet", *absences[:NAMED_MAX]]
    return Headline(Health.BUSY, f"{'; '.join(clauses)}.")


def _during_training(view: RunView, learners: Sequence[LearnerStatus]) -> Headline:
    yielded = [learner.name for learner in learners if learner.state is ObservedState.YIELDED]
    absent = [learner for learner in learners if learner.name not in yielded and not takes_part(view, learner)]
    active_count = len(learners) - len(absent) - len(yielded)
    if absent:
        reasons = [_explain_absence(learner) for learner in absent[:NAMED_MAX]]
        if len(absent) > NAMED_MAX:
            reasons.append(f"and {len(absent) - NAMED_MAX} more")
        return Headline(Health.BAD, f"{active_count} of {len(learners)} learners take part: {'; '.join(reasons)}.")
    if yielded:
        level = Health.GOOD if active_count else Health.BUSY
        return _with_caveat(view, level, _describe_yielded(yielded, active_count))
    verb = "takes" if active_count == 1 else "take"
    return _with_caveat(view, Health.GOOD, f"{_everyone(active_count)} {verb} part")


def _without_syncer(view: RunView, names: Sequence[str]) -> Headline:
    level, ending = ENDINGS[view.phase]
    never_merged = [name for name in names if not view.participation.share_of(name)]
    if never_merged:
        return Headline(Health.BAD, f"{ending}. No work of {_list_names(never_merged)} was merged.")
    left_early = [name for name in names if _has_left_early(view, name)]
    if left_early and view.phase is ObservedPhase.OVER:
        return Headline(Health.BUSY, f"{ending}. {_list_names(left_early)} left before its end.")
    return _with_caveat(view, level, f"{ending}. {_everyone(len(names))} took part")


def _with_caveat(view: RunView, level: Health, sentence: str) -> Headline:
    """Add the most important caveat to the sentence, if there is one. A caveat turns a green headline yellow."""
    caveat = _find_caveat(view)
    if caveat is None:
        return Headline(level, f"{sentence}.")
    return Headline(level.at_best_busy(), f"{sentence}, but {caveat}.")


def _find_caveat(view: RunView) -> str | None:
    limited = bottlenecks(view)
    if limited:
        cause = limited[0].cause
        names = [bottleneck.name for bottleneck in limited if bottleneck.cause == cause]
        return f"{_list_names(names)} missed many merges because of {cause}"
    faulty = sorted(name for name, line in view.similarities.items() if line.fault)
    if faulty:
        return f"the work of {_list_names(faulty)} differs from that of the other sites"
    if evaluation_rise(view) is not None:
        return "the held-out loss has risen"
    if view.alerts.wasted:
        return "some work is wasted"
    for finding in findings(view):
        if finding.kind in STORE_PROBLEMS:
            return STORE_PROBLEMS[finding.kind]
    if any(describe_other_units(view)):
        return "their token counts are far apart"
    return None


# ------------------------------------------------------------ parts of sentences


def _joining_names(view: RunView) -> list[str]:
    """Return the learners that wait for the run's first model."""
    gone = {key for key, session in view.sessions.items() if not session.state.is_online}
    return sorted(name for name, _ in view.lifecycle.admitted_early - gone)


def _has_left_early(view: RunView, name: str) -> bool:
    """Return whether a learner ended, or went offline for good, before the run was over."""
    absences = view.history.absences(name)
    if absences and absences[-1].return_ns is None:
        return True
    return view.history.reason_of(name).code not in (*GOOD_ENDS, ReasonCode.YIELDED)


def _describe_yielded(names: Sequence[str], active_count: int) -> str:
    owners = "owner has the machine" if len(names) == 1 else "owners have the machines"
    if active_count == 0:
        others = "nobody trains"
    elif active_count == 1:
        others = "the other learner takes part"
    else:
        others = f"the other {active_count} take part"
    return f"The {owners} of {_list_names(names)}; {others}"


def _explain_absence(learner: LearnerStatus) -> str:
    since = duration(learner.since_s)
    match learner.state:
        case ObservedState.AWAY:
            return f"{learner.name} has been offline for {since}"
        case ObservedState.ENDED:
            reason_without_detail, _, _ = learner.reason.partition(" (")
            return f"{learner.name} left {since} ago ({reason_without_detail})"
        case ObservedState.IDLE:
            return f"{learner.name} is connected, but has not trained for {since}"
        case ObservedState.EXCLUDED:
            return f"{learner.name} has been excluded for {since}, because it disagrees with the other sites"
        case ObservedState.JOINING:
            return f"{learner.name} has been joining for {since}"
    return f"{learner.name} trains, but was not merged in the last {learner.lag_slots} slots"


def _everyone(learner_count: int) -> str:
    if learner_count == 1:
        return "The learner"
    return "Both learners" if learner_count == 2 else f"All {learner_count} learners"


def _list_names(names: Sequence[str]) -> str:
    listed = ", ".join(names[:NAMED_MAX])
    return listed if len(names) <= NAMED_MAX else f"{listed} and {len(names) - NAMED_MAX} more"
