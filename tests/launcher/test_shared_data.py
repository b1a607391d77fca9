"""R16 in a real run: each row is read once per epoch, although a learner and the syncer are killed."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.files import read_tape
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges, pid_of, sessions
from tests.support.row_positions import leased_until, unread_ranges

ROWS = 1500
BATCH_ROWS = 8


def ledger_of(run: Path) -> DataLedger:
    found = DataLedger()
    for entry in read_tape(run / "tape"):
        if entry.record is not None:
            found.feed(entry.record)
    return found


def leased_rows(run: Path) -> int:
    return leased_until(ledger_of(run))


def received(folder: Path) -> Counter[int]:
    """How often each row was received, by all processes together."""
    return Counter(int(row) for file in folder.iterdir() for row in file.read_text().split())


@pytest.mark.slow
def test_no_row_is_lost__and_few_come_twice(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    rows = tmp_path / "rows"
    rows.mkdir()
    script = str(SCRIPT.with_name("rows.py"))
    process = start_atoll(
        "run", "--learners", "2", "--run", "run", "--steps", "100000", *FAST, script, "rows", str(ROWS)
    )
    wait_for(lambda: len(merges(run)) > 10, "the first merges", of=process)
    os.kill(pid_of(run, "l2"), signal.SIGKILL)
    wait_for(lambda: sessions(run, "l2") == 2, "l2 is back", of=process)
    os.kill(pid_of(run, "syncer"), signal.SIGKILL)
    before = leased_rows(run)
    wait_for(lambda: leased_rows(run) > before + 2 * ROWS, "two more epochs", of=process)
    assert main(["stop", str(run)]) == 0
    out = process.communicate(timeout=120)[0]
    assert process.returncode == 0, out
    assert not list((run / "contributions").iterdir()), "nobody asked the second syncer to keep them"
    ledger = ledger_of(run)
    times = received(rows)
    epochs = min([leased_until(ledger), *(unread.start for unread in unread_ranges(ledger))]) // ROWS
    assert epochs >= 2
    assert min(times[row] for row in range(ROWS)) >= epochs
    unreported = 3 * 8 * 8
    unleased = sum(int(file.read_text()) for file in tmp_path.glob("unleased-*"))
    assert times.total() <= leased_until(ledger) + unleased + unreported


@pytest.mark.slow
@pytest.mark.alone
def test_a_learner__waits_for_late_rows__but_not_in_an_outage(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    rows = tmp_path / "rows"
    rows.mkdir()
    script = str(SCRIPT.with_name("rows.py"))
    process = start_atoll("run", "--run", "run", "--steps", "100000", *FAST, script, "rows", str(ROWS))
    wait_for(lambda: len(merges(run)) > 10, "the first merges", of=process)
    syncer = pid_of(run, "syncer")

    def train_without_syncer(unleased_rows: int) -> None:
        os.kill(syncer, signal.SIGSTOP)
        try:
            wait_for(lambda: received(rows).total() >= leased_rows(run) + unleased_rows, "the rows", of=process)
        finally:
            os.kill(syncer, signal.SIGCONT)

    for _ in range(3):
        train_without_syncer(unleased_rows=-BATCH_ROWS)
        leased = leased_rows(run)
        wait_for(lambda leased=leased: received(rows).total() > leased, "the next lease", of=process)
    counts = received(rows)
    assert max(counts.values()) - min(counts[row] for row in range(ROWS)) <= 1, "no row came twice in one epoch"
    train_without_syncer(unleased_rows=100)


@pytest.mark.slow
@pytest.mark.parametrize(("learners", "ranks"), [(3, 1), (2, 2)])
def test_textbook_loop__reads_its_epochs_once__and_ends_its_schedule(start_atoll, tmp_path, learners, ranks) -> None:
    torchrun = (sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}")
    command = (*torchrun * (ranks > 1), str(SCRIPT.with_name("epochs.py")))
    launcher = start_atoll("run", "--run", "run", f"--learners={learners}", *FAST, "--", *command)
    output = launcher.communicate()[0]
    assert launcher.returncode == 0, output
    assert "exited without learner.close()" not in output, "the last epoch lasts until the run is over"
    logs = [file.read_text().splitlines() for file in sorted(tmp_path.glob("run/logs/l?.log"))]
    results = [[json.loads(line) for line in lines if line.startswith("[{")] for lines in logs]
    assert [len(each) for each in results] == [ranks] * learners
    for first, *others in results:
        assert all([epoch["steps"] for epoch in other] == [epoch["steps"] for epoch in first] for other in others)
        assert first[-1]["rate"] < 1e-5 < first[0]["rate"]
    assert sum(ranks * epoch["steps"] for first, *_ in results for epoch in first) == pytest.approx(800, rel=0.1)


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("sampler", ["plain", "custom"])
def test_one_epoch__with_a_late_join_and_a_kill__reads_each_row_once(start_atoll, tmp_path: Path, sampler: str) -> None:
    run = tmp_path / "run"
    rows = 32_000
    (tmp_path / "rows").mkdir()
    command = str(SCRIPT.with_name("rows.py")), "rows", str(rows), sampler
    process = start_atoll("run", "--learners", "2", "--run", "run", "--epochs", "1", *FAST, *command)
    wait_for(lambda: len(merges(run)) > 10, "the first merges", of=process)
    start_atoll("run", *command, ATOLL_JOIN=str(run), ATOLL_NAME="late")
    os.kill(pid_of(run, "l2"), signal.SIGKILL)
    out = process.communicate(timeout=120)[0]
    assert (process.returncode, sessions(run, "late")) == (0, 1), out
    times = received(tmp_path / "rows")
    print(f"{len(times) / rows:.2%} of the rows, {(times.total() - len(times)) / rows:.2%} twice")
    assert len(times) >= 0.99 * rows
    assert times.total() - len(times) <= 0.01 * rows
