"""Attempts to make a run lose a merge or count one twice, by what operators and disks do (R11 to R13)."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from atoll.storage.directory.operator_requests import ask_to_stop
from atoll.storage.tape.files import newest_file
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.processes.child import Process, Start
from tests.support.real_runs import FAST, assert_counts_add_up, assert_nothing_counts_twice, merged_slots
from tests.support.tapes import audit

pytestmark = pytest.mark.slow
SETTINGS = {**FAST, "learners": 2, "fragments": 4, "steps": 1_000_000}


class Attacked:
    """A run of two learners; `go_on` starts its next syncer, at the port that they know."""

    def __init__(self, start: Start, folder: Path) -> None:
        self._start = start
        self.run = folder / "run"
        self.port = free_port()
        self.syncer = self.go_on(self.run, resume=False)
        self.learners = [start("learner", address=f"127.0.0.1:{self.port}", name=name) for name in "ab"]
        self.await_slots(12)

    def go_on(self, run: Path, *, resume: bool = True, port: int | None = None) -> Process:
        return self._start("syncer", settings=SETTINGS, port=port or self.port, resume=resume, run_dir=str(run))

    def await_slots(self, more: int, run: Path | None = None) -> None:
        at = run or self.run
        before = len(merged_slots(at)) if (at / "tape").exists() else 0
        wait_for(lambda: (at / "tape").exists() and len(merged_slots(at)) >= before + more, f"{more} more slots")

    def ends_well(self, syncer: Process, *, whole: bool = True) -> None:
        """Stop the run once both learners take part again, and check it. The audit needs a whole tape."""
        run = self.run
        before = len(merged_slots(self.run))
        wait_for(lambda: any(len(line.merged) == 2 for line in merged_slots(run)[before:]), "both", of=syncer.popen)
        ask_to_stop(run)
        done = [learner.expect("done") for learner in self.learners]
        assert [each.wait() for each in (*self.learners, syncer)] == [0, 0, 0]
        assert done[0]["hash"] == done[1]["hash"]
        assert_nothing_counts_twice(run)
        assert_counts_add_up(run)
        if whole:
            audit(run)


@pytest.fixture
def attacked(start: Start, tmp_path: Path) -> Attacked:
    return Attacked(start, tmp_path)


def test_two_syncers_resume_at_once__one_has_the_run(attacked: Attacked) -> None:
    attacked.syncer.kill()
    both = [attacked.go_on(attacked.run), attacked.go_on(attacked.run, port=free_port())]
    wait_for(lambda: any(each.popen.poll() is not None for each in both), "one to be refused")
    [lost] = [each for each in both if each.popen.poll() is not None]
    [won] = [each for each in both if each is not lost]
    if won is both[1]:  # learners look for the syncer at the other port
        won.kill()
        won = attacked.go_on(attacked.run)
    attacked.ends_well(won)


def test_a_copy_goes_on_elsewhere__then_the_run_itself_again(attacked: Attacked, tmp_path: Path) -> None:
    """Both have the same term, and learners have followed the copy: they wait 10 s before they follow the other."""
    copy = tmp_path / "copy"
    attacked.syncer.kill()
    shutil.copytree(attacked.run, copy)
    of_copy = attacked.go_on(copy)
    attacked.await_slots(12, copy)
    of_copy.kill()
    attacked.ends_well(attacked.go_on(attacked.run))


def test_the_last_lines_of_the_tape_are_lost_with_power(attacked: Attacked) -> None:
    attacked.syncer.kill()
    tape = newest_file(attacked.run / "tape")
    assert tape is not None
    lines = tape.read_bytes().splitlines(keepends=True)
    merges = [n for n, line in enumerate(lines) if b'"slotline"' in line and b'"merged":[]' not in line]
    # The tape loses two merges of one fragment, so learners hold versions that no line names.
    tape.write_bytes(b"".join(lines[: merges[-SETTINGS["fragments"] - 1]]) + lines[-1][:30])
    attacked.ends_well(attacked.go_on(attacked.run), whole=False)


def test_everything_but_the_training_processes_is_killed_again_and_again(attacked: Attacked) -> None:
    syncer = attacked.syncer
    for _ in range(4):
        agents = [line["agent"] for learner in attacked.learners for line in learner.lines[-1:] if "agent" in line]
        for learner in attacked.learners:
            agents += [child.pid for child in psutil.Process(learner.popen.pid).children()]
        syncer.kill()
        for pid in set(agents):
            if psutil.pid_exists(pid):
                os.kill(pid, signal.SIGKILL)
        syncer = attacked.go_on(attacked.run)
        attacked.await_slots(6)
    attacked.ends_well(syncer)


@pytest.mark.parametrize("seconds", [0.5, 3.0])
def test_the_syncer_sleeps_through_its_timeout_again_and_again(attacked: Attacked, seconds: float) -> None:
    for _ in range(4):
        pause(attacked.syncer.popen.pid, seconds)
        attacked.await_slots(4)
    attacked.ends_well(attacked.syncer)


def pause(pid: int, seconds: float) -> None:
    """SIGSTOP for so long: how long is what is tried here."""
    stopped = psutil.Process(pid)
    stopped.suspend()
    try:
        stopped.wait(seconds)
    except psutil.TimeoutExpired:
        stopped.resume()


def test_the_directory_is_moved_away_and_back(attacked: Attacked, tmp_path: Path) -> None:
    away = tmp_path / "away"
    attacked.run.rename(away)
    attacked.learners[0].expect("step", after(attacked.learners[0], 40))
    away.rename(attacked.run)
    attacked.await_slots(4)
    attacked.ends_well(attacked.syncer)


def after(learner: Process, steps: int) -> Callable[[dict[str, int]], bool]:
    """So many steps from now."""
    newest = learner.expect("step")["n"]
    return lambda line: line["n"] >= newest + steps
