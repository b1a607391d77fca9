"""A GPU made of host memory, under a CUDA build of PyTorch. `make fake-gpu` builds it; README.md explains it."""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from atoll.testing.lab import Setup
from tests.support.paths import SCRIPTS

LIBRARIES = Path(sys.prefix, "fake-gpu")
RUNTIME = LIBRARIES / "libcuda.so.1"
KERNELS = LIBRARIES / "libkernels.so"
SITE = Path(__file__).with_name("site")
PLANT_FAULT = SCRIPTS / "gpu_faults.py"
MISSING = "`make fake-gpu` builds the stand-in GPU"

needs_fake_gpu = pytest.mark.skipif(not KERNELS.exists(), reason=MISSING)


def gpu_environ(gpus: int = 2) -> dict[str, str]:
    """Return the variables that give a process this many GPUs. It also needs `python_path()`."""
    return {
        "LD_PRELOAD": str(RUNTIME),
        "FAKE_GPU_KERNELS": str(KERNELS),
        "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(gpus))),
        "TORCHDYNAMO_DISABLE": "1",
    }


def python_path(*others: Path) -> str:
    """Return the PYTHONPATH of a process with GPUs."""
    return os.pathsep.join(map(str, (SITE, *others)))


def on_gpus(program: Setup) -> Setup:
    """Return a program's setup for a machine with two GPUs."""
    return replace(program, python_path=(SITE, *program.python_path), environ=program.environ | gpu_environ())
