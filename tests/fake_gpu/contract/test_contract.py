"""The contract suite on `cuda` and `nccl`, without the patches for CPUs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from atoll.testing.contract import Contract
from atoll.testing.lab import Setup
from tests.support.fake_gpu import needs_fake_gpu, on_gpus
from tests.support.paths import SCRIPTS
from tests.support.programs import EXAMPLE, INSTALLED_IN, LOOP, PROGRAMS, requires

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1800), needs_fake_gpu]


def titan_on_gpus(*packages: Path) -> Setup:
    """Return torchtitan's setup, with these folders of packages before the usual ones."""
    on_cpus = PROGRAMS["torchtitan"]
    _, *arguments = on_cpus.script
    python_path = (*packages, *on_cpus.python_path, EXAMPLE)
    return on_gpus(replace(on_cpus, script=(SCRIPTS / "titan/on_gpu.py", *arguments), python_path=python_path))


class TestLoop(Contract):
    program = on_gpus(LOOP)


@requires("torchtitan")
class TestTorchtitan(Contract):
    program = titan_on_gpus()


@requires("torchtitan 0.5")
class TestNewestTorchtitan(Contract):
    program = titan_on_gpus(INSTALLED_IN["torchtitan 0.5"])


@requires("megatron")
class TestMegatron(Contract):
    program = on_gpus(PROGRAMS["megatron"])
