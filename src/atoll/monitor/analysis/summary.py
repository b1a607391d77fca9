"""Computes the metrics in summary.json. Times are on the syncer's monotonic clock.

Every token is computed once, but merged once per fragment. So tokens are counted for each fragment, and a single number
is their mean, weighted by the sizes of the fragments.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from atoll.monitor.analysis.recipe_comparison import compare_with_recipe
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.sessions import SessionView
from atoll.protocol.messages import Version
from atoll.storage.tape.records import SessionEndLine

SUMMARY_SCHEMA = 1
SECOND_NS = 1e9
WAIT_CAUSES = ("parameters", "start", "lock", "finish")
"""Causes of a learner's waits that the summary lists even if they took no time."""
COPY_CAUSES = ("capture", "apply")
"""Learners report these local copies among their waits. The summary lists them separately."""
MERGE_GAP_SLOTS = 10
OUTCOMES = ("merged", "overwritten", "lost", "pending")


def summarise(view: RunView, *, extra: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the content of summary.json. The entries of `extra` are appended, and never replace a metric."""
    config = view.config
    ledgers = fragment_ledgers(view)
    ends = _session_ends(view)
    blocked_s = _blocked_s_by_cause(ends)
    session_counts = _session_counts(view)
    recipe = compare_with_recipe(view)
    summary: dict[str, Any] = {
        "schema": SUMMARY_SCHEMA,
        "run_id": config.run_id if config else None,
        "mode": config.mode if config else None,
        "learners": len(session_counts),
        "expected_learners": view.plan.sites if config else None,
        "seed": config.seed if config else None,
        "slots": view.progress.closed_slot,
        "steps": view.timeline.steps,
        "learner_steps": view.work.steps,
        "wall_s": seconds_between(view.first_ns, view.last_ns),
        "tokens": weighted_tokens(view, ledgers),
        "token_fragments": {outcome: sum(ledger) for outcome, ledger in ledgers.items()},
        "tokens_per_s": ratio(sum(ledgers["computed"]) / max(1, view.fragments), report_span_s(view)),
        "recipe": None if recipe is None else recipe._asdict(),
        "stages": [{"slot": line.slot, "progress": line.progress, "text": line.text} for line in view.stages],
        "work_ratio": None,
        "yield": ratio(sum(ledgers["merged"]), sum(ledgers["computed"])),
        "participation": participation(view),
        "blocked_s": {cause: time_s for cause, time_s in blocked_s.items() if cause not in COPY_CAUSES},
        "copy_s": {cause: blocked_s.get(cause, 0.0) for cause in COPY_CAUSES},
        "step_max_s": _longest_s([end.step_ns_max for end in ends]),
        "gap_max_s": _longest_s([end.gap_ns_max for end in ends]),
        "training_uptime": ratio(view.work.training_time.length / SECOND_NS, report_span_s(view)),
        "merge_uptime": _merge_uptime(view),
        "train_loss": view.work.recent_loss.mean,
        "eval_loss": view.evaluated.loss if view.evaluated else None,
        "contributions": _unmerged_counts(view),
        "sessions": session_counts,
        "phase": view.phase.value,
        "fragment_versions": [list(view.merges.versions.get(index, Version(0, 0))) for index in range(view.fragments)],
        "versions": dict(view.run.versions) if view.run else {},
    }
    for key, value in (extra or {}).items():
        summary.setdefault(key, value)
    return summary


def ratio(part: float, whole: float) -> float | None:
    """Return part / whole, or None if whole is 0."""
    return part / whole if whole else None


def seconds_between(start_ns: int | None, stop_ns: int | None) -> float:
    """Return the time between two events; 0.0 if one of them never happened."""
    return 0.0 if start_ns is None or stop_ns is None else (stop_ns - start_ns) / SECOND_NS


def report_span_s(view: RunView) -> float:
    """Return the time from the first report of any learner to the last."""
    return seconds_between(view.work.first_report_ns, view.work.last_report_ns)


def fragment_ledgers(view: RunView) -> dict[str, list[int]]:
    """Return token counts per fragment, for "computed" and for each of OUTCOMES. The outcomes add up to "computed"."""
    ledgers = {outcome: [0] * view.fragments for outcome in ("computed", *OUTCOMES)}
    for session in view.sessions.values():
        for fragment in range(view.fragments):
            for outcome, tokens in _tokens_by_outcome(session, fragment).items():
                ledgers[outcome][fragment] += tokens
    return ledgers


def _tokens_by_outcome(session: SessionView, fragment: int) -> dict[str, int]:
    end = session.end
    if end is not None:
        return {
            "computed": end.tokens,
            "merged": end.merged[fragment],
            "overwritten": end.overwritten[fragment],
            "lost": end.lost[fragment],
        }
    merged_tokens = session.outcomes.merged_tokens
    computed = max(session.tokens, *merged_tokens)  # A merge may be newer than the session's last report.
    return {"computed": computed, "merged": merged_tokens[fragment], "pending": computed - merged_tokens[fragment]}


def weighted_tokens(view: RunView, ledgers: Mapping[str, list[int]]) -> dict[str, float]:
    """Reduce each ledger to one number. The computed tokens are equal for all fragments, and stay an integer."""
    tokens: dict[str, float] = {outcome: mean_over_fragments(view, ledger) for outcome, ledger in ledgers.items()}
    tokens["computed"] = ledgers["computed"][0] if ledgers["computed"] else 0
    return tokens


def mean_over_fragments(view: RunView, per_fragment: Sequence[int]) -> float:
    """Return the mean of one value per fragment, weighted by the sizes of the fragments."""
    if view.run is None or not per_fragment:
        return 0.0
    sizes = view.run.fragment_sizes
    return sum(size * value for size, value in zip(sizes, per_fragment, strict=True)) / sum(sizes)


def participation(view: RunView) -> dict[str, Any]:
    """Return the mean share of the ready learners that a slot has merged, and the worst fragment and learner.

    Only settled regular slots with a ready learner count. A learner's share is taken over the slots that closed while
    it was ready, or that merged it anyway. Ties go to the lower index or name.
    """
    by_fragment = {fragment: share.mean for fragment, share in view.participation.by_fragment.items()}
    by_learner = {name: share.mean for name, share in sorted(view.participation.by_learner.items())}
    fragment = _lowest_of(by_fragment)
    learner = _lowest_of(by_learner)
    return {
        "mean": view.participation.overall.mean,
        "lowest_fragment": {"fragment": fragment, "value": None if fragment is None else by_fragment[fragment]},
        "lowest_learner": {"learner": learner, "value": None if learner is None else by_learner[learner]},
        "learners": by_learner,
    }


def _lowest_of[Key: (int, str)](means: dict[Key, float | None]) -> Key | None:
    # Equal means differ in their last bits if their terms came in another order.
    return min(means, key=lambda key: (round(means[key] or 0.0, 9), key), default=None)


def _session_ends(view: RunView) -> list[SessionEndLine]:
    return [session.end for session in view.sessions.values() if session.end is not None]


def _session_counts(view: RunView) -> dict[str, int]:
    """Return the number of sessions of each learner: 1 unless it was restarted."""
    counts = Counter(name for name, _ in view.sessions)
    return dict(sorted(counts.items()))


def _unmerged_counts(view: RunView) -> dict[str, int]:
    return {"missed": view.merges.missed_by_learner.total(), "refused": view.merges.refused_by_learner.total()}


def _longest_s(times_ns: Sequence[int]) -> float | None:
    return max(times_ns) / SECOND_NS if times_ns else None


def _blocked_s_by_cause(ends: Sequence[SessionEndLine]) -> dict[str, float]:
    """Return for how long Atoll has blocked training, summed over these sessions."""
    sums_ns = dict.fromkeys(WAIT_CAUSES, 0)
    for end in ends:
        for cause, spent_ns in end.blocked_ns:
            sums_ns[cause] = sums_ns.get(cause, 0) + spent_ns
    return {cause: spent_ns / SECOND_NS for cause, spent_ns in sums_ns.items()}


def _merge_uptime(view: RunView) -> float | None:
    """Return the share of the training time in which merging went on; None before training has begun.

    A gap between two merges counts as downtime, in full, if it is longer than MERGE_GAP_SLOTS mean gaps. So do the
    gaps before the first merge and after the last.
    """
    start_ns = view.lifecycle.start_ns
    stop_ns = view.lifecycle.drain_ns if view.lifecycle.drain_ns is not None else view.work.last_report_ns
    if start_ns is None or stop_ns is None:
        return None
    merges = view.merges.times
    if not merges.count:
        return 0.0
    stop_ns = max(stop_ns, merges.last_ns)
    if stop_ns == start_ns:
        return 1.0
    limit_ns = MERGE_GAP_SLOTS * (merges.last_ns - start_ns) / merges.count
    gaps_ns = [merges.first_ns - start_ns, *merges.gaps_ns, stop_ns - merges.last_ns]
    downtime_ns = sum(gap_ns for gap_ns in gaps_ns if gap_ns > limit_ns)
    return 1 - downtime_ns / (stop_ns - start_ns)
