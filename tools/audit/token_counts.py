"""Checks each session's token counts against the merges and against its own step log."""

import json
import math
from collections import Counter
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tools.audit.checks import require
from tools.audit.files import Line
from tools.audit.run import Run, Session, session_of


class Coverage(NamedTuple):
    """What the step logs could not confirm."""

    unlogged_sessions: list[str]
    unreported_steps: dict[str, int]
    """The steps of a session after its last report."""


def check_token_counts(run: Run, merged_tokens: Counter[tuple[Session, int]]) -> Coverage:
    """Check all sessions. `merged_tokens` has the tokens of the repeated merges, by session and fragment."""
    coverage = Coverage([], {})
    strangers = {session for session, _ in merged_tokens} - run.session_ends.keys()
    require(not strangers, f"work was merged from sessions without token counts: {strangers}")
    for session, end in run.session_ends.items():
        name = "{}-{}".format(*session)
        reports = [line for line in run.of_kind("reportline") if session_of(line) == session] + [end]
        for earlier, later in pairwise(reports):
            has_grown = earlier["steps"] <= later["steps"] and earlier["tokens"] <= later["tokens"]
            require(has_grown, f"{name}: counters run backward to {later}")
        _check_outcomes(name, end, [merged_tokens[session, fragment] for fragment in range(run.fragment_count)])
        log = run.directory / f"steps/{name}.jsonl"
        if not log.exists():
            if end["steps"]:
                coverage.unlogged_sessions.append(name)
            continue
        unreported = _check_step_log(log, reports)
        if unreported:
            coverage.unreported_steps[name] = unreported
    return coverage


def _check_outcomes(name: str, end: Line, merged_tokens: list[int]) -> None:
    """Require each of a session's tokens to be merged, overwritten or lost, in every fragment."""
    outcomes = zip(merged_tokens, end["merged"], end["overwritten"], end["lost"], strict=True)
    for fragment, (recounted, merged, overwritten, lost) in enumerate(outcomes):
        require(merged == recounted, f"{name}: merged tokens of fragment {fragment}")
        adds_up = merged + overwritten + lost == end["tokens"] and lost >= 0
        require(adds_up, f"{name}: outcomes of fragment {fragment} do not add up")


def _check_step_log(log: Path, reports: list[Line]) -> int:
    """Require each report to be the sum of the log's rows so far. Return the number of rows after the last report."""
    rows = [json.loads(text) for text in log.read_text().splitlines()]
    report_at_step = {report["steps"]: report for report in reports}
    reported_steps = max(report_at_step)
    require(reported_steps <= len(rows), f"{log} has {len(rows)} steps, but {reported_steps} were reported")
    tokens = 0
    loss_sum = 0.0
    for step, row in enumerate(rows, 1):
        require(row["step"] == step, f"{log}: step {step} is missing")
        tokens += row["tokens"]
        loss_sum += row["tokens"] * row["loss"]
        report = report_at_step.get(step)
        if report is not None:
            is_same = tokens == report["tokens"] and math.isclose(loss_sum, report["loss_sum"], rel_tol=1e-5)
            require(is_same, f"{log}: step {step} is not as reported: {tokens} tokens, loss sum {loss_sum}")
    return len(rows) - reported_steps
