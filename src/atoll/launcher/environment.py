"""Divides the machine among its learners: GPUs, cores, and what `atoll.join` reads from the environment."""

from __future__ import annotations

import contextlib
import functools
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import psutil

from atoll.common.cores import usable_cores

HOOK = str(Path(__file__).parent.parent / "integrations" / "hook")
THREADS = "OMP_NUM_THREADS"
CUDA, HIP, XPU = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"
NO_PREALLOCATION = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false"}
"""Otherwise JAX takes most of a GPU's memory at its start."""
DRIVERS = ("nvidiactl", "kfd", "dri", "dxg")
"""Device files of NVIDIA, AMD, Intel and WSL. Without any, we save the seconds that importing torch takes."""
COUNT_GPUS = f"""import torch
if torch.cuda.device_count(): print({HIP!r} if torch.version.hip else {CUDA!r}, torch.cuda.device_count())
elif torch.xpu.device_count(): print({XPU!r}, torch.xpu.device_count())"""
COUNT_TIMEOUT_S = 120


class Gpus(NamedTuple):
    """The GPUs that a process may use."""

    variable: str
    """The vendor's environment variable that selects them."""
    names: list[str]


def gpus_of(environ: Mapping[str, str], devices: Path = Path("/dev")) -> Gpus:
    """Return the GPUs that the environment names, or else all that this process can use."""
    for variable in (HIP, CUDA, XPU):
        if variable in environ:
            names = map(str.strip, environ[variable].split(","))
            return Gpus(variable, [name for name in names if name not in ("", "-1")])
    variable, count = _count_gpus(devices)
    return Gpus(variable, [str(number) for number in range(count)])


@functools.cache
def _count_gpus(devices: Path) -> tuple[str, int]:
    """Ask torch in a child process. If it is missing or finds none, count the NVIDIA GPUs that can be opened."""
    if any((devices / name).exists() for name in DRIVERS):
        with contextlib.suppress(subprocess.SubprocessError, ValueError):
            command = [sys.executable, "-P", "-c", COUNT_GPUS]
            found = subprocess.run(command, capture_output=True, text=True, timeout=COUNT_TIMEOUT_S, check=True)
            *_, variable, count = found.stdout.split()
            return variable, int(count)
    return CUDA, sum(map(_can_open, devices.glob("nvidia[0-9]*")))


def _can_open(device: Path) -> bool:
    """A container or a Slurm job may show GPUs that it forbids."""
    try:
        os.close(os.open(device, os.O_RDWR))
    except OSError:
        return False
    return True


def share_of(gpus: list[str], learner: int, learners: int) -> list[str]:
    """Return the GPUs of the learner with this index. If there are too few, several learners share one GPU."""
    if learners > len(gpus):
        return [gpus[learner % len(gpus)]] if gpus else []
    each = len(gpus) // learners
    return gpus[learner * each : (learner + 1) * each]


def learner_environment(environ: Mapping[str, str], learner: int, learners: int) -> dict[str, str]:
    """Return the environment of one learner's script. A thread count that the user has set stays."""
    defaults, share = {THREADS: str(max(1, usable_cores() // learners))}, {}
    if learners > 1 and (gpus := gpus_of(environ)).names:
        names = ",".join(share_of(gpus.names, learner, learners))
        share = {gpus.variable: names} | ({CUDA: names} if CUDA in environ else {})  # ROCm reads both
        defaults |= NO_PREALLOCATION if learners > len(gpus.names) else {}
    return {**defaults, **environ, **share, "PYTHONUNBUFFERED": "1"}


def hooked_path(environ: Mapping[str, str]) -> str:
    """Return the PYTHONPATH with which a learner's Python processes run the hook, sitecustomize.py."""
    return os.pathsep.join(filter(None, (HOOK, environ.get("PYTHONPATH"))))


def has_lost_the_hook(pid: int) -> bool:
    """Return whether this is a Python process whose PYTHONPATH a wrapper has replaced."""
    try:
        process = psutil.Process(pid)
        is_python = os.path.basename(process.exe()).startswith("python")
        return is_python and HOOK not in process.environ().get("PYTHONPATH", "").split(os.pathsep)
    except (psutil.Error, OSError):
        return False


def sharing_notice(environ: Mapping[str, str], learners: int) -> str | None:
    """Return a warning if learners have to share GPUs."""
    gpus = gpus_of(environ).names if learners > 1 else []
    if not gpus or learners <= len(gpus):
        return None
    return f"{learners} learners share {len(gpus)} GPU{'s' * (len(gpus) > 1)}; each will be slower"
