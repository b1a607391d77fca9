"""A run at one moment."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.monitor.diagnostics import findings
from atoll.monitor.headline import headline
from atoll.monitor.learner_status import LearnerStatus, learner_status
from atoll.monitor.recent import newest, window
from atoll.monitor.run_view import BROKEN_OFF, ENDED, PAUSED, RunView
from atoll.monitor.summary import ratio, report_span_s, seconds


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

    headline: str
    """Whether the run is healthy, in one sentence."""
    level: str
    """good | busy | bad."""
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
    evaluated_at: float | None
    """Newest result of `atoll eval`, and the progress at its model."""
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
    standby: bool | None
    """Whether a standby is waiting; None if that is unknown, or the run is over."""
    warnings: list[str]


def status(view: RunView) -> Status:
    """Return the status after the newest line of the view."""
    weight = sum(view.weights.values())
    computed = view.tokens * view.fragments
    learners = [learner_status(view, name, weight) for name in sorted({name for name, _ in view.sessions})]
    level, sentence = headline(view, learners)
    how_to_continue = [view.end_reason] * (view.phase in (PAUSED, BROKEN_OFF))
    return Status(
        sentence,
        level,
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
        view.evaluated.loss if view.evaluated else None,
        view.evaluated.progress if view.evaluated else None,
        min(1.0, view.merged_fragments / computed) if computed else None,
        view.participation.mean,
        *_gb_per_hour(view),
        _upload_bits(view),
        view.exchange,
        view.checkpoint_age_s,
        view.syncer_restarts,
        learners,
        _shards(view),
        None if view.phase == "over" else view.has_standby,
        [*how_to_continue, *(finding.text for finding in findings(view))],
    )


def _gb_per_hour(view: RunView) -> tuple[float | None, float | None]:
    rows = [row for row in window(view).rows if row.closed_ns]
    hours = seconds(rows[0].closed_ns, rows[-1].closed_ns) / 3600 if rows else 0.0
    received = sum(row.received_bytes for row in rows[1:])
    sent = sum(row.sent_bytes for row in rows[1:])
    return ratio(received / 1e9, hours), ratio(sent / 1e9, hours)


def _upload_bits(view: RunView) -> float | None:
    rows = newest(view, view.fragments)
    sizes = view.run.fragment_sizes if view.run is not None else ()
    values = sum(len(row.merged) * sizes[row.fragment] for row in rows)
    return ratio(8 * sum(row.received_bytes for row in rows), values)


def _shards(view: RunView) -> list[ShardStatus]:
    shares = view.run.shard_shares if view.run is not None else ()
    away = view.shards_away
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
