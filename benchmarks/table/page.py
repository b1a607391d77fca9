"""Puts new figures into the page, and keeps its text."""

import re
from collections.abc import Mapping, Sequence

Cells = Mapping[str, object]
ORIGIN = (
    "These figures are from commit {commit}, on two cores of this processor: {processor}. The run used Python {python} "
    "and PyTorch {torch}, and took {minutes:.0f} minutes."
)


def with_tables(page: str, tables: Mapping[str, Sequence[Cells]], machine: Cells, minutes: float) -> str:
    """Replace the line about the machine, and the first table below each heading."""
    page = _replace_once(page, r"^()These figures are from commit .*", ORIGIN.format(**machine, minutes=minutes))
    for heading, rows in tables.items():
        lines = [_line(list(rows[0])), "|---" * len(rows[0]) + "|\n", *(_line(list(row.values())) for row in rows)]
        page = _replace_once(page, rf"(^## {heading}\n(?:(?!\|).*\n)*)(?:\|.*\n)+", "".join(lines))
    return page


def _line(cells: Sequence[object]) -> str:
    return f"| {' | '.join(map(str, cells))} |\n"


def _replace_once(page: str, pattern: str, text: str) -> str:
    """Replace a match, except for its first group."""
    page, count = re.subn(pattern, lambda match: match[1] + text, page, count=1, flags=re.MULTILINE)
    if not count:
        raise ValueError(f"the page has no match for {pattern}")
    return page
