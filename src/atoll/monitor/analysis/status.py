"""The status of a run at one moment, as `atoll status` shows it."""

from dataclasses import dataclass, field

from atoll.monitor.analysis.diagnostics import findings
from atoll.monitor.analysis.finding import Finding
from atoll.monitor.analysis.headline import Health, headline
from atoll.monitor.analysis.learner_status import LearnerStatus, learner_status
from atoll.monitor.analysis.recent import newest_rows, window
from atoll.monitor.analysis.summary import ratio, report_span_s, seconds_between
from atoll.monitor.view.history import SlotRow
from atoll.monitor.view.lineage import Lineage
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.states import ObservedPhase, ObservedState
from atoll.storage.directory.terms import StandbyState

STAGES_MAX = 16
HOW_TO_CONTINUE = {
    ObservedPhase.PAUSED: "to continue the run, repeat the command that started it, with --run RUN",
    ObservedPhase.INTERRUPTED: (
        "the syncer was killed, or its machine failed; `atoll export RUN --to DIR` saves the merged model, and the "
        "command that started it, with --run RUN, continues the run"
    ),
}


@dataclass(frozen=True, slots=True)
class ShardStatus:
    """One of several shards."""

    shard: int
    share: float
    """Share of the model's bytes."""
    away_s: float | None
    """Seconds since it disconnected; None if it is connected."""


@dataclass(frozen=True, slots=True)
class RunStatus:
    """The state of the whole run. This is the format of `atoll status --json`."""

    headline: str
    """Whether the run is healthy, in one sentence."""
    level: Health
    run_id: str
    mode: str
    data: str
    """The kind of data: shared, private or weighted. Empty until a learner has trained."""
    phase: ObservedPhase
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
    """Training loss over the newest tenth of the tokens, without those that a rollback has undone."""
    evaluated: float | None
    """Newest result of `atoll eval`."""
    evaluated_at: float | None
    """Progress of the run at the evaluated model."""
    kept: float | None
    """Share of all computed tokens that was merged."""
    participation: float | None
    received_gb_per_hour: float | None
    sent_gb_per_hour: float | None
    """The syncer's recent traffic. Both figures leave out retries, and downloads of the whole model."""
    upload_bits: float | None
    """Mean bits per parameter of recent contributions."""
    exchange: str
    """The current precision and interval, such as "4-bit downloads, interval 24"."""
    checkpoint_age_s: float | None
    """None before the first checkpoint, if the newest is lost, and while the run has no syncer."""
    syncer_restarts: int
    """Number of syncer restarts, including takeovers and resumes after a plain pause."""
    learners: list[LearnerStatus]
    shards: list[ShardStatus]
    """Empty if the syncer itself stores the model."""
    standby: bool | None
    """Whether a standby is waiting; None if that is unknown, or the run is paused or over."""
    warnings: list[str]
    stages: list[str] = field(default_factory=list)
    """The newest changes of the plan, oldest first."""
    plan: str = ""
    """The run's plan in words, with any `lr-scale`."""
    site_changes: list[str] = field(default_factory=list)
    """How the batch and the optimizer of each kind of site differ from its script."""
    is_fork: bool = False
    """If so, `tokens` leaves out those of its parent."""


def status(view: RunView) -> RunStatus:
    """Return the status after the newest line of the view."""
    total_weight = sum(view.merges.weight_by_learner.values())
    learners = [learner_status(view, name, total_weight) for name in view.learner_names]
    found = findings(view)
    level, text = headline(view, found)
    evaluated = view.evaluated
    received_gb_per_hour, sent_gb_per_hour = _gb_per_hour(view)
    return RunStatus(
        headline=text,
        level=level,
        run_id="" if view.config is None else view.config.run_id,
        mode="" if view.config is None else view.config.mode,
        data=view.fleet.data,
        phase=view.phase,
        slot=view.progress.closed_slot,
        slots=view.total_slots,
        progress=view.timeline.progress,
        position=view.position,
        elapsed_s=seconds_between(view.first_ns, view.last_ns),
        left_s=remaining_s(view),
        tokens=view.work.tokens,
        tokens_per_s=_tokens_per_s(view, learners),
        loss=_training_loss(view),
        evaluated=None if evaluated is None else evaluated.loss,
        evaluated_at=None if evaluated is None else evaluated.progress,
        kept=_merged_share(view),
        participation=view.participation.overall.mean,
        received_gb_per_hour=received_gb_per_hour,
        sent_gb_per_hour=sent_gb_per_hour,
        upload_bits=_upload_bits(view),
        exchange=view.exchange,
        checkpoint_age_s=view.checkpoint_age_s,
        syncer_restarts=view.lifecycle.syncer_restarts,
        learners=learners,
        shards=_shards(view),
        standby=_has_standby(view),
        warnings=_warnings(view, found),
        stages=[f"slot {line.slot}: {line.text}" for line in view.stages[-STAGES_MAX:]],
        is_fork=view.config is not None and view.config.is_fork,
        plan=view.plan_text,
        site_changes=list(view.site_changes),
    )


