"""Learners that join by the run's directory, as on a shared disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges


@pytest.mark.slow
def test_a_syncer_that_moves_is_found__and_a_script_that_comes_too_late_ends_well(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = ("syncer", "--run", "run", "--listen", "127.0.0.1:0", "--steps", "240", *FAST)
    first = start_atoll(*words)
    learner = start_atoll("run", str(SCRIPT), "--step-s", "0.02", ATOLL_JOIN=str(run))
    wait_for(lambda: len(merges(run)) >= 3, "three merges", of=first)
    before = (run / "ticket").read_text()
    first.kill()
    first.wait()
    second = start_atoll(*words)
    assert second.wait(120) == 0
    assert learner.wait(30) == 0
    assert (run / "ticket").read_text() != before
    late = start_atoll("run", str(SCRIPT), ATOLL_JOIN=str(run))
    assert late.wait(60) == 0
    log = max((tmp_path / "runs").glob("*/logs/*.log"), key=lambda path: path.stat().st_mtime)
    assert "nothing is left to do" in log.read_text()
