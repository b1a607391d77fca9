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
    origin = ORIGIN.format(**machine, minutes=minutes)
    page = re.sub(r"^These figures are from commit .*", lambda _: origin, page, count=1, flags=re.MULTILINE)
    for heading, rows in tables.items():
        page = replace_once(page, heading, r"(?:\|.*\n)+", markdown_table(rows))
    return page


def markdown_table(rows: Sequence[Cells]) -> str:
    lines = [_line(list(rows[0])), "|---" * len(rows[0]) + "|\n", *(_line(list(row.values())) for row in rows)]
    return "".join(lines)


def _line(cells: Sequence[object]) -> str:
    texts = (" ".join(str(cell).splitlines()).replace("|", r"\|") for cell in cells)
    return f"| {' | '.join(texts)} |\n"


def replace_once(page: str, heading: str, pattern: str, text: str) -> str:
    """Replace the match of a pattern that begins with the first table below a heading."""
    before_table = rf"(^#+ {re.escape(heading)}\n(?:(?!\|).*\n)*)"
    page, count = re.subn(before_table + pattern, lambda match: match[1] + text, page, count=1, flags=re.MULTILINE)
    if not count:
        raise ValueError(f"the page has no table below the heading {heading}")
    return page