def remaining_s(view: RunView) -> float | None:
    """Estimate the remaining time from the pace of the newest slots. Without a learner, the run has no pace."""
    if view.phase is not ObservedPhase.RUNNING or not view.ready_names():
        return None
    rows = _rows_at_current_pace(view)
    if not rows or rows[-1].progress <= rows[0].progress:
        return None
    recent_progress = rows[-1].progress - rows[0].progress
    recent_s = seconds_between(rows[0].closed_ns, rows[-1].closed_ns)
    return (1 - view.timeline.progress) / recent_progress * recent_s


def _rows_at_current_pace(view: RunView) -> list[SlotRow]:
    """Return the newest slots since the last pause or wait, and since an extension has lowered the progress."""
    rows: list[SlotRow] = []
    for row in window(view).rows:
        if rows and row.progress < rows[-1].progress:
            rows.clear()
        if row.closed_ns > view.alerts.unblocked_ns:
            rows.append(row)
    return rows


def _training_loss(view: RunView) -> float | None:
    has_undone_training = any(first < last for first, last in view.history.undone_spans())
    return Lineage(view.history).recent_loss() if has_undone_training else view.work.recent_loss.mean


def _has_standby(view: RunView) -> bool | None:
    if view.standby is None or view.phase in (ObservedPhase.OVER, ObservedPhase.PAUSED):
        return None
    return view.standby is StandbyState.WAITING


def _warnings(view: RunView, found: list[Finding]) -> list[str]:
    texts = [finding.text for finding in found]
    needs_restart = view.phase.is_suspended and view.lifecycle.pause_cause is None and not view.is_unstarted_fork
    return [HOW_TO_CONTINUE[view.phase], *texts] if needs_restart else texts


def _merged_share(view: RunView) -> float | None:
    computed = view.work.tokens * view.fragments
    return min(1.0, view.merges.fragment_tokens / computed) if computed else None


def _gb_per_hour(view: RunView) -> tuple[float | None, float | None]:
    """Return the rates at which the syncer has recently received and sent payloads."""
    rows = [row for row in window(view).rows if row.closed_ns]
    hours = seconds_between(rows[0].closed_ns, rows[-1].closed_ns) / 3600 if rows else 0.0
    received_bytes = sum(row.received_bytes for row in rows[1:])
    sent_bytes = sum(row.sent_bytes for row in rows[1:])
    return ratio(received_bytes / 1e9, hours), ratio(sent_bytes / 1e9, hours)


def _upload_bits(view: RunView) -> float | None:
    rows = newest_rows(view, view.fragments)
    sizes = view.run.fragment_sizes if view.run is not None else ()
    uploaded_values = sum(len(row.merged) * sizes[row.fragment] for row in rows)
    uploaded_bits = 8 * sum(row.received_bytes for row in rows)
    return ratio(uploaded_bits, uploaded_values)


def _shards(view: RunView) -> list[ShardStatus]:
    if view.run is None:
        return []
    shards = []
    for shard, share in enumerate(view.run.shard_shares):
        since_ns = view.alerts.shard_offline_since_ns.get(shard)
        away_s = None if since_ns is None else seconds_between(since_ns, view.last_ns)
        shards.append(ShardStatus(shard, share, away_s))
    return shards


def _tokens_per_s(view: RunView, learners: list[LearnerStatus]) -> float | None:
    if not view.phase.has_syncer:
        return ratio(view.work.tokens, report_span_s(view))
    ready = [learner for learner in learners if learner.state is ObservedState.READY]
    rates = [learner.tokens_per_s for learner in ready if learner.tokens_per_s]
    return sum(rates) if rates else None
