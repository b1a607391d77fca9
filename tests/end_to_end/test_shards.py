"""R21 with real processes: the run's bytes lie on several shards, and any of them may die."""

from __future__ import annotations

import json
import shutil
import time

import numpy as np
import pytest
from safetensors.numpy import load_file

from atoll.monitor.remote.remote_model import NetworkReader
from atoll.protocol.config import SECOND_NS
from atoll.storage.checkpoints.merged_model import MergedReader
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.fake_run import exported
from tests.support.launched_runs import pulled
from tests.support.real_runs import (
    FAST,
    address_of,
    assert_counts_add_up,
    assert_nothing_counts_twice,
    join_error,
    merged_slots,
)
from tests.support.relay import Relay
from tests.support.tapes import audit

WIDE = 1200
"""A matrix of it has two ranges, which stay together; so two of them can lie on two shards."""


@pytest.mark.slow
def test_two_shards__have_a_part_of_every_fragment__and_the_syncer_has_none(start, tmp_path) -> None:
    """The long liveness timeout makes the final round wait for late bytes. Only its merges are published in fp32."""
    run = tmp_path / "run"
    settings = {**FAST, "liveness_timeout_ns": 30 * SECOND_NS}
    syncer = start("syncer", settings={**settings, "steps": 40, "learners": 2, "fragments": 2, "shards": 2})
    where = syncer.expect("listening")
    address = f"127.0.0.1:{where['port']}"
    learners = [start("learner", address=address, name=name, width=WIDE) for name in "ab"]
    done = [learner.expect("done") for learner in learners]
    assert [each.wait() for each in (*learners, syncer)] == [0] * 3
    assert done[0]["hash"] == done[1]["hash"]
    assert_nothing_counts_twice(run)
    assert_counts_add_up(run)
    found = load_file(run / "model" / "model.safetensors")
    _, merged = MergedReader(run).read(exported)
    assert all(np.array_equal(found[name], tensor) for name, tensor in merged.items())
    sizes = [sum(path.stat().st_size for path in run.glob(f"checkpoints/*/*-{n}.safetensors")) for n in "01"]
    assert 0.8 < sizes[0] / sizes[1] < 1.25


SHARD = "atoll.syncer.shard.merger"
SAVER = "atoll.syncer.shard.checkpointer"
FAIL_POINTS = [
    ("after", "atoll.syncer.shard.host", "ShardHost", "begin", 1),  # the shard was welcomed, and has no files
    ("after", SAVER, "Checkpointer", "_write", 1),  # a part of version 0 is saved
    ("after", SHARD, "Merger", "merge", 3),
    ("before", "atoll.syncer.shard.driver", "ShardDriver", "_publish", 2),  # half of the fragments are recovered
    ("before", "atoll.syncer.shard.driver", "ShardDriver", "_publish", 7),  # only the other shard has this merge
    ("after", SHARD, "Merger", "restore", 1),  # the process is recovering from the previous kill
]
"""Where a shard dies, one after the other (R11, R21)."""


@pytest.mark.slow
def test_shards_and_syncer__killed_in_turn__cost_no_merge_that_anyone_has_seen(start, tmp_path) -> None:
    run = tmp_path / "run"
    port = free_port()
    settings = {**FAST, "steps": 1800, "learners": 2, "fragments": 4, "shards": 2}
    address = f"127.0.0.1:{port}"
    syncer = start("syncer", settings=settings, port=port, machines=2)
    points = tmp_path / "points.json"
    points.write_text(json.dumps(FAIL_POINTS))
    machine = start("shard", {"FAIL_POINTS": str(points)}, syncer=address, run_dir=str(run))
    learners = [start("learner", address=address, name=name, step_s=0.03) for name in "ab"]
    for _ in FAIL_POINTS:
        machine.expect("notice", lambda line: "killed by signal 9" in line["text"])
    for _ in range(2):
        merged = len(merged_slots(run))
        wait_for(lambda seen=merged: len(merged_slots(run)) >= seen + 5, "5 slots", of=syncer.popen)
        syncer.kill()
        syncer = start("syncer", settings=settings, port=port, resume=True, machines=2)
    done = [learner.expect("done") for learner in learners]
    assert [each.wait() for each in (*learners, syncer, machine)] == [0] * 4
    assert done[0]["hash"] == done[1]["hash"]
    assert_nothing_counts_twice(run)
    assert_counts_add_up(run)
    audit(run)


@pytest.mark.slow
def test_observers__get_the_model_of_one_instant_from_all_shards__through_one_port(start, tmp_path) -> None:
    syncer = start("syncer", settings={**FAST, "steps": 10_000, "learners": 1, "fragments": 2, "shards": 2})
    port = syncer.expect("listening")["port"]
    relay = Relay(port)
    address = f"127.0.0.1:{port}"
    start("learner", address=address, name="a", width=WIDE).expect("step", lambda line: line["n"] > 8)
    reader = NetworkReader(f"127.0.0.1:{relay.port}")
    model, over = pulled(reader)
    assert not over
    again, _ = pulled(reader, 0.5)
    assert relay.moved_bytes > 8 * WIDE * WIDE, "that is the size of the model"
    relay.close()
    assert again.slot >= model.slot
    assert {name: tensor.shape for name, tensor in exported(again)[1].items()} == {
        f"{index}.{kind}": (WIDE, WIDE)[: 2 - (kind == "bias")] for index in range(4) for kind in ("weight", "bias")
    }


@pytest.mark.slow
def test_shard__that_a_learner_cannot_reach__is_named__and_awaited(start, tmp_path, caplog) -> None:
    address = address_of(start("syncer", settings={**FAST, "steps": 40, "fragments": 2}, machines=2))
    start("shard", syncer=address, run_dir=str(tmp_path / "run"), advertise="127.0.0.2")
    text = join_error(address, 30.0)
    [waiting] = (each for each in caplog.records if "this learner cannot join while" in each.getMessage())
    assert time.time() > waiting.created + 1, "it has not given up at that warning"
    assert "does not. TCP: cannot connect to 127.0.0.2:" in text


def test_shard__whose_run_is_gone__ends_by_itself(start, tmp_path) -> None:
    shard = start("shard", syncer=f"127.0.0.1:{free_port()}", run_dir=str(tmp_path / "run"), syncer_wait_s=0.2)
    assert shard.wait() == 1
    shard.kill()
    assert "has answered for" in shard.errors


@pytest.mark.slow
def test_shards_with_disks_of_their_own__leave_a_model_once_their_files_are_together(start, tmp_path) -> None:
    run = tmp_path / "run"
    syncer = start("syncer", settings={**FAST, "steps": 24, "learners": 1, "fragments": 4}, machines=2)
    address = f"127.0.0.1:{syncer.expect('listening')['port']}"
    machine = start("shard", syncer=address, run_dir=str(tmp_path / "far"))
    learner = start("learner", address=address, name="a")
    syncer.expect("notice", lambda line: "copy the checkpoints/ of any other machines" in line["text"])
    assert [each.wait() for each in (learner, syncer, machine)] == [0] * 3
    shutil.copytree(tmp_path / "far" / "checkpoints", run / "checkpoints", dirs_exist_ok=True)
    assert not MergedReader(run).read(exported)[0].damage
