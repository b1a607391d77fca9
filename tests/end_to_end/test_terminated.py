"""SIGTERM to a learner's process: it uploads its last work and ends with status 143."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from atoll.testing.waiting import wait_for
from tests.support.processes.child import Start
from tests.support.tapes import tape_lines

EXIT_TERMINATED = 143
SETTINGS = {"steps": 100_000, "learners": 2, "interval": 24, "fragments": 4, "heartbeat_interval_ns": 100_000_000}
SETTINGS["stale_max"] = 1000  # rounds are so short here that work would go stale while a busy machine holds it up


@pytest.mark.slow
def test_sigterm__the_last_work_is_merged__and_the_exit_status_is_143(start: Start, tmp_path: Path) -> None:
    address = f"127.0.0.1:{start('syncer', settings=SETTINGS).expect('listening')['port']}"
    learner, other = (start("learner", address=address, name=name) for name in ("a", "b"))
    other.expect("step", lambda line: line["n"] >= 30)
    learner.expect("step", lambda line: line["n"] >= 30)
    learner.popen.send_signal(signal.SIGTERM)
    assert learner.wait() == EXIT_TERMINATED

    def ended() -> list[dict[str, object]]:
        return [line for line in tape_lines(tmp_path / "run", "sessionendline") if line["session"][0] == "a"]

    wait_for(ended, "the merge of its last contributions")
    [end] = ended()
    last = max(
        merged["own_step"]
        for line in tape_lines(tmp_path / "run", "slotline")
        for merged in line["merged"]
        if merged["id"][0][0] == "a"
    )
    assert last == end["steps"], "the step after which it left"


@pytest.mark.slow
def test_sigterm__to_one_of_two_ranks__ends_both_with_143(start: Start, tmp_path: Path) -> None:
    address = f"127.0.0.1:{start('syncer', settings={**SETTINGS, 'learners': 1}).expect('listening')['port']}"
    meet = str(tmp_path / "meet")
    ranks = [start("rank", address=address, number=number, count=2, meet=meet, name="a") for number in (0, 1)]
    for rank in ranks:
        rank.expect("step", lambda line: line["n"] >= 5)
    ranks[1].popen.send_signal(signal.SIGTERM)
    assert [rank.wait() for rank in ranks] == [EXIT_TERMINATED] * 2
