"""A run at one moment."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.common.units import count
from atoll.monitor.counters import SessionView
from atoll.monitor.diagnostics import findings, unmerged_slots
from atoll.monitor.history import PRESENT, YIELDED, SlotRow
from atoll.monitor.recent import mean, newest, window
from atoll.monitor.run_view import BROKEN_OFF, ENDED, PAUSED, RunView
from atoll.monitor.summary import ratio, report_span_s, seconds

UNKNOWN = "unknown"
"""State of a learner whose syncer has stopped."""
LISTED_MAX = 3
"""Number of closed, unsettled slots that are listed."""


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


@dataclass(frozen=True, slots=True)
class ShardStatus:
    """One of several shards."""

    shard: int
    share: float
    """Share of the model's bytes."""
    away_s: float | None
    """Seconds since it disconnected; None if it is connected."""


@dataclass(frozen=True, slots=True)
class Status:
    """State of the whole run. Times are in seconds."""

    run_id: str
    mode: str
    data: str
    """shared | private | weighted; empty until a learner has trained."""
    phase: str
    slot: int
    slots: int | None
    """None if a token budget sets the length."""
    progress: float
    position: str
    """The progress in words."""
    elapsed_s: float
    left_s: float | None
    tokens: int
    tokens_per_s: float | None
    """Total speed of the ready learners; after the run, the mean speed."""
    loss: float | None
    """Training loss over the newest tenth of all tokens."""
    evaluated: float | None
    """Newest number of `atoll run --eval`."""
    kept: float | None
    """Merged / computed tokens so far, summed over fragments."""
    participation: float | None
    received_gb_per_hour: float | None
    sent_gb_per_hour: float | None
    """The syncer's recent traffic, without retries and without whole downloads of learners that join or lag."""
    upload_bits: float | None
    """Mean bits per parameter of recent contributions."""
    exchange: str
    """The interval and the bits of updates in words."""
    checkpoint_age_s: float | None
    """None before the first checkpoint, and while the run has no syncer."""
    syncer_restarts: int
    """Number of syncer restarts, including takeovers and resumes after a pause."""
    learners: list[LearnerStatus]
    shards: list[ShardStatus]
    """Empty if the syncer itself stores the model."""
    slots_now: list[str]
    """Descriptions of the current slot and of those being merged."""
    warnings: list[str]


def status(view: RunView) -> Status:
    """Return the status after the newest line of the view."""
    weight = sum(view.weights.values())
    computed = view.tokens * view.fragments
    learners = [_learner(view, name, weight) for name in sorted({name for name, _ in view.sessions})]
    return Status(
        view.run_id,
        view.mode,
        view.fleet.data,
        view.phase,
        view.slots_closed,
        view.slots,
        view.progress,
        view.position,
        seconds(view.first_ns, view.last_ns),
        left_s(view),
        view.tokens,
        _tokens_per_s(view, learners),
        view.recent.mean,
        view.evaluated,
        min(1.0, view.merged_fragments / computed) if computed else None,
        view.participation.mean,
        *_gb_per_hour(view),
        _upload_bits(view),
        view.exchange,
        view.checkpoint_age_s,
        view.syncer_restarts,
        learners,
        _shards(view),
        slots_now(view),
        [finding.text for finding in findings(view)],
    )


def _gb_per_hour(view: RunView) -> tuple[float | None, float | None]:
    rows = [row for row in window(view).rows if row.closed_ns]
    hours = seconds(rows[0].closed_ns, rows[-1].closed_ns) / 3600 if rows else 0.0
    received, sent = sum(row.received_bytes for row in rows[1:]), sum(row.sent_bytes for row in rows[1:])
    return ratio(received / 1e9, hours), ratio(sent / 1e9, hours)


def _upload_bits(view: RunView) -> float | None:
    rows, sizes = newest(view, view.fragments), view.run.fragment_sizes if view.run is not None else ()
    values = sum(len(row.merged) * sizes[row.fragment] for row in rows)
    return ratio(8 * sum(row.received_bytes for row in rows), values)


def _shards(view: RunView) -> list[ShardStatus]:
    shares, away = view.run.shard_shares if view.run is not None else (), view.shards_away
    return [
        ShardStatus(shard, part, seconds(away[shard], view.last_ns) if shard in away else None)
        for shard, part in enumerate(shares)
    ]


