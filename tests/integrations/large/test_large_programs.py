"""Megatron, MaxText and torchtitan, beyond the contract: other ways to split a model, and refused modes."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from atoll.launcher.environment import HOOK
from atoll.testing.lab import Lab
from tests.support.launched_runs import merges
from tests.support.programs import lab_of

SYNCER = "--set", "interval=8", "--set", "fragments=2", "--set", "quorum=1", "--expected-learners", "2"
OVERLAP = "--overlap-grad-reduce --overlap-param-gather"
EXPERTS = """
    --num-experts 4 --moe-router-topk 2 --moe-token-dispatcher-type alltoall --moe-router-score-function sigmoid
    --moe-router-enable-expert-bias
"""
LAYOUTS = {
    "data": ("", "--num-workers 1"),
    "overlap": ("", OVERLAP),
    "tensor": ("", "--tensor-model-parallel-size 2"),
    "pipeline": ("", "--pipeline-model-parallel-size 2"),
    "virtual": ("--num-layers 4", "--pipeline-model-parallel-size 2 --num-layers-per-virtual-pipeline-stage 1"),
    "experts": (EXPERTS, f"--expert-model-parallel-size 2 {OVERLAP}"),
}
"""Arguments of both sites, and those of the site with two ranks."""
heavy = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(900)]


def train_through_a_kill(lab: Lab, both: str, split: str, **environ: str) -> None:
    """Train with a site of one process, and one of two that is killed once."""

    def starts() -> int:
        return len({each["pid"] for each in lab.events("adam", "b.1")})

    lab.set_pace(1.0)
    syncer = lab.syncer(*SYNCER, "--recipe-batch-tokens", "128")
    sites = [*lab.site("a", *both.split()), *lab.site("b", *both.split(), *split.split(), ranks=2, **environ)]
    lab.wait_for(starts, "the start", *sites)
    lab.set_pace(0.25)
    lab.wait_for(lambda: len(lab.events("adam", "b.1")) > 30, "a checkpoint", *sites)
    lab.set_pace(1.0)
    os.kill(killed := lab.events("adam", "b.1")[0]["pid"], signal.SIGKILL)
    lab.wait_for(lambda: starts() == 2, "the restart", *sites)
    lab.set_pace(0.02)
    lab.finish(*sites, syncer)
    assert "has not joined" not in lab.output_of(sites[0])
    assert len({each.id.session for line in merges(lab.folder / "run") for each in line.merged}) == 3
    assert next(each for each in lab.events("adam", "b.1") if each["pid"] != killed)["count"] >= 20
    assert lab.saved("a") == lab.saved("b") == pytest.approx(lab.merged(), rel=2**-8)


@pytest.mark.parametrize("layout", [pytest.param(name, marks=heavy) for name in LAYOUTS])
def test_megatron__sites_that_are_split_differently__end_with_the_same_function(layout: str, tmp_path: Path) -> None:
    with lab_of("megatron", tmp_path, steps=200) as lab:
        train_through_a_kill(lab, *LAYOUTS[layout])
        whole, split = (lab.events("noise", f"{site}.*")[-1]["losses"] for site in "ab")
        spread = max(whole) - min(whole)  # It depends on the order of the data, and so on CPU scheduling.
        difference = max(abs(one - other) for one, other in zip(whole, split, strict=True))
        assert difference < min(0.1, spread / 20)
        assert lab.events("batch", "a.0")[-1]["loss"] < 2
        inputs = [[row[1:3] for row in each["ids"]] for each in lab.events("input", "b.*")]
        targets = [each["rows"] for each in lab.events("batch", "b.*")]
        assert (inputs[:50], inputs[-50:]) == (targets[:50], targets[-50:]), "the stages of a pipeline agree"
        rows = [row for each in lab.events("batch") for row in each["rows"]]
        assert sum(file < 10 for file, _ in rows) / len(rows) == pytest.approx(0.75, abs=0.05)


@pytest.mark.parametrize("split", [pytest.param("ici_fsdp_parallelism=2 ici_tensor_parallelism=2", marks=heavy)])
def test_maxtext__with_several_devices_per_host__and_parquet_files(split: str, tmp_path: Path) -> None:
    with lab_of("maxtext", tmp_path, steps=200) as lab:
        parquet = "grain_file_type=parquet grain_train_files=data/*.parquet grain_eval_files=data/00.parquet"
        train_through_a_kill(lab, parquet, f"{split} param_scan_axis=0", JAX_NUM_CPU_DEVICES="2")
        rows = [tuple(row) for each in lab.events("batch") for row in each["rows"]]
        assert len(set(rows)) > 0.9 * len(rows)


@pytest.mark.slow
def test_maxtext__skips_a_damaged_parquet_file(tmp_path: Path) -> None:
    with lab_of("maxtext", tmp_path, steps=30) as lab:
        (tmp_path / "data/01.parquet").write_bytes(b"PAR1")
        parquet = pytest.importorskip("pyarrow.parquet")
        intact = tmp_path / "data/02.parquet"
        parquet.write_table(parquet.read_table(intact).slice(0, 20), intact)  # so that the run needs the other file
        lab.set_pace(0.05)
        files = "grain_train_files=data/0[12].parquet grain_eval_files=data/00.parquet"
        syncer = lab.syncer()
        lab.finish(*lab.site("a", "grain_file_type=parquet", *files.split()), syncer)
        assert "the run skips data/01.parquet" in lab.output_of(syncer)


@pytest.mark.slow
def test_megatron__names_a_truncated_data_set(tmp_path: Path) -> None:
    with lab_of("megatron", tmp_path, steps=200) as lab:
        path = min(tmp_path.rglob("*.bin"))
        os.truncate(path, path.stat().st_size // 4)
        lab.syncer()
        [site] = lab.site("a")
        lab.wait_for(lambda: f"{path.name} (ValueError" in lab.output_of(site), "the error", site)


@pytest.mark.parametrize("degree", [pytest.param(name, marks=heavy) for name in ("tensor", "pipeline", "expert")])
def test_torchtitan__with_other_parallelism__ends_with_the_merged_model(degree: str, tmp_path: Path) -> None:
    with lab_of("torchtitan", tmp_path, 160, MODEL="experts" if degree == "expert" else "dense") as lab:
        train_through_a_kill(lab, "--config split", "", DEGREE=degree)
        saved = lab.program.load_checkpoint(lab, tmp_path / "outputs/b")
        merged = load_file(tmp_path / "run/model/model.safetensors")
        assert {name for name in merged if not torch.equal(saved[name], merged[name])} == set()


@pytest.mark.parametrize(
    ("name", "copies"),
    [
        pytest.param("megatron", "plain", marks=heavy),
        pytest.param("megatron", "auto", marks=heavy),
        pytest.param("maxtext", "auto", marks=heavy),
    ],
)
def test_one_site_with_plain_averaging__has_the_losses_of_the_program_alone__which_loads_its_export(
    name: str, copies: str, tmp_path: Path
) -> None:
    with lab_of(name, tmp_path, steps=96, ATOLL_COPIES=copies) as lab:
        lab.finish(lab.start(*lab.command()))
        (tmp_path / "outputs").rename(tmp_path / "outputs alone")
        lab.set_pace(0.2)  # an update that is many steps late would be damped
        options = "--listen", "127.0.0.1:0", "--set", "merge=average", "--private-data"
        lab.finish(run := lab.atoll("run", "--run", "run", *options, "--", *lab.command()))
        alone, attached = ([each["loss"] for each in lab.events("batch", f"{site}.0")] for site in ("alone", "l1"))
        print(f"{name}: the last losses are {alone[-1]:.4f} alone, and {attached[len(alone) - 1]:.4f} attached")
        assert attached[: len(alone)] == pytest.approx(alone, rel=0.01), "the losses differ"
        assert alone[-1] < alone[0] / 2

        assert "programs.md#use-the-model" in lab.output_of(run)
        lab.finish(lab.atoll("export", "run", "--to", "exported"))
        (tmp_path / "outputs").rename(tmp_path / "outputs attached")
        short = {
            "megatron": "--train-iters 1 --make-vocab-size-divisible-by 1024",
            "maxtext": "steps=3 eval_interval=1",
        }
        lab.finish(lab.start(*lab.command(*short[name].split()), LOAD=str(*tmp_path.glob("exported/*"))))
        assert lab.events("validation", "alone.0")[-1]["seen"] == pytest.approx(lab.merged(), rel=2**-8)
        noise = [[each["losses"] for each in lab.events("noise", f"{site}.0")][-1:] for site in ("alone", "l1")]
        assert noise[0] == noise[1]


@pytest.mark.parametrize(
    ("name", "mode"),
    [
        pytest.param("megatron", "--iterations-to-skip", marks=heavy),
        pytest.param("maxtext", "opt_type=sgd", marks=heavy),
    ],
)
def test_an_untested_mode__is_refused_by_name(name: str, mode: str, tmp_path: Path) -> None:
    with lab_of(name, tmp_path, steps=96) as lab:
        process = lab.atoll("run", "--listen", "127.0.0.1:0", "--", *lab.command(mode, *["3"] * (name == "megatron")))
        assert process.wait(300) != 0
        assert f"with {mode}; change that" in lab.output_of(process)


@pytest.mark.parametrize(
    ("module", "release"),
    [("megatron.training.training", "megatron-core==0.21.0"), ("maxtext.utils.train_utils", "maxtext==0.2.8")],
)
def test_another_release__gets_one_line(start_python, tmp_path: Path, module: str, release: str) -> None:
    (file := tmp_path / f"{module.replace('.', '/')}.py").parent.mkdir(parents=True)
    file.write_text("def pretrain(provider, model): ...")
    [line] = start_python(
        "-c", f"import {module}", PYTHONPATH=os.pathsep.join([HOOK, *sys.path]), ATOLL_ATTACH="1"
    ).stdout
    assert "cannot attach to" in line
    assert f"pip install {release}" in line
