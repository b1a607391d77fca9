"""`make demo`: what it does with an earlier run. And how many lines adopting Atoll takes."""

from __future__ import annotations

import importlib.util
import re
from pathlib import Path
from types import ModuleType

import pytest

from atoll.storage.run_directory import open_rundir
from atoll.storage.tape import Tape

ROOT = Path(__file__).parent.parent


@pytest.fixture(scope="module")
def demo() -> ModuleType:
    spec = importlib.util.spec_from_file_location("demo", ROOT / "tools" / "demo.py")
    assert spec is not None
    assert spec.loader is not None
    found = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(found)
    return found


@pytest.mark.parametrize("what", ["a folder of somebody", "a link to a run", "a run that is still running"])
def test_demo__renames_only_earlier_runs(demo: ModuleType, tmp_path: Path, what: str) -> None:
    run = tmp_path / "demo"
    assert demo.keep_aside(run) is None
    for number in (1, 2):
        open_rundir(run, f"run {number}")
        assert demo.keep_aside(run) == tmp_path / f"demo-{number}"
        assert not run.exists()
    if what == "a folder of somebody":
        run.mkdir()
    elif what == "a link to a run":
        run.symlink_to(tmp_path / "demo-1")
    else:
        writer = Tape(open_rundir(run, "some-run").tape, 1, "")
    assert demo.keep_aside(run) is None
    assert run.exists()
    if what == "a run that is still running":
        writer.close()


SAID = re.compile(r"\b(one|two|three|four|five|six|\d+) lines (?:in your loop|for Atoll)", re.IGNORECASE)


def test_adopting__takes_as_many_lines_as_is_said() -> None:
    """Each of them is numbered, in the README and in the example."""
    for page, count in ((ROOT / "README.md", 5), (ROOT / "examples" / "minimal.py", 4)):
        numbers = [int(found) for found in re.findall(r"  # (\d)\b", page.read_text())]
        assert numbers == list(range(1, count + 1)), page
    for page in [ROOT / "README.md", ROOT / "examples" / "minimal.py", *(ROOT / "docs").glob("*/*.md")]:
        assert {found.lower() for found in SAID.findall(page.read_text())} <= {"four"}, page
