"""The GPUs of the tests that run on either kind: the stand-in, or with REAL_GPU=1 those of this machine."""

from __future__ import annotations

import os

import pytest

from atoll.launcher.environment import CUDA, gpus_of
from tests.support import fake_gpu

REAL_GPU = "REAL_GPU"
IS_REAL = os.environ.get(REAL_GPU) == "1"
NO_GPU = {CUDA: ""}

needs_gpu = pytest.mark.skipif(not IS_REAL and not fake_gpu.KERNELS.exists(), reason=fake_gpu.MISSING)


def has_gpus(count: int) -> bool:
    return not IS_REAL or len(gpus_of(os.environ).names) >= count


def environ_with_gpus(count: int) -> dict[str, str]:
    """Return the variables that give a process this many GPUs, or all real ones if they are fewer."""
    if IS_REAL:
        return {CUDA: ",".join(gpus_of(os.environ).names[:count])}
    return fake_gpu.gpu_environ(count) | {"PYTHONPATH": fake_gpu.python_path()}
