"""The number of threads follows what a container may use."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from atoll.common.host.cores import job_cores, usable_cores
from tests.support.real_runs import address_of

CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, CORES),
        ({"job/step/cpu.max": "max 100000\n"}, CORES),
        ({"job/step/cpu.max": "100000 100000\n"}, 1),
        ({"job/step/cpu.max": "50000 100000\n"}, 1),
        ({"job/step/cpu.max": "max 100000\n", "job/cpu.max": "100000 100000\n"}, 1),
        ({"job/cpu.max": "99999900000 100000\n"}, CORES),
        ({"cpu/job/step/cpu.cfs_quota_us": "-1\n", "cpu/job/step/cpu.cfs_period_us": "100000\n"}, CORES),
        ({"cpu/cpu.cfs_quota_us": "100000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 1),
        ({"job/cpu.max": "what\n", "cpu/cpu.cfs_quota_us": "7\n"}, CORES),
    ],
)
def test_usable_cores__the_tightest_limit_counts(tmp_path: Path, files: dict[str, str], cores: int) -> None:
    groups = {"proc/self/cgroup": "4:cpu,cpuacct:/job/step\n0::/job/step\n"}
    for name, text in (groups | {f"cgroup/{name}": text for name, text in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_cores(tmp_path / "proc", tmp_path / "cgroup") == cores
    assert job_cores(tmp_path / "proc", tmp_path / "cgroup") == cores


BOUND_SCRIPT = """
import os, psutil, torch, atoll
model = torch.nn.Linear(2, 2)
torch.ones(2**20).sum()
with atoll.join(model, torch.optim.SGD(model.parameters())):
    [agent] = psutil.Process().children()
    print("cores:", len(os.sched_getaffinity(0)), torch.get_num_threads(), len(agent.cpu_affinity()))
"""


@pytest.mark.slow
@pytest.mark.skipif(usable_cores() < 2, reason="needs two cores")
def test_main_thread_that_openmp_has_bound__limits_neither_pytorch_nor_the_agent(start, start_python) -> None:
    address = address_of(start("syncer", settings={"steps": 40, "interval": 8, "fragments": 2}))
    environ = {"OMP_PROC_BIND": "true", "OMP_PLACES": "threads", "OMP_NUM_THREADS": "2", "MKL_NUM_THREADS": "2"}
    script = start_python("-c", BOUND_SCRIPT, ATOLL_JOIN=address, **environ)
    assert f"cores: 1 2 {CORES}" in script.communicate(timeout=120)[0]
