"""R49 in a real run: a wait for unreadable files is visible, is no hang, and ends."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import pytest
import webdataset

from atoll.cli.main import main
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import ProblemsLine, SessionEndLine
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges, pid_of, sessions

TRAIN = str(SCRIPT.with_name("tar_files.py"))
TWO_RANKS = ("--", sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")


def write_file(folder: Path, number: int) -> None:
    with webdataset.TarWriter(str(folder / "new.tar")) as writer:
        for row in range(40):
            writer.write({"__key__": f"{number}-{row}", "cls": row})
    (folder / "new.tar").rename(folder / "data" / f"{number}.tar")


def lines_of(run: Path, kind: type) -> list:
    return [entry.record for entry in read_tape(run / "tape") if isinstance(entry.record, kind)]


def is_waiting(run: Path) -> bool:
    return any(problem.is_blocking for line in lines_of(run, ProblemsLine)[-1:] for problem in line.problems)


def start_waiting(start_atoll, folder: Path, *arguments: str):
    (folder / "data").mkdir()
    for number in range(8):
        write_file(folder, number)
    for number in (4, 5):
        (folder / "data" / f"{number}.tar").write_bytes(b"")
    process = start_atoll("run", "--run", "run", "--steps", "100000", *FAST, *arguments, TRAIN)
    wait_for(lambda: merges(folder / "run") and is_waiting(folder / "run"), "the wait", of=process)
    return process


def test_the_wait__is_in_the_status_and_at_the_site__and_ends_with_the_run(start_atoll, tmp_path: Path, capsys) -> None:
    run = tmp_path / "run"
    process = start_waiting(start_atoll, tmp_path)
    main(["status", str(run)])
    assert "Waiting: 2 of 8 files cannot be read" in capsys.readouterr().out
    assert main(["stop", str(run)]) == 0
    out = process.communicate(timeout=60)[0]
    assert process.returncode == 0, out
    assert "too many to skip" in (run / "logs" / "l1.log").read_text()


@pytest.mark.slow
def test_the_wait__ends_on_sigterm(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    process = start_waiting(start_atoll, tmp_path)
    process.terminate()
    process.communicate(timeout=60)
    [end] = lines_of(run, SessionEndLine)
    assert end.reason.code == ReasonCode.INTERRUPTED


@pytest.mark.slow
def test_the_wait_of_two_ranks__is_no_hang__and_ends_after_a_repair(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    process = start_waiting(start_atoll, tmp_path, "--hang-timeout", "30s", *TWO_RANKS)
    os.kill(pid_of(run, "syncer"), signal.SIGKILL)
    killed_s = time.monotonic()
    wait_for(lambda: time.monotonic() > killed_s + 20, "half of the timeout", of=process)
    merged = len(merges(run))
    wait_for(lambda: time.monotonic() > killed_s + 40, "more than the timeout", of=process)
    assert is_waiting(run)
    assert len(merges(run)) == merged
    write_file(tmp_path, 4)
    wait_for(lambda: len(merges(run)) > merged + 10, "more merges", of=process)
    assert sessions(run, "l1") == 1
    (tmp_path / "data" / "4.tar").unlink()
    wait_for(lambda: is_waiting(run), "the second wait", of=process)
    assert main(["stop", str(run)]) == 0
    out = process.communicate(timeout=60)[0]
    assert process.returncode == 0, out
