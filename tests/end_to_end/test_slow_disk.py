"""A disk that is slow, read-only or away delays merges, and nothing else (R11)."""

from __future__ import annotations

import errno

import pytest
from safetensors import safe_open

from atoll.syncer.machine.lifecycle.checkpoints import STATE_BYTES
from atoll.syncer.shard.checkpointer import HELD_BYTES_MIN
from atoll.testing.waiting import wait_for
from tests.support.real_runs import FAST, assert_counts_add_up, assert_nothing_counts_twice, merged_slots
from tests.support.tapes import tape_lines


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        pytest.param(0, id="slow"),
        # The syncer once died in this case. A race for file descriptors, since fixed, is the suspected cause.
        pytest.param(errno.EROFS, id="read-only"),
        pytest.param(errno.EIO, id="gone"),
    ],
)
def test_disk__ill_for_a_while__learners_train_on_and_merging_recovers_by_itself(start, tmp_path, how: int) -> None:
    run = tmp_path / "run"
    flag = tmp_path / "ill"
    syncer = start(
        "syncer", settings={**FAST, "steps": 400, "learners": 1, "fragments": 4}, disk_fault=[str(flag), how]
    )
    learner = start("learner", address=f"127.0.0.1:{syncer.expect('listening')['port']}", name="a")
    wait_for(lambda: (run / "tape").exists() and len(merged_slots(run)) >= 4, "4 slots", of=syncer.popen)
    flag.touch()
    began = learner.expect("step")["n"]
    learner.expect("step", lambda line: line["n"] >= began + 60)
    if how:
        syncer.expect("notice", lambda line: "store fails" in line["text"] or "could not" in line["text"])
    flag.unlink()
    learner.expect("done")
    assert [learner.wait(), syncer.wait()] == [0, 0]
    assert_nothing_counts_twice(run)
    assert_counts_add_up(run)
    assert merged_slots(run)[-1].slot > 100, "the last round of the run"


@pytest.mark.slow
@pytest.mark.alone
def test_large_checkpoint__that_all_merges_overtake__keeps_the_momentum(start, tmp_path) -> None:
    run = tmp_path / "run"
    flag = tmp_path / "stall"
    width = 3584
    fragments = 4
    assert (fragments - 1) * width**2 * STATE_BYTES > HELD_BYTES_MIN
    syncer = start("syncer", settings={"steps": 10**6, "interval": 8, "fragments": fragments}, stalls=str(flag))
    start("learner", address=f"127.0.0.1:{syncer.expect('listening')['port']}", name="a", width=width)

    def merge_all() -> None:
        before = len(tape_lines(run, "slotline"))
        merged = lambda: {line["fragment"] for line in tape_lines(run, "slotline")[before:] if line["merged"]}  # noqa: E731
        wait_for(lambda: len(merged()) == fragments, "a merge of each fragment", of=syncer.popen)

    merge_all()
    flag.touch()
    name = syncer.expect("stalled")["checkpoint"]
    merge_all()
    flag.unlink()
    wait_for(lambda: name in str(tape_lines(run, "checkpointline")), "the checkpoint", of=syncer.popen)
    files = list((run / "checkpoints" / name).iterdir())
    assert [{"theta", "momentum"} <= set(safe_open(file, "numpy").keys()) for file in files] == [True] * fragments
