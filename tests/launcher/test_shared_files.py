"""R48 with real processes: learners divide files through a kill, and ranks that share their batches agree."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST
from tests.support.paths import SCRIPTS

SCRIPT = str(SCRIPTS / "files.py")
RUN = ("run", "--run", "run", "--listen", "127.0.0.1:0", "--learners", "2", *FAST)
FILES = 60
FILE_ROWS = 80


@pytest.fixture(autouse=True)
def files(tmp_path: Path) -> None:
    for file in range(FILES):
        rows = range(file * FILE_ROWS, (file + 1) * FILE_ROWS)
        (tmp_path / f"{file}.jsonl").write_text("".join(f'{{"row": {row}}}\n' for row in rows))


def rows_of(folder: Path, reader: str = "*") -> list[str]:
    return [row for file in folder.glob(f"{reader}.*.rows") for row in file.read_text().split()]


def finish(process) -> None:
    output = process.communicate(timeout=300)[0]
    assert process.returncode == 0, output


@pytest.mark.slow
def test_own_files__are_read_once__except_the_one_that_a_kill_interrupts(start_atoll, tmp_path: Path) -> None:
    process = start_atoll(*RUN, "--epochs", "1", SCRIPT, ".", "own")
    wait_for(lambda: len(rows_of(tmp_path, "l2")) > 3.5 * FILE_ROWS, "some files", of=process)
    os.kill(int(next(tmp_path.glob("l2.*.rows")).name.split(".")[2]), signal.SIGKILL)
    finish(process)
    rows = rows_of(tmp_path)
    assert len(set(rows)) >= (FILES - 2) * FILE_ROWS, "the run may end while each learner is in a file"
    assert len(rows) <= (FILES + 5) * FILE_ROWS


@pytest.mark.slow
@pytest.mark.alone
def test_ranks_that_share_their_batches__read_the_same_rows(start_atoll, tmp_path: Path) -> None:
    pytest.importorskip("datasets")
    torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"
    command = *torchrun, "--nproc-per-node", "2", SCRIPT, ".", "stream"
    finish(start_atoll(*RUN, "--steps", "200", "--", *command, HF_HUB_OFFLINE="1"))
    for name in ("l1", "l2"):
        assert rows_of(tmp_path, f"{name}.0") == rows_of(tmp_path, f"{name}.1")
    rows = rows_of(tmp_path, "*.0")
    assert len(set(rows)) > 0.99 * len(rows) > 10 * FILE_ROWS
