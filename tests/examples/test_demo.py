"""`make demo`: what it does with an earlier run."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from types import ModuleType

import pytest

from atoll.storage.directory.run_directory import open_rundir
from atoll.storage.tape.files import Tape
from tests.support.paths import ROOT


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
