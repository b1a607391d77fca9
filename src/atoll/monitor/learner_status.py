"""One learner at one moment."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.monitor.diagnostics import UNMERGED_ROUNDS, unmerged_slots
from atoll.monitor.history import PRESENT, YIELDED
from atoll.monitor.run_view import BROKEN_OFF, ENDED, PAUSED, RunView
from atoll.monitor.summary import ratio, seconds
from atoll.protocol.reasons import GOOD_ENDS

UNKNOWN = "unknown"
"""State of a learner whose syncer has stopped."""


@dataclass(frozen=True, slots=True)
class LearnerStatus:
    """The newest session of one learner. After the run, speeds are the last known ones."""

    name: str
    state: str
    reason: str
    since_s: float
    sessions: int
    steps: int
    step_s: float | None
    tokens_per_s: float | None
    lag_slots: int | None
    """Slots since its last merge; None if it is not ready."""
    merged: float | None
    """Share of merges that included this learner while it was ready."""
    last_outcome: str
    token_share: float | None
    """Its share of all computed tokens."""
    weight_share: float | None
    """Its share of the weight of all merges."""
    merge_steps: float | None
    """Mean number of its own steps between two merges of a fragment."""
    similarity: float | None
    """Mean cosine between its work and the other sites' in the newest round."""


def learner_status(view: RunView, name: str, all_weight: float) -> LearnerStatus:
    """Return the status of one learner. all_weight: the weight of all merges."""
    sessions = sorted(key for key in view.sessions if key[0] == name)
    session = view.sessions[sessions[-1]]
    spans = view.history.spans.get(name, [])
    since_ns = spans[-1].start_ns if spans else view.last_ns or 0
    share = view.by_learner.get(name)
    stepping = session.state in PRESENT or view.phase in ENDED
    # Without a syncer, nobody monitors the learners.
    state = UNKNOWN if view.phase in (PAUSED, BROKEN_OFF) and session.state in PRESENT else session.state
    state = YIELDED if state == "ended" and spans and spans[-1].state == YIELDED else state
    return LearnerStatus(
        name,
        state,
        str(spans[-1].reason) if spans else "",
        seconds(since_ns, view.last_ns),
        len(sessions),
        view.totals["steps", name],
        session.step_ns / 1e9 if session.step_ns and stepping else None,
        session.tokens_per_s if session.step_ns and stepping else None,
        unmerged_slots(view, session) if state == "ready" else None,
        share.mean if share is not None else None,
        session.last_outcome,
        ratio(view.totals["tokens", name], view.tokens),
        ratio(view.weights.get(name, 0.0), all_weight),
        ratio(view.totals["merged steps", name], view.totals["merged contributions", name]),
        view.similarities[name].similarity if name in view.similarities else None,
    )


def takes_part(view: RunView, learner: LearnerStatus) -> bool:
    """Whether a learner's work reaches the model, or the learner has ended as planned."""
    if learner.state == "ended":
        return view.history.reason_of(learner.name).code in GOOD_ENDS
    recent = learner.lag_slots is not None and learner.lag_slots < UNMERGED_ROUNDS * view.fragments
    return learner.state == "ready" and recent
