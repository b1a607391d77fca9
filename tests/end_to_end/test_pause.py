"""Signals pause a run, `atoll stop` ends it, and only the end has exit status 0 (R31)."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.storage.checkpoints.merged_model import MergedReader
from atoll.testing.waiting import wait_for
from tests.support.processes.child import Start
from tests.support.tapes import merged_slots, tape_lines

SETTINGS = {"steps": 100_000, "interval": 4, "fragments": 2, "heartbeat_interval_ns": 100_000_000}


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_syncer__paused_by_a_signal__resumed__and_stopped_for_good(start: Start, tmp_path: Path, number: int) -> None:
    run = tmp_path / "run"
    model = tmp_path / "run" / "model" / "manifest.json"
    syncer = start("syncer", settings=SETTINGS)
    port = syncer.expect("listening")["port"]
    learner = start("learner", address=f"127.0.0.1:{port}", name="a")
    wait_for(lambda: len(merged_slots(run)) >= 4, "four merges")
    syncer.popen.send_signal(number)
    assert syncer.wait() == 128 + number
    before = model.read_bytes()
    assert any("asked to exit" in line["text"] for line in tape_lines(run, "noticeline"))
    assert not MergedReader(run).has_ended
    merged = len(merged_slots(run))

    syncer = start("syncer", settings=SETTINGS, port=port, resume=True)
    syncer.expect("listening")
    wait_for(lambda: len(merged_slots(run)) >= 4, "merges after the pause")
    assert main(["stop", str(run)]) == 0
    assert syncer.wait() == 0
    learner.expect("done")
    assert learner.wait() == 0
    assert MergedReader(run).has_ended
    assert merged >= 4
    assert model.read_bytes() != before
