"""The figures of summary.json.

Times are on the syncer's monotonic clock. There are P fragments with z_p values each, Z = sum z_p, and N regular slots.
"Published" and "settled" refer to a slot's SlotLine, which has no merged contributions if the slot is empty.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from atoll.monitor.counters import SessionView
from atoll.monitor.run_view import RunView
from atoll.protocol.messages import Version
from atoll.storage.tape.records import Record

SUMMARY_SCHEMA = 1
SECOND_NS = 1e9
BLOCK_CAUSES = ("parameters", "start", "lock", "finish")
COPY_CAUSES = ("capture", "apply")
MERGE_GAP_SLOTS = 10
OUTCOMES = ("merged", "overwritten", "lost", "pending")


def fold(lines: Iterable[Record]) -> RunView:
    """Return the read model of a whole tape."""
    view = RunView()
    for line in lines:
        view.feed(line)
    return view


def summarise(view: RunView, *, extra: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the content of summary.json. `extra` (model, data, exit ...) is appended and never replaces a figure."""
    config = view.config
    ledgers = fragment_ledgers(view)
    figures: dict[str, Any] = {
        "schema": SUMMARY_SCHEMA,
        "run_id": config.run_id if config else None,
        "mode": config.mode if config else None,
        "learners": len(sessions_by_name(view)),
        "expected_learners": config.learners if config else None,
        "seed": config.seed if config else None,
        "slots": view.slots_closed,
        "steps": view.run_steps,
        "learner_steps": view.steps,
        "wall_s": seconds(view.first_ns, view.last_ns),
        "tokens": weighted_tokens(view, ledgers),
        "token_fragments": {name: sum(row) for name, row in ledgers.items()},
        "tokens_per_s": ratio(sum(ledgers["computed"]) / max(1, view.fragments), report_span_s(view)),
        "work_ratio": None,
        "yield": ratio(sum(ledgers["merged"]), sum(ledgers["computed"])),
        "participation": participation(view),
        "blocked_s": timers_s(view, BLOCK_CAUSES, without=COPY_CAUSES),
        "copy_s": timers_s(view, COPY_CAUSES, without=None),
        "step_max_s": longest_s(session.end.step_ns_max for session in ended(view)),
        "gap_max_s": longest_s(session.end.gap_ns_max for session in ended(view)),
        "training_uptime": ratio(view.stepping.length / SECOND_NS, report_span_s(view)),
        "merge_uptime": merge_uptime(view),
        "train_loss": view.recent.mean,
        "eval_loss": view.evaluated.loss if view.evaluated else None,
        "contributions": {"missed": view.outcomes["missed"], "refused": view.outcomes["refused"]},
        "sessions": sessions_by_name(view),
        "phase": view.phase,
        "fragment_versions": [list(view.versions.get(p, Version(0, 0))) for p in range(view.fragments)],
        "versions": dict(view.run.versions) if view.run else {},
    }
    return figures | {key: value for key, value in (extra or {}).items() if key not in figures}


def ratio(part: float, whole: float) -> float | None:
    """Return part / whole, or None if whole is 0."""
    return part / whole if whole else None


def seconds(start_ns: int | None, stop_ns: int | None) -> float:
    """Return the time between two events; 0.0 if one of them never happened."""
    return 0.0 if start_ns is None or stop_ns is None else (stop_ns - start_ns) / SECOND_NS


def longest_s(times_ns: Iterable[int]) -> float | None:
    """Return the largest time; None if no session has ended, since only its end reports the times."""
    longest_ns = max(times_ns, default=None)
    return None if longest_ns is None else longest_ns / SECOND_NS


def report_span_s(view: RunView) -> float:
    """Return the time from the first ReportLine to the last, of any learner."""
    return seconds(view.first_report_ns, view.last_report_ns)


def ended(view: RunView) -> list[Any]:
    """Return the sessions with final token counts."""
    return [session for session in view.sessions.values() if session.end is not None]


def sessions_by_name(view: RunView) -> dict[str, int]:
    """Return the number of sessions of each learner: 1 unless it was restarted."""
    counts: dict[str, int] = {}
    for name, _ in view.sessions:
        counts[name] = counts.get(name, 0) + 1
    return dict(sorted(counts.items()))


