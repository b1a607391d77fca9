"""Puts the results of one part into the page, and keeps its text."""

from collections.abc import Mapping, Sequence

from benchmarks.table.page import Cells, markdown_table, replace_once

FAILED = "FAILED"
ORIGIN = "Measured at commit {commit}, {duration}. GPUs: {GPUs}. Processor: {processor}. Versions: {versions}."


def with_results(
    page: str, heading: str, rows: Sequence[Cells], machine: Mapping[str, str], minutes: float | None
) -> str:
    """Replace the first table below a heading, and the line after it. Without minutes, the part is incomplete."""
    duration = "and cut off" if minutes is None else f"in {minutes:.1f} minutes"
    origin = ORIGIN.format(**machine, duration=duration)
    return replace_once(page, heading, r"(?:\|.*\n)+\n.*\n", f"{markdown_table(rows)}\n{origin}\n")
