"""Every kind of parallelism does the work of one process on the same batches, with real processes and a real syncer."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_model

from tests.support.marks import needs_deepspeed
from tests.support.processes.child import Process, Start
from tests.support.processes.cluster_jobs import DATA, LENGTH, ROWS, Net, experts_of, job_of, loss_of
from tests.support.tapes import run_audit, summarise_run, tape_lines

SETTINGS = {"steps": 48, "interval": 16, "fragments": 4, "payload": "fp32", "bits": 16}
AVERAGING = {"merge": "average"}
"""With one learner, the run's model then moves by exactly its contributions."""
LOCAL_STEPS = 5
RUN_SEED = 7
BF16_ERROR = 0.03
FP32_ERROR = 1e-4
"""Largest relative error of a contribution. In bf16, the forward and the backward pass round."""
SCALAR_CHANGE_MIN = 0.03
"""A scalar usually moves by about 0.1. With some batches its steps cancel, but their rounding errors do not."""


def case(how: str, ranks: int, data_ranks: int, machines: int = 1) -> Any:
    marks = [pytest.mark.slow] + [needs_deepspeed] * how.startswith("zero")
    return pytest.param(how, ranks, data_ranks, machines, marks=marks, id=f"{how}, {ranks} on {machines}")


JOBS = [
    case("replicas", 2, 2),
    case("ddp", 2, 2),
    case("fsdp", 3, 3),
    case("fsdp rounded", 3, 3, 2),
    case("fsdp muon", 2, 2),
    case("hsdp", 4, 4, 2),
    case("tp", 2, 1),
    case("replicas tp", 4, 2),
    case("fsdp tp", 4, 2, 2),
    case("hsdp tp", 8, 4, 8),
    case("any placement", 4, 1),
    case("pipeline", 2, 1),
    case("pipeline interleaved", 2, 1, 2),
    case("pipeline v", 2, 1),
    case("pipeline fsdp", 4, 2),
    case("experts list", 2, 2),
    case("experts stack", 2, 2, 2),
    case("experts dtensor", 2, 2),
    *(case(f"zero{stage} fp32", 2, 2) for stage in (1, 2, 3)),
    case("zero1 bf16", 2, 2),
    case("zero1 bf16 fp32 gradients", 2, 2),
    case("zero2 bf16", 3, 3, 2),
    case("zero3 bf16", 3, 3, 2),
    case("zero3 bf16", 1, 1),
    case("zero0 fp32", 2, 2),
    *(case(f"zero{stage} bf16 offload frozen", 2, 2) for stage in (2, 3)),
    case("fsdp tp fixed", 4, 2, 2),
    case("pipeline fixed streams", 2, 1),
    case("zero2 fp32 fixed", 2, 2),
    case("any placement streams", 4, 1, 2),
    case("pipeline streams", 2, 1),
    case("zero3 fp32 streams", 2, 2),
]


def syncer(start: Start, init: str | None = None, **settings: Any) -> Process:
    served = start("syncer", settings=SETTINGS | settings, init=init)
    served.expect("listening")
    return served


def job(start: Start, served: Process | None, meet: Path, how: str, count: int, **options: Any) -> list[Process]:
    given = {"address": served and f"127.0.0.1:{served.lines[0]['port']}", "count": count, "meet": str(meet)}
    return [start("cluster job", number=number, how=how, **given, **options) for number in range(count)]


def trained_rows(ranks: list[Process]) -> list[set[tuple[int, ...]]]:
    """Return the different batches of each step."""
    batches = [[tuple(line["rows"]) for line in rank.lines if line["kind"] == "trained"] for rank in ranks]
    return [set(step) for step in zip(*batches, strict=True)]


def check_final_losses(ranks: list[Process], net: Net, how: str) -> None:
    """The forward pass of each rank must use the weights of `net`. Under ZeRO it reads a copy of its own."""
    net = net.to(torch.bfloat16) if "bf16" in how else net
    expected = loss_of(net(DATA[:ROWS, :-1]), DATA[:ROWS, 1:]).item()
    losses = [rank.lines[-1]["loss"] for rank in ranks if rank.lines[-1]["loss"] is not None]
    assert losses
    assert losses == pytest.approx([expected] * len(losses), rel=1e-5)


