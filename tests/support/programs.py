"""The training programs that Atoll attaches to, each with a script for the recipe of `atoll.testing.witness`."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from atoll.testing.lab import ConfigBatch, Lab, Launcher, Setup, number_of
from tests.support import fake_gpu
from tests.support.paths import ROOT, SCRIPTS

PREFIX = Path(sys.prefix)
EXAMPLE = ROOT / "examples/pretraining"
INSTALLED_IN = {
    "torchtitan": PREFIX / "titan",
    "megatron": PREFIX / "megatron",
    "maxtext": PREFIX / "maxtext",
}
NEWEST = tuple(map(Path, filter(None, [os.environ.get("NEWEST_RELEASE")])))
"""The folder with a program's newest release, if `make newest-PROGRAM` runs the tests."""
MISSING = "`make slow` installs {}"


def _newest(folder: Path, pattern: str) -> Path:
    return max(folder.glob(pattern), key=number_of)


def _titan_checkpoint(lab: Lab, folder: Path) -> dict[str, torch.Tensor]:
    """Load torchtitan's newest checkpoint."""
    converter = sys.executable, "-m", "torch.distributed.checkpoint.format_utils", "dcp_to_torch"
    lab.finish(lab.start(*converter, _newest(folder, "checkpoint/*/step-*"), folder / "saved.pt"))
    return torch.load(folder / "saved.pt")


def _safetensors_checkpoint(_: Lab, folder: Path) -> dict[str, torch.Tensor]:
    return load_file(_newest(folder, "checkpoint-*/model.safetensors"))


def _accelerate_checkpoint(_: Lab, folder: Path) -> dict[str, torch.Tensor]:
    return load_file(folder / "state/model.safetensors")


def _lightning_checkpoint(_: Lab, folder: Path) -> dict[str, torch.Tensor]:
    return torch.load(folder / "last.ckpt")["state_dict"]


def _llama(kind: str, load_checkpoint: Any, checkpoint_files: str | None) -> Setup:
    return Setup(
        script=(sys.executable, SCRIPTS / "contract/llama.py", kind),
        rope_setting="rope_theta",
        config_batch=ConfigBatch.PER_DEVICE,
        load_checkpoint=load_checkpoint,
        checkpoint_files=checkpoint_files,
    )


TITAN_ON_CPUS = Setup(
    script=(EXAMPLE / "on_cpu.py",),
    rope_setting="rope.theta",
    launcher=Launcher.TORCHRUN,
    config_batch=ConfigBatch.GLOBAL,
    load_checkpoint=_titan_checkpoint,
    checkpoint_files="{site}/checkpoint/*/step-*/.metadata",
    python_path=(SCRIPTS / "titan", INSTALLED_IN["torchtitan"]),
)
"""For the example, which must run without a GPU."""
LOOP = replace(_llama("loop", _safetensors_checkpoint, "{site}/*/model.safetensors"), config_batch=ConfigBatch.GLOBAL)
PROGRAMS = {
    "trainer": _llama("trainer", _safetensors_checkpoint, "{site}/checkpoint-*/model.safetensors"),
    "lightning": _llama("lightning", _lightning_checkpoint, "{site}/epoch=*.ckpt"),
    "accelerate": _llama("accelerate", _accelerate_checkpoint, None),
    "torchtitan": fake_gpu.on_gpus(
        replace(
            TITAN_ON_CPUS,
            script=(SCRIPTS / "titan/on_gpu.py", "--module", "contract", "--config", "recipe"),
            python_path=(*NEWEST, *TITAN_ON_CPUS.python_path, EXAMPLE),
        )
    ),
    "megatron": fake_gpu.on_gpus(
        Setup(
            script=(SCRIPTS / "megatron/pretrain_gpt.py",),
            rope_setting="rotary_base",
            launcher=Launcher.TORCHRUN,
            config_batch=ConfigBatch.GLOBAL,
            split_arguments=("--tensor-model-parallel-size", "2"),
            prepares_data=True,
            checkpoint_files="{site}/*/iter_*/.metadata",
            dtype="bfloat16",
            python_path=(*NEWEST, INSTALLED_IN["megatron"]),
        )
    ),
    "maxtext": Setup(
        script=(INSTALLED_IN["maxtext"] / "bin/python", SCRIPTS / "maxtext/train.py"),
        rope_setting="rope_max_timescale",
        launcher=Launcher.JAX_HOSTS,
        config_batch=ConfigBatch.PER_DEVICE,
        checkpoint_files="contract/checkpoints/{site}/*/*/_CHECKPOINT_METADATA",
        prepares_data=True,
        python_path=NEWEST,
    ),
}


def requires(name: str) -> pytest.MarkDecorator:
    """Return a mark that skips tests unless a program is installed."""
    return pytest.mark.skipif(not INSTALLED_IN[name].exists(), reason=MISSING.format(name))


def skip_unless_installed(name: str) -> None:
    """Skip the test if a program is missing, or the stand-in GPU on which it runs."""
    if not INSTALLED_IN.get(name, PREFIX).exists():
        pytest.skip(MISSING.format(name))
    if fake_gpu.SITE in PROGRAMS[name].python_path and not fake_gpu.KERNELS.exists():
        pytest.skip(fake_gpu.MISSING)


def lab_of(name: str, folder: Path, steps: int, **environ: str) -> Lab:
    """Return the lab of a program. Skips the test unless it is installed."""
    skip_unless_installed(name)
    program = PROGRAMS[name]
    return Lab(replace(program, python_path=(ROOT / "src", *program.python_path)), folder, steps, **environ)