def _tokens_per_s(view: RunView, learners: list[LearnerStatus]) -> float | None:
    if view.phase in ENDED:
        return ratio(view.tokens, report_span_s(view))
    rates = [row.tokens_per_s for row in learners if row.state == "ready" and row.tokens_per_s]
    return sum(rates) if rates else None


def left_s(view: RunView) -> float | None:
    """Estimate the remaining time from the pace of the newest slots."""
    rows = [row for row in window(view).rows if row.closed_ns]
    if view.phase != "running" or not rows or rows[-1].progress <= rows[0].progress:
        return None
    return (1 - view.progress) / (rows[-1].progress - rows[0].progress) * seconds(rows[0].closed_ns, rows[-1].closed_ns)


def _learner(view: RunView, name: str, all_weight: float) -> LearnerStatus:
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


# ------------------------------------------------------------ descriptions of slots


def slots_now(view: RunView) -> list[str]:
    """Describe what the run is waiting for."""
    if view.phase == "waiting" and view.config is not None and not view.seeded:
        return [_seeding(view)]
    if view.phase == "waiting":
        missing = view.config.learners - len(view.ready()) if view.config else 0
        return [f"waiting for {count(missing, 'more learner')}"] if missing > 0 else []
    if view.phase != "running":
        return [f"the run is {view.phase}: {view.end_reason}" if view.end_reason else f"the run is {view.phase}"]
    assert view.config is not None
    lines = [_collecting(view.history.slots[slot]) for slot in view.unsettled()[-LISTED_MAX:]]
    current = view.history.slots.get(view.reached)
    if current is not None and not current.closed_ns:
        lines.append(_grace(current))
    elif view.progress < 1:
        lines.append(_open(view, view.reached + 1))
    return lines


def _seeding(view: RunView) -> str:
    """Name the learners that may upload version 0."""
    if view.seeding_notice:
        return view.seeding_notice
    over = {key for key, session in view.sessions.items() if session.state not in PRESENT}
    admitted = sorted(name for name, _ in view.granted - over)
    if not admitted:
        return "waiting for the model's first parameters: no learner is online"
    names = ", ".join(admitted[:LISTED_MAX]) + (
        f" and {len(admitted) - LISTED_MAX} more" if len(admitted) > LISTED_MAX else ""
    )
    return f"waiting for the model's first parameters from {'' if len(admitted) == 1 else 'one of '}{names}"


def _collecting(row: SlotRow) -> str:
    who = " ".join(row.participants) or "no learner"
    return f"slot {row.slot} (fragment {row.fragment}) is closed: receiving and merging contributions of {who}"


def _grace(row: SlotRow) -> str:
    return (
        f"slot {row.slot} (fragment {row.fragment}) has its quorum of {row.needed} and waits up to "
        f"{row.grace_ns / 1e6:.0f} ms for the other {max(0, row.ready - row.needed)}"
    )


def _open(view: RunView, slot: int) -> str:
    """Describe how many steps each learner needs to reach the slot."""
    assert view.config is not None
    goal = view.run_steps + view.stretch * view.config.slot_steps
    ready: list[tuple[str, SessionView]] = [
        (n, session) for (n, _), session in view.sessions.items() if session.state == "ready"
    ]
    ready_for_slot = sorted(name for name, session in ready if session.clock >= goal)
    if not ready:
        return f"slot {slot} waits for a learner: none is ready"
    behind = ", ".join(
        f"{name} {goal - max(session.clock, view.run_steps)}" for name, session in sorted(ready) if session.clock < goal
    )
    name = f"slot {slot} (fragment {view.config.fragment_of(slot)})"
    return f"{name} is open: {len(ready_for_slot)} of {len(ready)} learners reached it; steps to go: {behind or 'none'}"


def recent_waits(view: RunView) -> str:
    """Return the mean waits of the newest slots in ms."""
    rows = newest(view, 2 * view.fragments)
    figures = {
        "quorum": mean([row.quorum_wait_ns for row in rows]),
        "grace": mean([row.waited_ns for row in rows]),
        "collect": mean([row.collect_ns for row in rows]),
        "merge": mean([row.merge_ns for row in rows]),
    }
    return ", ".join(f"{name} {value / 1e6:.0f} ms" for name, value in figures.items() if value is not None)
