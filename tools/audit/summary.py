"""Recounts the figures of summary.json from the tape (docs/reference/summary-json.md)."""

import math
from collections import defaultdict
from itertools import pairwise
from typing import Any

from tools.audit.run import Run, Session, session_of

WAIT_CAUSES = ("parameters", "start", "lock", "finish")
LOSS_TOKENS_SHARE = 0.1
"""The training loss is the mean over this last share of the tokens."""


def recount(run: Run) -> dict[str, Any]:
    """Return the figures, with the names and the nesting of summary.json."""
    ends = run.session_ends.values()
    reports = run.of_kind("reportline")
    training_s = (reports[-1]["now_ns"] - reports[0]["now_ns"]) / 1e9
    counts = _token_counts(run)
    closed_slots = [line["slot"] for line in run.of_kind("closedline") if line["slot"] <= run.final_round["slot"]]
    waits = [wait for end in ends for wait in end["blocked_ns"]]
    causes = {*WAIT_CAUSES, *(name for name, _ in waits)} - {"capture", "apply"}
    returned = [outcome for line in run.of_kind("recoveredline") for outcome in line["returned"]]
    outcomes = [line["outcome"] for line in run.of_kind("outcomeline") + returned]
    return {
        "mode": run.settings["mode"],
        "seed": run.settings["seed"],
        "expected_learners": run.plan["sites"],
        "learners": len({name for name, _ in run.session_ends}),
        "slots": max(closed_slots, default=0),
        "steps": max((line["steps"] for line in run.of_kind("quorumline")), default=0),
        "work_ratio": None,
        "token_fragments": {outcome: sum(by_fragment) for outcome, by_fragment in counts.items()},
        "tokens": {outcome: _mean_over_fragments(run, by_fragment) for outcome, by_fragment in counts.items()},
        "yield": sum(counts["merged"]) / sum(counts["computed"]),
        "wall_s": (run.lines[-1]["now_ns"] - run.lines[0]["now_ns"]) / 1e9,
        "tokens_per_s": counts["computed"][0] / training_s,
        "blocked_s": {cause: sum(ns for name, ns in waits if name == cause) / 1e9 for cause in causes},
        "contributions": {"missed": outcomes.count("missed"), "refused": outcomes.count("refused")},
        "step_max_s": max(end["step_ns_max"] for end in ends) / 1e9,
        "train_loss": _train_loss(run),
        "training_uptime": _union_ns(_stepping_spans(run)) / 1e9 / training_s,
        "merge_uptime": _merge_uptime(run),
        "participation": participation(run),
    }


def _token_counts(run: Run) -> dict[str, list[int]]:
    """Return the tokens of each outcome, by fragment."""
    ends = run.session_ends.values()
    counts = {}
    for outcome in ("merged", "overwritten", "lost"):
        counts[outcome] = [sum(end[outcome][fragment] for end in ends) for fragment in range(run.fragment_count)]
    counts["computed"] = [sum(end["tokens"] for end in ends)] * run.fragment_count
    counts["pending"] = [0] * run.fragment_count
    return counts


def _mean_over_fragments(run: Run, values: list[int]) -> float:
    sizes = run.parameter_counts
    return sum(size * value for size, value in zip(sizes, values, strict=True)) / sum(sizes)


def participation(run: Run) -> dict[str, Any]:
    """Return the mean share of the ready learners in a merge, and the fragment and learner with the lowest share."""
    states: dict[Session, str] = {}
    ready_at_slot: dict[int, list[str]] = {}
    by_fragment = defaultdict(list)
    by_learner = defaultdict(list)
    for line in run.lines:
        if line["kind"] == "memberline":
            states[session_of(line)] = line["state"]
        elif line["kind"] == "closedline":
            ready_at_slot[line["slot"]] = [name for (name, _), state in states.items() if state == "ready"]
        elif line["kind"] == "slotline" and line["slot"] in run.regular_slots:
            ready = ready_at_slot.get(line["slot"], [])
            merged = {session_of(contribution)[0] for contribution in line["merged"]}
            if ready:
                by_fragment[line["fragment"]].append(min(1.0, len(merged) / len(ready)))
            for name in merged.union(ready):
                by_learner[name].append(float(name in merged))
    shares = [share for fragment_shares in by_fragment.values() for share in fragment_shares]
    return {
        "mean": sum(shares) / len(shares),
        "lowest_fragment": _lowest_mean("fragment", by_fragment),
        "lowest_learner": _lowest_mean("learner", by_learner),
    }


