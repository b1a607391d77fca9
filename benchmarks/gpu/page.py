"""Puts the results of one part into the page, and keeps its text."""

from collections.abc import Iterable, Mapping, Sequence

from benchmarks.table.page import Cells, markdown_table, replace_once

FAILED = "FAILED"
ORIGIN = "Measured at commit {commit}, {duration}. GPUs: {GPUs}. Processor: {processor}. Versions: {versions}."
DRY_RUN = """# A dry run of the GPU trial

These tiny models show only that the trial's scripts run, and their figures mean nothing. Without a GPU, the checks
leave out CUDA graphs, compiled kernels, NCCL and the full GPU, even where their titles name them.
"""


def dry_run_page(headings: Iterable[str]) -> str:
    """Return a page with an empty table below each heading."""
    return DRY_RUN + "".join(f"\n## {heading}\n\n| Result |\n|---|\n\nNot measured.\n" for heading in headings)


def with_results(
    page: str, heading: str, rows: Sequence[Cells], machine: Mapping[str, str], minutes: float | None
) -> str:
    """Replace the first table below a heading, and the line after it. Without minutes, the part is incomplete."""
    duration = "and cut off" if minutes is None else f"in {minutes:.1f} minutes"
    origin = ORIGIN.format(**machine, duration=duration)
    return replace_once(page, heading, r"(?:\|.*\n)+\n.*\n", f"{markdown_table(rows)}\n{origin}\n")