def tolerance(how: str, parameter: torch.Tensor) -> float:
    """Return the largest relative error of a parameter's change."""
    if "bf16" in how or "rounded" in how:
        return BF16_ERROR * (1 if parameter.numel() > 1 else 10)
    return FP32_ERROR * (10 if "muon" in how else 1)


@pytest.mark.parametrize(("how", "count", "data_ranks", "machines"), JOBS)
def test_contribution__is_that_of_one_process(start, tmp_path, how, count, data_ranks, machines) -> None:
    reference = job_of(f"alone {how}", 1, RUN_SEED)
    if "rounded" in how:  # learners start from the weights as the wire carries them
        reference.model.bfloat16().float()
    save_model(reference.model, tmp_path / "init.safetensors")
    before = {name: each.detach().clone() for name, each in reference.model.named_parameters()}
    payload = "bf16" if "rounded" in how else "fp32"
    # The run's ID decides the batches, and with a few of them bf16 exceeds the tolerance even without Atoll.
    served = syncer(start, init=str(tmp_path / "init.safetensors"), payload=payload, run_id="fixed", **AVERAGING)
    ranks = job(start, served, tmp_path / "meet", how, count, local_steps=LOCAL_STEPS, machines=machines)
    assert all(rank.expect("done") for rank in ranks)
    assert [process.wait() for process in (*ranks, served)] == [0] * (count + 1)
    assert not [line for rank in ranks for line in rank.errors.splitlines() if "switched off" in line]

    for batches in trained_rows(ranks):
        rows = [row for batch in batches for row in batch]
        assert len(set(rows)) == len(rows) == data_ranks * ROWS, "only ranks that share a batch read the same rows"
        reference.step(DATA[rows])
    [end] = tape_lines(tmp_path / "run", "sessionendline")
    assert end["tokens"] == ranks[0].lines[-2]["n"] * data_ranks * ROWS * LENGTH

    merged = load_file(tmp_path / "run" / "model" / "model.safetensors")
    assert merged.keys() == {"version", *before}
    for name, parameter in reference.model.named_parameters():
        expected = parameter.detach() - before[name]
        found = merged[name] - before[name]
        size = expected.norm().clamp(min=SCALAR_CHANGE_MIN if parameter.numel() == 1 else 0.0)
        assert (found - expected).norm() <= tolerance(how, parameter) * size, name
    reference.model.load_state_dict(merged, strict=False)
    check_final_losses(ranks, reference.model, how)


@pytest.mark.slow
@pytest.mark.parametrize("frozen", ["average", "base"])
def test_frozen_layer__of_sharded_ranks_on_two_machines__follows_the_setting(start, tmp_path, frozen: str) -> None:
    served = syncer(start, frozen=frozen)
    ranks = job(start, served, tmp_path / "meet", "fsdp fixed", 3, machines=2)
    assert all(rank.expect("done") for rank in ranks)
    assert [process.wait() for process in (*ranks, served)] == [0] * 4
    merged = load_file(tmp_path / "run" / "model" / "model.safetensors")
    assert ("layers.2.up.weight" in merged) == (frozen == "average")
    net = Net(RUN_SEED if frozen == "average" else 0)
    net.load_state_dict(merged, strict=False)
    check_final_losses(ranks, net, "fsdp")


@pytest.mark.parametrize(
    ("how", "count", "data_ranks", "machines"),
    [
        *(case(how, 4, 0) for how in ("fsdp tp", "any placement", "pipeline fsdp")),
        *(case(how, 2, 0) for how in ("pipeline v", "experts list", "experts stack", "zero2 bf16", "zero3 bf16")),
    ],
)
def test_load__fills_a_sharded_model(start, tmp_path, how, count, data_ranks, machines) -> None:
    save_model(net := Net(RUN_SEED, experts_of(how)), tmp_path / "file.safetensors")
    ranks = job(start, None, tmp_path / "meet", how, count, load=str(tmp_path / "file.safetensors"))
    assert all(rank.expect("done") for rank in ranks)
    check_final_losses(ranks, net, how)
    assert not [rank.errors for rank in ranks if "has no values" in rank.errors]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["undeclared experts list", "undeclared experts stack"])
