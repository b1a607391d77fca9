"""Problems of single learners: refused, late, lost work.

The syncer logs each of these once, when it happens; here they remain visible in `status` and `dashboard`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from atoll.method.token_units import SIMILAR_FACTOR, batch_remedy, stride_of, units_problem
from atoll.monitor.counters import SessionView
from atoll.monitor.run_view import RunView
from atoll.monitor.summary import weighted
from atoll.protocol.notice_rules import LOST_SHARE_MIN, fault_text
from atoll.protocol.reasons import GOOD_ENDS, Reason, ReasonCode

LISTED_MAX = 3
"""Number of learners that are listed individually for each kind of problem."""


def refused(view: RunView) -> Iterator[str]:
    """Report refused contributions over all sessions of a learner."""
    for name, sessions in _sessions_by_name(view, lambda session: session.refused > 0):
        count = sum(session.refused for session in sessions)
        tokens = sum(session.tokens for session in sessions)
        share = min(1.0, sum(session.refused_tokens for session in sessions) / max(1, view.fragments * tokens))
        what = "contribution" if count == 1 else "contributions"
        why = _described(sessions[-1].last_refusal)
        yield f"{count} {what} of {name} refused, {share:.1%} of its computed tokens in these sessions; the last: {why}"


def other_data(view: RunView) -> Iterator[str]:
    """Report learners that were refused because of their kind of data, and have not come back."""
    for name, spans in sorted(view.history.spans.items()):
        if spans[-1].reason.code == ReasonCode.OTHER_DATA:
            yield f"{name} was {spans[-1].reason.with_remedy()}"


def missed(view: RunView) -> Iterator[str]:
    """Report whole rounds without a merged contribution."""
    for name, sessions in _sessions_by_name(view, lambda session: session.missed_rounds > 0):
        count = sum(session.missed_rounds for session in sessions)
        often = "a whole round" if count == 1 else f"{count} whole rounds"
        why = _described(sessions[-1].last_miss)
        yield f"{name} missed {often}, with no fragment merged in between; the last: {why}"


def other_units(view: RunView) -> Iterator[str]:
    """Report learners whose tokens per step differ strongly from the run's batch. Only the newest session counts."""
    newest = {name: session for (name, _), session in sorted(view.sessions.items()) if session.steps}
    for name, session in newest.items():
        if text := units_problem(name, session.tokens / session.steps, view.batch_tokens):
            yield text


def off_pace(view: RunView) -> Iterator[str]:
    """Report if the run's batch makes the strongest learner train far more or far fewer steps than `--steps`."""
    batch = view.batch_tokens
    config = view.config
    timed = {name: s for (name, _), s in view.sessions.items() if s.state == "ready" and s.steps and s.step_ns}
    if not timed or config is None or not config.steps or config.quorum or config.locked:
        return
    name, strongest = max(timed.items(), key=lambda pair: pair[1].tokens_per_s)
    own = strongest.tokens / strongest.steps
    steps = min(s.step_ns * stride_of(s.tokens / s.steps, batch) for s in timed.values()) / strongest.step_ns
    outpaced = SIMILAR_FACTOR * steps < 1 and own * steps > SIMILAR_FACTOR * batch
    if (steps > SIMILAR_FACTOR or outpaced) and not units_problem(name, own, batch):
        yield (
            f"{name} is the strongest learner, but makes {steps:.2g} steps per step of the run, because its batch is "
            f"{own:,.0f} tokens and the run's is {batch:,.0f}. {batch_remedy(own)}"
        )


def faulty(view: RunView) -> Iterator[str]:
    """Report learners whose work persistently differs from the other sites'."""
    for name, line in sorted(view.similarities.items()):
        if line.fault:
            yield fault_text(name, line.fault, line.similarity, line.expected, line.length, name in view.fleet.excluded)


def left(view: RunView) -> Iterator[str]:
    """Report learners that ended before the run and lost unmerged work."""
    for name, sessions in _sessions_by_name(
        view, lambda session: _lost(view, session) > LOST_SHARE_MIN * session.tokens
    ):
        lost = sum(_lost(view, session) for session in sessions)
        tokens = sum(session.tokens for session in sessions)
        why = sessions[-1].end.reason if sessions[-1].end is not None else ""
        newest = max(key for key in view.sessions if key[0] == name)
        back = view.sessions[newest] is not sessions[-1]
        if back and lost <= LOST_SHARE_MIN * sum(each.tokens for key, each in view.sessions.items() if key[0] == name):
            continue  # its later work has made the loss negligible
        who, remedy = (f"an earlier session of {name}", "; it came back, no action needed") if back else (name, "")
        yield (
            f"{who} ended early ({why}) with {lost / tokens:.1%} of its work not merged: {lost:,.0f} of "
            f"{tokens:,} tokens are lost{remedy}"
        )


def first_ones(problems: Iterable[str]) -> list[str]:
    """Return the first LISTED_MAX problems, and the number of omitted ones."""
    found = list(problems)
    more = len(found) - LISTED_MAX
    return found[:LISTED_MAX] + ([f"{more} more: see the dashboard"] if more > 0 else [])


def _described(reason: Reason | None) -> str:
    return reason.with_remedy() if reason is not None else ""


def _lost(view: RunView, session: SessionView) -> float:
    """Return a session's lost tokens, averaged over fragments by their size."""
    ended = session.end is not None and session.end.reason.code not in GOOD_ENDS
    return weighted(view, session.end.lost) if ended and session.end is not None else 0.0


def _sessions_by_name(view: RunView, matches: Callable[[SessionView], bool]) -> Iterator[tuple[str, list[SessionView]]]:
    """Yield (name, matching sessions, oldest first) for each learner that has any."""
    found: dict[str, list[SessionView]] = {}
    for (name, _), session in sorted(view.sessions.items()):
        if matches(session):
            found.setdefault(name, []).append(session)
    yield from found.items()