def _lowest_mean(label: str, shares_by_key: dict[Any, list[float]]) -> dict[str, Any]:
    means = {key: sum(shares) / len(shares) for key, shares in shares_by_key.items()}
    lowest = min(sorted(means), key=lambda key: round(means[key], 9))
    return {label: lowest, "value": means[lowest]}


def _train_loss(run: Run) -> float:
    increments = _loss_increments(run)
    wanted_tokens = LOSS_TOKENS_SHARE * sum(tokens for tokens, _ in increments)
    tokens_left = wanted_tokens
    total = 0.0
    for tokens, loss_sum in reversed(increments):
        if tokens > 0:
            share = min(1.0, max(0.0, tokens_left / tokens))
            total += share * loss_sum
            tokens_left -= share * tokens
    return total / wanted_tokens


def _loss_increments(run: Run) -> list[tuple[int, float]]:
    """Return the new tokens and their loss sum for each report of a learner that was not excluded."""
    totals: dict[Session, tuple[int, float]] = {}
    excluded = []
    increments = []
    for line in run.lines:
        if line["kind"] == "fleetline":
            excluded = line["excluded"]
        elif line["kind"] in ("reportline", "sessionendline"):
            session = session_of(line)
            tokens, loss_sum = totals.get(session, (0, 0.0))
            totals[session] = (line["tokens"], line["loss_sum"])
            if session[0] not in excluded:
                increments.append((line["tokens"] - tokens, line["loss_sum"] - loss_sum))
    return increments


def _stepping_spans(run: Run) -> list[tuple[int, int]]:
    """Return the start and end of each time in which a learner made steps. A long silence counts only in part."""
    newest_reports = {}
    totals: dict[Session, tuple[int, int]] = defaultdict(lambda: (0, 0))
    spans = []
    for report in run.of_kind("reportline"):
        session = session_of(report)
        previous = newest_reports.setdefault(session, report)
        new_steps = report["steps"] - previous["steps"]
        if new_steps <= 0:
            continue
        newest_reports[session] = report
        span_ns = report["now_ns"] - previous["now_ns"]
        total_ns, total_steps = totals[session]
        if total_steps:
            span_ns = min(span_ns, max(run.settings["liveness_timeout_ns"], 4 * new_steps * total_ns // total_steps))
        totals[session] = (total_ns + span_ns, total_steps + new_steps)
        spans.append((report["now_ns"] - span_ns, report["now_ns"]))
    return spans


def _union_ns(spans: list[tuple[int, int]]) -> float:
    total_ns = 0.0
    covered_until_ns = -math.inf
    for start_ns, stop_ns in sorted(spans):
        total_ns += max(0, stop_ns - max(start_ns, covered_until_ns))
        covered_until_ns = max(covered_until_ns, stop_ns)
    return total_ns


def _merge_uptime(run: Run) -> float:
    """Return the share of the time outside of gaps between merges that are ten times as long as usual."""
    start_ns = run.of_kind("startline")[0]["now_ns"]
    merges_ns = [
        line["now_ns"] for line in run.of_kind("slotline") if line["merged"] and line["slot"] in run.regular_slots
    ]
    if not merges_ns:
        return 0.0
    stop_ns = max(run.final_round["now_ns"], merges_ns[-1])
    usual_gap_ns = (merges_ns[-1] - start_ns) / len(merges_ns)
    gaps_ns = [later - earlier for earlier, later in pairwise([start_ns, *merges_ns, stop_ns])]
    return 1 - sum(gap_ns for gap_ns in gaps_ns if gap_ns > 10 * usual_gap_ns) / (stop_ns - start_ns)
