"""Whole runs on devices that are not the CPU. `pytest -s` shows the waits and the memory."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import atoll
from tests.support.devices import train
from tests.support.forked import run_forked
from tests.support.real_runs import address_of
from tests.support.tapes import audit

SETTINGS = {"steps": 72, "interval": 24, "fragments": 3}


def check_run(output: str, run: Path) -> dict:
    """Check that the learner has learned, and ends with the bits of the model file. Returns its result."""
    result = json.loads(output.splitlines()[-1])
    model = train.make_model()
    print(output)
    atoll.load(model, run / "model/model.safetensors")
    assert result["sum"] == train.checksum(model)
    assert result["loss_ratio"] < 0.2
    assert result["quiet_steps"] > 10
    assert result["waits"]["quiet"] == 0
    return result


@pytest.mark.slow
def test_cuda__under_atoll_run__never_waits__and_passes_the_audit(start_atoll, tmp_path: Path) -> None:
    options = (f"--steps={n}" if name == "steps" else f"--set={name}={n}" for name, n in SETTINGS.items())
    launcher = start_atoll("run", "--run", "run", "--keep-contributions", *options, train.__file__, "cuda")
    output = launcher.communicate()[0]
    assert launcher.returncode == 0, output
    joined, _plan, result = (tmp_path / "run/logs/l1.log").read_text().splitlines()
    assert "cuda:0, background copies, up to" in joined
    assert check_run(result, tmp_path / "run")["waits"]["exchange"] == 0
    audit(tmp_path / "run")


@pytest.mark.slow
@pytest.mark.parametrize(("budget_kib", "terminate_at"), [(128, 0), (512, 0), (512, 5)])
def test_cuda__stays_within_its_budget__from_join_to_finish_or_sigterm(
    start,
    budget_kib: int,
    terminate_at: int,
) -> None:
    """The model has 558 KiB. 512 KiB hold the buffer of one copy, and 128 KiB none."""
    address = address_of(start("syncer", settings=SETTINGS | {"steps": 24}))
    output = run_forked(train.main, "cuda", f"{budget_kib} KiB", terminate_at, ATOLL_JOIN=address)
    print(output)
    assert "background copies, up to" in output
    assert 0 < json.loads(output.splitlines()[-1])["extra_bytes"] <= budget_kib * 1024


@pytest.mark.slow
def test_another_device__trains_with_plain_copies(start, tmp_path: Path) -> None:
    syncer = start("syncer", settings=SETTINGS)
    output = run_forked(train.main, "sim", ATOLL_JOIN=address_of(syncer))
    assert syncer.wait() == 0
    assert "sim:0, plain copies" in output
    check_run(output, tmp_path / "run")
