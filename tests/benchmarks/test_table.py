"""`make bench` rewrites only its figures, and times programs in turns."""

import sys

import pytest

from benchmarks.table.__main__ import PAGE, SECTIONS
from benchmarks.table.page import with_tables
from benchmarks.table.programs import Program
from benchmarks.table.rows import Row

MACHINE = {"commit": "0123abcd", "processor": "a CPU", "python": "3.14", "torch": "2.13.0"}
COUNTING_SCRIPT = """
from pathlib import Path
from benchmarks.table.scripts.gate import Gate
gate = Gate()
for step in range(1, 100):
    Path("steps").write_text(str(step))
    gate.after_step()
"""


def text_of(page):
    return [line for line in page.splitlines() if not line.startswith(("|", "These figures are from"))]


def test_new_figures__replace_all_old_ones__and_keep_the_text() -> None:
    tables = {heading: [Row(heading, "ms", 1234.5, "the limit", 2.5).cells()] for heading in SECTIONS}
    page = with_tables(PAGE.read_text(), tables, MACHINE, minutes=20)
    rows = [line for line in page.splitlines() if line.startswith("|")]
    header = "| Job | Takes | Compared with | Which takes | Ratio |", "|---|---|---|---|---|"
    assert rows == [row for name in SECTIONS for row in (*header, f"| {name} | 1,234 ms | the limit | 2.50 ms | 494 |")]
    assert "from commit 0123abcd" in page
    assert text_of(page) == text_of(PAGE.read_text())


def test_a_page_without_a_heading__is_refused() -> None:
    with pytest.raises(ValueError, match="Unknown"):
        with_tables(PAGE.read_text(), {"Unknown": [{"Job": "none"}]}, MACHINE, minutes=20)


def test_a_script__trains_exactly_the_steps_of_its_windows__and_can_be_replaced() -> None:
    command = sys.executable, "-c", COUNTING_SCRIPT
    with Program(scripts=1) as program:
        program.start(command)
        program.window(5)
        program.window(7)
        assert (program.folder / "steps").read_text() == "13"
        program.kill_script()
        program.start(command)
        assert (program.folder / "steps").read_text() == "1"