def test_undeclared_experts__stop_the_learner_before_any_merge(start, tmp_path: Path, how: str) -> None:
    served = syncer(start)
    ranks = job(start, served, tmp_path / "meet", how, 2, step_s=0.02)
    [text] = {rank.expect("failed")["text"] for rank in ranks}
    assert re.search(r"different values of 'layers\.1\.experts.*experts=\{", text)
    served.expect("notice", lambda line: "ConfigError" in line["text"])
    assert not [line for line in tape_lines(tmp_path / "run", "slotline") if line["merged"]]


@pytest.mark.slow
@needs_deepspeed
@pytest.mark.parametrize("how", ["zero2 too late", "zero3 too late"])
def test_deepspeed_after_join__stops_the_learner_at_its_first_step(start, tmp_path: Path, how: str) -> None:
    for rank in job(start, syncer(start), tmp_path / "meet", how, 2):
        assert "call deepspeed.initialize before atoll.join" in rank.expect("failed")["text"]
        assert len(rank.lines) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "count", "data_ranks", "machines"),
    [case("pipeline", 2, 1), case("fsdp tp", 4, 2, 2), case("experts list", 2, 2), case("zero2 bf16", 2, 2)],
)
def test_killed_rank__ends_its_learner__and_the_run_goes_on(start, tmp_path, how, count, data_ranks, machines) -> None:
    served = syncer(start, steps=160)
    ranks = job(start, served, tmp_path / "meet", how, count, step_s=0.05, machines=machines)
    ranks[-1].expect("step", lambda line: line["n"] >= 20)
    ranks[-1].kill()
    assert all(rank.wait() != 0 for rank in ranks)
    [alone] = job(start, served, tmp_path / "alone", f"alone {how}" if "experts" in how else "alone", 1)
    alone.expect("done")
    assert served.wait() == 0
    assert len(tape_lines(tmp_path / "run", "sessionendline")) == 2


@pytest.mark.slow
@pytest.mark.alone  # its five ranks need both cores to finish in time
@needs_deepspeed
def test_pipeline_zero_and_one_process__train_one_model__that_passes_the_audit(start, tmp_path: Path) -> None:
    served = syncer(start, steps=320, learners=3, payload="bf16", bits=4)
    options = {"join": {"step_log_dir": str(tmp_path / "run" / "steps")}, "step_s": 0.1}
    kinds = {"pipeline interleaved": 2, "zero3 bf16": 2, "alone": 1}
    jobs = {how: job(start, served, tmp_path / how, how, count, **options) for how, count in kinds.items()}
    assert all(rank.expect("done") for ranks in jobs.values() for rank in ranks)
    assert served.wait() == 0
    for how, ranks in jobs.items():
        (net := Net(0)).load_state_dict(load_file(tmp_path / "run" / "model" / "model.safetensors"), strict=False)
        check_final_losses(ranks, net, how)
    assert jobs["alone"][0].lines[-1]["loss"] < 0.9 * loss_of(Net(0)(DATA[:ROWS, :-1]), DATA[:ROWS, 1:])
    slots = tape_lines(tmp_path / "run", "slotline")
    assert sum(len(line["merged"]) == len(kinds) for line in slots) >= len(slots) / 4, "all three are merged together"
    summarise_run(tmp_path / "run")
    found = run_audit(tmp_path / "run")
    assert found.returncode == 0, found.stdout + found.stderr
    assert "all equal" in found.stdout


@pytest.mark.parametrize(
    ("how", "count", "data_ranks", "machines"),
    [
        *(case(how, 2, 0) for how in ("fsdp", "ddp divided", "pipeline", "experts list")),
        *(case(how, 2, 0) for how in ("zero1 bf16 fp32 gradients", "zero2 bf16", "zero3 bf16")),
    ],
)
def test_decay_of_every_parameter__reaches_rank_0(start, tmp_path, how, count, data_ranks, machines) -> None:
    leader, _ = job(start, syncer(start), tmp_path / "meet", f"{how} decay", count)
    expected = {name: 0.01 * 0.2 for name, _ in Net(0, experts_of(how)).named_parameters()}
    assert leader.expect("decay")["by_name"] == expected
