"""A loop trains on PyTorch's real CUDA code, within the costs that Atoll has promised."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from atoll.common.units import quantity
from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from tests.support.fake_gpu import PLANT_FAULT
from tests.support.gpus import NO_GPU, environ_with_gpus, has_gpus, needs_gpu
from tests.support.launched_runs import FAST, merges
from tests.support.paths import SCRIPTS

pytestmark = [pytest.mark.slow, needs_gpu]
SCRIPT = str(SCRIPTS / "gpu_loop.py")
RANKS = {"single": 1, "ddp": 2, "fsdp": 2, "hsdp": 4, "tensor": 2, "offload": 2}
SHARDED = "fsdp" if has_gpus(2) else "single"
ROUNDING = 1.05
"""`join` prints two digits."""
LEFTOVER_BYTES_MAX = 2**14
"""Room for a few scalars, but not for a fragment."""


@pytest.fixture
def train(start_atoll, tmp_path: Path):
    """train(LAYOUT): run the site `gpu` to its end, and return its log. With `beside_cpu`, a site `cpu` joins."""

    def run(layout: str, *site_options: str, beside_cpu: bool = False, fault: str | None = None) -> str:
        ranks = RANKS[layout]
        if layout != "ddp" and not has_gpus(ranks):  # DDP's ranks can share a GPU.
            pytest.skip(f"needs {ranks} GPUs")
        options = ("--run", "run", "--listen", "127.0.0.1:0", "--expected-learners", "2" if beside_cpu else "1")
        syncer = start_atoll("syncer", *options, *FAST)
        wait_for((tmp_path / "run/ticket").exists, "the syncer", of=syncer)
        environ = environ_with_gpus(ranks) | {"ATOLL_JOIN": "./run", "ATOLL_NAME": "gpu"}
        planter = () if fault is None else (str(PLANT_FAULT), fault)
        command = (*TORCHRUN, "--nproc-per-node", str(ranks), *planter, SCRIPT, layout)
        site = start_atoll("run", *site_options, "--", *command, **environ)
        others = [syncer]
        if beside_cpu:
            others.append(start_atoll("run", SCRIPT, "single", ATOLL_JOIN="./run", ATOLL_NAME="cpu", **NO_GPU))
        output, _ = site.communicate(timeout=400)
        assert site.returncode == 0, output
        assert "restarting" not in output
        assert [process.wait(100) for process in others] == [0] * len(others)
        [log] = tmp_path.rglob("gpu.log")
        return log.read_text()

    return run


def check_model(folder: Path, site: str) -> None:
    """Check that the run's model has learned, and that a site has ended with it."""
    merged = load_file(folder / "run/model/model.safetensors")
    saved = load_file(folder / f"{site}.safetensors")
    assert all(torch.equal(saved[name], merged[name]) for name in merged), "the site has another model"
    hidden = torch.tanh(torch.randn(256, 256) @ merged["0.weight"].T + merged["0.bias"])
    outputs = hidden @ merged["2.weight"].T + merged["2.bias"]
    assert (outputs - 1).square().mean() < 0.3, "the run has not learned"


def promised_bytes(log: str, kind: str) -> float:
    [amount] = re.findall(rf"([\d.]+ \w+) of extra {kind} memory", log)
    return ROUNDING * quantity(amount, "size", kind)


def check_costs(folder: Path, log: str) -> None:
    for file in folder.glob("gpu.*.json"):
        costs = json.loads(file.read_text())
        assert costs["waits"] == 0, "step has waited for the GPU"
        assert 0 < costs["gpu_bytes"] <= promised_bytes(log, "GPU"), "too much GPU memory"
        assert 0 < costs["pinned_bytes"] <= promised_bytes(log, "host"), "too much pinned memory"
        assert costs["leftover_bytes"] < LEFTOVER_BYTES_MAX, "GPU memory is still in use after the run"


@pytest.mark.parametrize("layout", ["single", "ddp", "fsdp", "hsdp", "tensor"])
def test_each_layout__learns__and_never_waits_for_the_gpu(train, tmp_path: Path, layout: str) -> None:
    log = train(layout)
    assert len(list(tmp_path.glob("gpu.*.json"))) == RANKS[layout]
    check_model(tmp_path, "gpu")
    check_costs(tmp_path, log)


def test_parameters_that_are_offloaded__learn_with_plain_copies(train, tmp_path: Path) -> None:
    assert "plain copies" in train("offload")
    check_model(tmp_path, "gpu")


def test_a_site_on_gpus__and_one_on_a_cpu__end_with_the_same_model(train, tmp_path: Path) -> None:
    log = train(SHARDED, "--gpu-buffer-limit", "2MiB", beside_cpu=True)
    assert any(len(line.merged) == 2 for line in merges(tmp_path / "run"))
    check_model(tmp_path, "gpu")
    check_model(tmp_path, "cpu")
    check_costs(tmp_path, log)


@pytest.mark.parametrize(
    ("fault", "complaint"),
    [
        ("uploads nothing", "the run has not learned"),
        ("waits", "step has waited for the GPU"),
        ("leaks GPU memory", "too much GPU memory"),
        ("leaks pinned memory", "too much pinned memory"),
    ],
)
def test_a_planted_fault__is_found(train, tmp_path: Path, fault: str, complaint: str) -> None:
    log = train(SHARDED, fault=fault)
    with pytest.raises(AssertionError, match=complaint):  # noqa: PT012 (the other check must pass)
        check_model(tmp_path, "gpu")
        check_costs(tmp_path, log)
