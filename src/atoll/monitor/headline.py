"""The answer to "is my run healthy?", with which the status and the dashboard both open."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from atoll.common.units import count, duration
from atoll.monitor.bottlenecks import bottlenecks
from atoll.monitor.diagnostics import evaluation_rise, findings
from atoll.monitor.history import PRESENT, YIELDED
from atoll.monitor.learner_problems import other_units
from atoll.monitor.learner_status import LearnerStatus, takes_part
from atoll.monitor.problems import current_problems
from atoll.monitor.run_view import BROKEN_OFF, ENDED, PAUSED, RunView
from atoll.protocol.reasons import GOOD_ENDS, ReasonCode

NAMED_MAX = 3
STORE_PROBLEMS = {
    "checkpoint": "a checkpoint is overdue",
    "silent": "these figures are outdated; check whether the run's store is full or unreachable",
}


def headline(view: RunView, learners: Sequence[LearnerStatus]) -> tuple[str, str]:
    """Return good | busy | bad, and a text: whether every learner takes part, and the worst lasting problem."""
    level, sentence = _participation(view, learners)
    way_out = _way_out(view)
    if way_out is not None:
        sentence = f"{sentence} {way_out}"
    problems = current_problems(view)
    if not problems:
        return level, sentence
    worst = problems[0]
    if worst.is_blocking:
        return "bad", f"Waiting: {worst}."
    if level == "good":
        level = "busy"
    return level, f"{sentence} Problem: {worst}."


def _way_out(view: RunView) -> str | None:
    """Return how to end a wait for a syncer or for learners, which has no time limit."""
    if view.phase in (PAUSED, BROKEN_OFF):
        return "To continue the run, repeat its command with --run RUN."
    if view.phase == "waiting" and not view.seeded and not _joining_names(view):
        return "Start a learner with the run's ticket."
    if view.phase != "running" or view.ready():
        return None
    states = {session.state for session in view.sessions.values()}
    if "excluded" in states:
        return "Start another site, or use `atoll set RUN exclusion=off`."
    if states & set(PRESENT):
        return "If this lasts, check the sites' logs."
    return "The run waits: start a learner, or end it with `atoll stop RUN`."


def _joining_names(view: RunView) -> list[str]:
    """Return the learners that wait for version 0."""
    gone = {key for key, session in view.sessions.items() if session.state not in PRESENT}
    return sorted(name for name, _ in view.granted - gone)


def _participation(view: RunView, learners: Sequence[LearnerStatus]) -> tuple[str, str]:
    """Return good | busy | bad, and whether every learner takes part, in one sentence."""
    names = [learner.name for learner in learners]
    if view.phase == "waiting":
        return "busy", _waiting(view)
    if not view.by_learner or view.config is None:
        gone = [f"; {learner.name} {_why(learner)}" for learner in learners if learner.state in ("away", "ended")]
        return "busy", f"No work has been merged yet{''.join(gone[:NAMED_MAX])}."
    if view.phase in ENDED:
        never = [name for name in names if not (view.by_learner.get(name) and view.by_learner[name].mean)]
        early = [name for name in names if _left_early(view, name)]
        how = {"over": "The run is over", "paused": "The run is paused"}.get(view.phase, "The run was interrupted")
        if never:
            return "bad", f"{how}. No work of {_named(never)} was merged."
        if early and view.phase == "over":
            return "busy", f"{how}. {_named(early)} left before its end."
        level = "good" if view.phase == "over" else "busy" if view.phase == "paused" else "bad"
        return _qualified(view, level, f"{how}. {_everyone(len(names))} took part")
    yielded = [learner.name for learner in learners if learner.state == YIELDED]
    out = [learner for learner in learners if learner.state != YIELDED and not takes_part(view, learner)]
    if not out and yielded:
        owners = "owner has the machine" if len(yielded) == 1 else "owners have the machines"
        others = len(names) - len(yielded)
        rest = {0: "nobody trains", 1: "the other learner takes part"}.get(others, f"the other {others} take part")
        return _qualified(view, "good" if others else "busy", f"The {owners} of {_named(yielded)}; {rest}")
    if not out:
        everyone = f"{_everyone(len(names))} {'takes' if len(names) == 1 else 'take'} part"
        return _qualified(view, "good", everyone)
    why = "; ".join(f"{learner.name} {_why(learner)}" for learner in out[:NAMED_MAX])
    more = f"; and {len(out) - NAMED_MAX} more" if len(out) > NAMED_MAX else ""
    return "bad", f"{len(names) - len(out) - len(yielded)} of {len(names)} learners take part: {why}{more}."


def _qualified(view: RunView, level: str, sentence: str) -> tuple[str, str]:
    """End the sentence. It is not good news if learners take part but add little."""
    if limited := bottlenecks(view):
        names = [each.name for each in limited if each.cause == limited[0].cause]
        problem = f"{_named(names)} missed many merges because of {limited[0].cause}"
    elif faulty := sorted(name for name, line in view.similarities.items() if line.fault):
        problem = f"the work of {_named(faulty)} differs from that of the other sites"
    elif evaluation_rise(view):
        problem = "the held-out loss has risen"
    elif view.wasted:
        problem = "some work is wasted"
    elif stale := [each.kind for each in findings(view) if each.kind in STORE_PROBLEMS]:
        problem = STORE_PROBLEMS[stale[0]]
    elif any(other_units(view)):
        problem = "their token counts are far apart"
    else:
        return level, f"{sentence}."
    return "busy" if level == "good" else level, f"{sentence}, but {problem}."


def _left_early(view: RunView, name: str) -> bool:
    """Whether a learner ended, or went offline for good, before the run was over."""
    absences = view.history.absences(name, view.last_ns or 0)
    gone = bool(absences) and not absences[-1].came_back
    return gone or view.history.reason_of(name).code not in (*GOOD_ENDS, ReasonCode.YIELDED)


def _waiting(view: RunView) -> str:
    """Say what the start of the run waits for."""
    if view.config is None:
        return "Waiting for learners."
    if view.seeded:
        missing = view.config.learners - len(view.ready())
        return f"Waiting for {count(missing, 'more learner')}." if missing > 0 else "The run is about to begin."
    names = _joining_names(view)
    source = f" from {'one of ' * (len(names) > 1)}{_named(names)}" if names else ": no learner is online"
    return f"Waiting for the model's first parameters{source}."


def remedies(view: RunView, learners: Sequence[LearnerStatus]) -> Iterator[str]:
    """Explain how learners that are gone come back."""
    gone = [one.name for one in learners if one.state in ("away", "ended") and not takes_part(view, one)]
    if view.phase in ENDED or not gone:
        return
    for name in gone[:NAMED_MAX]:
        reason = view.history.reason_of(name)
        if reason.code.remedy:
            yield f"{name} {reason.with_remedy()}"
    yield (
        f"to bring back {_named(gone)}, start the same command again: it continues from the merged model. `atoll run` "
        "restarts its own learners"
    )


def _why(learner: LearnerStatus) -> str:
    since = duration(learner.since_s)
    states = {
        "away": f"has been offline for {since}",
        "ended": f"left {since} ago ({learner.reason.partition(' (')[0]})",
        "idle": f"is connected, but has not trained for {since}",
        "excluded": f"has been excluded for {since}, because it disagrees with the other sites",
        "joining": f"has been joining for {since}",
    }
    return states.get(learner.state, f"trains, but was not merged in the last {learner.lag_slots} slots")


def _everyone(count: int) -> str:
    return {1: "The learner", 2: "Both learners"}.get(count, f"All {count} learners")


def _named(names: Sequence[str]) -> str:
    more = len(names) - NAMED_MAX
    return ", ".join(names[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
