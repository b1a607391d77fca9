"""Runs whose disk has lost files, and runs with shards, killed and continued."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

import pytest

from atoll.storage.operator_requests import ask_to_stop
from tests.end_to_end.test_restart import nothing_is_undone
from tests.launcher.looking import FAST, SCRIPT, merges, pid_of
from tests.ports import free_port
from tests.tapes import audit
from tests.waiting import wait_for


@pytest.mark.slow
def test_lost_file__the_run_continues_from_the_newest_intact_one(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = ("--run", "run", "--listen", "127.0.0.1:0", "--steps", "200", "--keep-contributions", *FAST)
    first = start_atoll("run", *words, str(SCRIPT), "--step-s", "0.02")
    wait_for(lambda: len(merges(run)) >= 6, "six merges", of=first)
    first.kill()
    first.wait()
    before = merges(run)
    (run / "staged" / before[-1].staged[0].name).write_bytes(b"")
    refused = start_atoll("run", *words, str(SCRIPT))
    assert "atoll syncer --run RUN --allow-data-loss" in refused.communicate(timeout=60)[0]
    syncer = start_atoll("syncer", *words, "--allow-data-loss")
    wait_for(lambda: "listens at" in syncer.stdout.readline(), "the syncer listens")
    learner = start_atoll("run", str(SCRIPT), ATOLL_JOIN=str(run))
    assert (learner.wait(120), syncer.wait(60)) == (0, 0)
    assert merges(run)[: len(before)] == before
    nothing_is_undone(run)
    audit(run)


@pytest.mark.slow
def test_lost_model__the_run_continues_with_what_learners_hold(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    # Learners that reach the end of the run offline exit (R28), and then nobody holds the model.
    words = ("syncer", "--run", "run", "--listen", "127.0.0.1:0", "--steps", "100000", "--keep-contributions", *FAST)
    syncer = start_atoll(*words)
    wait_for((run / "ticket").exists, "the syncer listens", of=syncer)
    learners = start_atoll("run", "--learners", "2", str(SCRIPT), "--step-s", "0.02", ATOLL_JOIN=str(run))
    wait_for(lambda: len(merges(run)) >= 4, "four merges", of=syncer)
    syncer.kill()
    syncer.wait()
    shutil.rmtree(run / "staged")
    assert "--from-learners" in start_atoll(*words, "--allow-data-loss").communicate(timeout=60)[0]
    before, again = len(merges(run)), start_atoll(*words, "--from-learners")
    wait_for(lambda: len(merges(run)) >= before + 4, "four more merges", of=again)
    ask_to_stop(run)
    out = again.communicate(timeout=240)[0]
    assert (again.returncode, learners.wait(60)) == (0, 0), out
    assert "the model continues with the weights of" in out
    audit(run)


@pytest.mark.slow
def test_shards__killed_with_their_launcher__continue(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = ("run", "--run", "run", "--listen", f"127.0.0.1:{free_port()}", "--shards", "2")
    words = (*words, "--steps", "240", "--keep-contributions", *FAST, str(SCRIPT))
    first = start_atoll(*words, "--step-s", "0.02")
    for name in ("shard0", "shard1", "syncer"):
        before = len(merges(run))
        wait_for(lambda before=before: len(merges(run)) > before + 2, "merges", of=first)
        os.kill(pid_of(run, name), signal.SIGKILL)
    before = len(merges(run))
    wait_for(lambda: len(merges(run)) > before + 2, "merges after all of them died", of=first)
    first.kill()
    first.wait()
    again = start_atoll("run", "--run", "run", "--keep-contributions", str(SCRIPT))  # the run has recorded its shards
    out = again.communicate(timeout=240)[0]
    assert again.returncode == 0, out
    nothing_is_undone(run)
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
    line = next(line for line in site.stdout if "SyncerLostError" in line)
    site.kill()
    again = start_atoll(*line.partition("continue with: atoll ")[2].split()[:3], "--steps", "16", *FAST, str(SCRIPT))
    assert "the model starts with the weights of file" in again.communicate(timeout=120)[0]
    assert again.returncode == 0