def fragment_ledgers(view: RunView) -> dict[str, list[int]]:
    """Return per outcome the tokens of each fragment, over all sessions.

    computed = merged + overwritten + lost + pending. With a SessionEndLine: computed = its `tokens`, the others as in
    the line, pending = 0. Without one (the syncer died): merged = c_tokens of published contributions, computed = the
    larger of the last report's tokens and the largest merged, pending = computed - merged.
    """
    rows = {name: [0] * view.fragments for name in ("computed", *OUTCOMES)}
    for session in view.sessions.values():
        for fragment in range(view.fragments):
            for name, tokens in _outcomes(session, fragment).items():
                rows[name][fragment] += tokens
    return rows


def _outcomes(session: SessionView, fragment: int) -> dict[str, int]:
    if session.end is not None:
        end = session.end
        outcomes = {
            "merged": end.merged[fragment],
            "overwritten": end.overwritten[fragment],
            "lost": end.lost[fragment],
        }
        return {"computed": end.tokens, **outcomes}
    computed = max(session.tokens, *session.merged)
    return {"computed": computed, "merged": session.merged[fragment], "pending": computed - session.merged[fragment]}


def weighted_tokens(view: RunView, ledgers: Mapping[str, list[int]]) -> dict[str, float]:
    """Return sum_p z_p * tokens_p / Z for each outcome. `computed` is equal for all fragments and stays an integer."""
    tokens: dict[str, float] = {name: weighted(view, row) for name, row in ledgers.items()}
    tokens["computed"] = ledgers["computed"][0] if ledgers["computed"] else 0
    return tokens


def weighted(view: RunView, per_fragment: Sequence[int]) -> float:
    """Return the mean over fragments, weighted by their sizes."""
    sizes = view.run.fragment_sizes if view.run and per_fragment else ()
    return sum(size * n for size, n in zip(sizes, per_fragment, strict=True)) / sum(sizes) if sizes else 0.0


def participation(view: RunView) -> dict[str, Any]:
    """Return participation over settled regular slots t: share_t = min(1, merged in t / ready when t closed).

    Slots without a ready learner are excluded. mean: mean of share_t. lowest_fragment: the fragment with the lowest
    mean. lowest_learner: the learner with the lowest share of slots that merged it, among those that closed while it
    was ready or merged it anyway. Ties go to the lower index or name.
    """
    fragment = min(view.by_fragment, key=lambda p: (view.by_fragment[p].mean, p), default=None)
    learner = min(view.by_learner, key=lambda n: (view.by_learner[n].mean, n), default=None)
    return {
        "mean": view.participation.mean,
        "lowest_fragment": {
            "fragment": fragment,
            "value": None if fragment is None else view.by_fragment[fragment].mean,
        },
        "lowest_learner": {
            "learner": learner,
            "value": None if learner is None else view.by_learner[learner].mean,
        },
        "learners": {name: share.mean for name, share in sorted(view.by_learner.items())},
    }


def timers_s(view: RunView, always: tuple[str, ...], without: tuple[str, ...] | None) -> dict[str, float]:
    """Return SessionEndLine.blocked_ns by cause in seconds, summed over all sessions. `always` are included even if 0.

    Local copies (capture, apply) use the same timers but are not waits (R9); they are reported as copy_s. without:
    causes to exclude; None: return only `always`.
    """
    sums = dict.fromkeys(always, 0)
    for session in ended(view):
        for cause, spent_ns in session.end.blocked_ns:
            if cause in sums or (without is not None and cause not in without):
                sums[cause] = sums.get(cause, 0) + spent_ns
    return {cause: spent_ns / SECOND_NS for cause, spent_ns in sums.items()}


def merge_uptime(view: RunView) -> float | None:
    """Return the share of time without gaps of more than 10 mean slot times.

    Points: StartLine, each SlotLine of a regular slot that merged something, and the end, which is the PhaseLine
    `draining`, otherwise the last ReportLine, but not before the last merge. Mean slot time = (last merge - StartLine)
    / merges. Longer gaps between neighboring points count as downtime in full. Without merges: 0.0; without StartLine:
    None.
    """
    start_ns = view.start_ns
    stop_ns = view.drain_ns if view.drain_ns is not None else view.last_report_ns
    if start_ns is None or stop_ns is None:
        return None
    if not view.merges.count:
        return 0.0
    last_ns = view.merges.last_ns
    stop_ns = max(stop_ns, last_ns)
    if stop_ns == start_ns:
        return 1.0
    limit_ns = MERGE_GAP_SLOTS * (last_ns - start_ns) / view.merges.count
    gaps = [view.merges.first_ns - start_ns, *view.merges.gaps_ns, stop_ns - last_ns]
    return 1 - sum(gap for gap in gaps if gap > limit_ns) / (stop_ns - start_ns)
