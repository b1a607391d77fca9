"""Runs whose disk has lost files, and runs with shards, killed and continued."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
from pathlib import Path

import pytest

from atoll.control.rollback import checkpoints_of
from atoll.storage.checkpoints.files import file_of
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges, pid_of, workers_of
from tests.support.real_runs import assert_nothing_counts_twice
from tests.support.tapes import audit


@pytest.mark.slow
def test_all_lost__the_run_returns_to_the_newest_intact_checkpoint(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = ("run", "--run", "run", "--listen", "127.0.0.1:0", "--steps", "400", "--keep-contributions", *FAST)
    first = start_atoll(*words, str(SCRIPT), "--step-s", "0.05")
    wait_for(lambda: len(checkpoints_of(run)) >= 3, "three checkpoints", of=first)
    for name in ("launcher", "syncer", "l1"):
        os.kill(pid_of(run, name), signal.SIGKILL)
    *_, intact, damaged = checkpoints_of(run)
    file_of(run, damaged.name, 0, 0).write_bytes(b"")
    again = start_atoll(*words, str(SCRIPT))
    out = again.communicate(timeout=120)[0]
    assert again.returncode == 0, out
    assert f"checkpoint {damaged.name} is skipped" in out
    assert re.search(rf"returns to the checkpoint of slot {intact.slot}; [\d,]+ merged tokens are lost", out)
    assert_nothing_counts_twice(run)
    audit(run)


@pytest.mark.slow
def test_shards__killed_with_their_launcher__continue(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = ("run", "--run", "run", "--listen", f"127.0.0.1:{free_port()}", "--set", "shards=2")
    words = (*words, "--steps", "240", "--keep-contributions", *FAST, str(SCRIPT))
    first = start_atoll(*words, "--step-s", "0.2")  # steps count during the outages too
    for name in ("worker", "worker", "syncer"):
        before = len(merges(run))
        wait_for(lambda before=before: len(merges(run)) > before + 2, "merges", of=first)
        syncer = pid_of(run, "syncer")
        os.kill(syncer if name == "syncer" else workers_of(syncer)[0].pid, signal.SIGKILL)
    before = len(merges(run))
    wait_for(lambda: len(merges(run)) > before + 2, "merges after all of them died", of=first)
    first.kill()
    first.wait()
    again = start_atoll("run", "--run", "run", "--keep-contributions", str(SCRIPT))  # the run has recorded its shards
    out = again.communicate(timeout=240)[0]
    assert again.returncode == 0, out
    assert_nothing_counts_twice(run)
    audit(run)


@pytest.mark.slow
def test_store_vanishes__the_site_shows_the_outage_and_a_command_that_continues(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    syncer = start_atoll("syncer", "--run", "run", "--listen", "127.0.0.1:0", "--steps", "400", *FAST)
    wait_for((run / "ticket").exists, "the syncer listens", of=syncer)
    ticket = (run / "ticket").read_text()
    site = start_atoll("run", "--run", "site", str(SCRIPT), "--step-s", "0.02", ATOLL_JOIN=ticket)
    wait_for(lambda: len(merges(run)) >= 4, "four merges", of=syncer)
    syncer.kill()
    shutil.rmtree(run)
    assert any("does not answer" in line for line in site.stdout)
    assert any("may have finished; this learner waits without training" in line for line in site.stdout)
    line = next(line for line in site.stdout if "its model is saved" in line)
    assert site.poll() is None
    site.terminate()
    assert site.wait(60) == 143
    assert len(list((tmp_path / "site").glob("*.safetensors"))) == 1
    *words, placeholder = shlex.split(line.partition("continue with: atoll ")[2])
    assert placeholder == "YOUR_COMMAND"
    again = start_atoll(*words, str(SCRIPT))
    assert "the model starts with the weights of --init" in again.communicate(timeout=120)[0]
    assert again.returncode == 0
