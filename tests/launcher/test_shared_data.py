"""R16 in a real run: each row is read once per epoch, although a learner and the syncer are killed."""

from __future__ import annotations

import os
import signal
from collections import Counter
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.storage.data_ledger import DataLedger
from atoll.storage.tape import read_tape
from tests.launcher.looking import FAST, SCRIPT, merges, pid_of, sessions
from tests.waiting import wait_for

ROWS = 1500


def ledger_of(run: Path) -> DataLedger:
    found = DataLedger()
    for entry in read_tape(run / "tape"):
        if entry.record is not None:
            found.feed(entry.record)
    return found


def received(folder: Path) -> Counter[int]:
    """How often each row was received, by all processes together."""
    return Counter(int(row) for file in folder.iterdir() for row in file.read_text().split())


@pytest.mark.slow("tests/syncer/test_data.py::test_session_that_ends__leaves_its_unread_rows_to_others")
def test_no_row_is_lost__and_few_come_twice(start_atoll, tmp_path: Path) -> None:
    run, rows = tmp_path / "run", tmp_path / "rows"
    rows.mkdir()
    script = str(SCRIPT.with_name("rows.py"))
    process = start_atoll(
        "run", "--learners", "2", "--run", "run", "--steps", "100000", *FAST, script, "rows", str(ROWS)
    )
    wait_for(lambda: len(merges(run)) > 10, "the first merges", of=process)
    os.kill(pid_of(run, "l2"), signal.SIGKILL)
    wait_for(lambda: sessions(run, "l2") == 2, "l2 is back", of=process)
    os.kill(pid_of(run, "syncer"), signal.SIGKILL)
    before = ledger_of(run).next
    wait_for(lambda: ledger_of(run).next > before + 2 * ROWS, "two more epochs", of=process)
    assert main(["stop", str(run)]) == 0
    out = process.communicate(timeout=120)[0]
    assert process.returncode == 0, out
    assert not list((run / "contributions").iterdir()), "nobody asked the second syncer to keep them"
    ledger, times = ledger_of(run), received(rows)
    still_open = [each.start for each in ledger.free]
    epochs = min([ledger.next, *still_open]) // ROWS
    assert epochs >= 2
    assert min(times[row] for row in range(ROWS)) >= epochs
    unreported = 3 * 8 * 8
    assert times.total() <= ledger.next + ledger.repeated + unreported
