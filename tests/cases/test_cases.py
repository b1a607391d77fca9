"""Each case is a script of its own, as a user would start it; 77 says that this machine cannot show it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
SOURCE = HERE.parent.parent / "src"
CASES = [
    pytest.param(
        "01_compiled_prefix.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "02_parameters_replaced.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "03_unfrozen_later.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "05_master_weights.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "06_batch_without_targets.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "08_lazy_module.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "10_wrapped_optimizer.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "11_ddp_two_ranks.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "12_usr1_to_group.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "13_terminal_closed.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "14_no_pidfd.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "16_shadowed_module.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "18_spawn_workers.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "20_disk_full_for_a_while.py",
        marks=pytest.mark.slow,
    ),
    pytest.param(
        "22_one_port_forwarded.py",
        marks=pytest.mark.slow,
    ),
]


def test_every_case_is_in_the_list() -> None:
    assert [case.values[0] for case in CASES] == sorted(path.name for path in HERE.glob("[0-9]*.py"))


@pytest.mark.parametrize("script", CASES)
def test_case(script: str) -> None:
    env = {**os.environ, "PYTHONPATH": str(SOURCE)}
    done = subprocess.run([sys.executable, script], cwd=HERE, env=env, capture_output=True, text=True, timeout=200)
    if done.returncode == 77:
        pytest.skip(done.stdout.strip())
    assert done.returncode == 0, done.stdout + done.stderr
