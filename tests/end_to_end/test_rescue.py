"""A learner that ends without its syncer saves the model (R28)."""

from __future__ import annotations

import shlex
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from atoll.learner.exchange.rescue import command_of
from atoll.testing.waiting import wait_for
from tests.support.processes.child import Start
from tests.support.real_runs import FAST, assert_counts_add_up

SETTINGS = {"fragments": 2, "interval": 8, "steps": 10**6, "learners": 1}


@pytest.mark.parametrize(
    ("how", "count", "machines"),
    [("plain", 1, 1), ("ddp", 2, 1), ("fsdp", 2, 2)],
)
@pytest.mark.slow
def test_learner_that_gives_up__saves_every_bit_of_its_model(
    start: Start, tmp_path: Path, how: str, count: int, machines: int
) -> None:
    syncer = start("syncer", settings=SETTINGS)
    address = f"127.0.0.1:{syncer.expect('listening')['port']}"
    meet = str(tmp_path / "meet")
    options = {"count": count, "meet": meet, "how": how, "machines": machines, "join": {"offline_timeout_s": 0.2}}
    ranks = [start("rank", address=address, number=number, name="a", **options) for number in range(count)]
    ranks[0].expect("step", lambda line: line["n"] >= 20)
    syncer.kill()
    [text] = {rank.expect("failed")["text"] for rank in ranks}
    *command, file, _, _, _, _ = shlex.split(text.partition("continue with: ")[2])
    assert (command, Path(file).parent) == (["atoll", "run", "--init"], tmp_path)
    saved = np.concatenate([each.reshape(-1) for each in load_file(file).values()])
    assert sorted(saved.tolist()) == ranks[0].expect("held")["values"]


@pytest.mark.parametrize(("how", "late"), [("ddp", False), ("fsdp", True)])
@pytest.mark.slow
def test_learner_at_the_end_without_a_syncer__saves__and_finishes_once_it_is_back(
    start: Start, tmp_path: Path, how: str, late: bool
) -> None:
    settings = FAST | SETTINGS | {"steps": 200}
    syncer = start("syncer", settings=settings)
    port = syncer.expect("listening")["port"]
    options = {"count": 2, "meet": str(tmp_path / "meet"), "how": how, "late": late}
    ranks = [start("rank", address=f"127.0.0.1:{port}", number=number, name="a", **options) for number in range(2)]
    ranks[0].expect("step", lambda line: line["n"] >= 20)
    syncer.kill()
    wait_for(lambda: "its model is saved" in ranks[0].errors, "the saved model")
    assert len(list(tmp_path.glob("*.safetensors"))) == 1
    syncer = start("syncer", port=port, settings=settings, resume=True)
    [(steps, _)] = {(done["steps"], done["hash"]) for done in (rank.expect("done") for rank in ranks)}
    assert 200 <= steps <= 208
    assert syncer.wait() == 0
    assert_counts_add_up(tmp_path / "run")


def test_the_command__names_a_script_only_if_it_has_no_arguments() -> None:
    assert command_of(["my train.py"]) == "'my train.py'"
    assert command_of(["train.py", "--token", "secret"]) == command_of(["bin/trl"]) == "-- YOUR_COMMAND"
