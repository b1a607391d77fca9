"""Unequal sites with private data and a token budget, as real processes (R33, R34)."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges, pid_of
from tests.support.tapes import run_audit

SITES = str(SCRIPT.with_name("sites.py"))


@pytest.mark.slow
def test_the_budget_survives_the_syncer__and_the_audit_passes(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    process = start_atoll(
        "run", "--learners", "2", "--run", "run", "--tokens", "60k", "--keep-contributions", *FAST, SITES
    )
    wait_for(lambda: len(merges(run)) > 5, "the first merges", of=process)
    os.kill(pid_of(run, "syncer"), signal.SIGKILL)
    out = process.communicate(timeout=120)[0]
    assert process.returncode == 0, out
    merged = [each for line in merges(run) for each in line.merged]
    assert sum(each.c_tokens for each in merged) / 2 >= 60_000
    assert {(each.id.session.name, each.data_weight) for each in merged} == {("l1", 1), ("l2", 1)}
    assert "progress 1.0" in (run / "logs" / "l2.log").read_text()
    audit = run_audit(run)
    assert "all equal" in audit.stdout, audit.stderr


@pytest.mark.slow
def test_a_site_that_does_not_declare_its_data__is_refused_once(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    process = start_atoll("run", "--run", "run", "--tokens", "2B", *FAST, SITES)
    wait_for(lambda: merges(run), "the first merge", of=process)
    environ = os.environ | {"ATOLL_JOIN": str(run), "ATOLL_NAME": "l3"}
    command = [sys.executable, "-m", "atoll", "run", SITES]
    refused = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
    assert refused.returncode == 1, "as for any script that fails"
    assert "this run began with shared=False" in refused.stdout + refused.stderr
    assert "restarting" not in refused.stdout
    before = len(merges(run))
    wait_for(lambda: len(merges(run)) > before, "the run goes on", of=process)
