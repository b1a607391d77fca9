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
        marks=pytest.mark.slow("tests/learner/test_load.py::test_load__every_kind_of_model"),
    ),
    pytest.param(
        "02_parameters_replaced.py",
        marks=pytest.mark.slow(
            "tests/learner/test_model_fragments.py::test_module_replaced_by_one_of_its_shape__is_followed"
        ),
    ),
    pytest.param(
        "03_unfrozen_later.py",
        marks=pytest.mark.slow("tests/learner/test_model_monitor.py::test_unfrozen_and_frozen_later__is_said_once"),
    ),
    pytest.param(
        "05_master_weights.py",
        marks=pytest.mark.slow(
            "tests/learner/test_model_monitor.py::test_optimizer_with_weights_of_its_own__is_said_once"
        ),
    ),
    pytest.param(
        "06_batch_without_targets.py",
        marks=pytest.mark.slow("tests/learner/test_argument_checks.py::test_tokens__of_any_kind_of_whole_number"),
    ),
    pytest.param(
        "08_lazy_module.py",
        marks=pytest.mark.slow("tests/learner/test_argument_checks.py::test_model__that_is_none_or_not_ready"),
    ),
    pytest.param(
        "10_wrapped_optimizer.py",
        marks=pytest.mark.slow(
            "tests/learner/test_argument_checks.py::test_optimizer__wrapped_and_listed_ones_are_taken"
        ),
    ),
    pytest.param(
        "11_ddp_two_ranks.py",
        marks=pytest.mark.slow(
            "tests/end_to_end/test_ranks.py::test_ranks__are_one_learner__that_ends_with_equal_bits_on_all"
        ),
    ),
    pytest.param(
        "12_usr1_to_group.py",
        marks=pytest.mark.slow(
            "tests/learner/test_argument_checks.py::test_agent__ignores_what_is_sent_to_the_whole_group"
        ),
    ),
    pytest.param(
        "13_terminal_closed.py",
        marks=pytest.mark.slow("tests/common/test_stdio.py::test_asked__only_ctrl_c_asks_again"),
    ),
    pytest.param(
        "14_no_pidfd.py",
        marks=pytest.mark.slow("tests/agent/test_parent_process.py::test_parent__without_pidfd__is_looked_for"),
    ),
    pytest.param(
        "16_shadowed_module.py",
        marks=pytest.mark.slow("tests/learner/test_argument_checks.py::test_children__see_the_standard_library_first"),
    ),
    pytest.param(
        "18_spawn_workers.py",
        marks=pytest.mark.slow(
            "tests/learner/test_argument_checks.py::test_spawned_worker__that_imports_the_script__is_refused"
        ),
    ),
    pytest.param(
        "20_disk_full_for_a_while.py",
        marks=pytest.mark.slow(
            "tests/simulation/test_scenarios.py::test_disk_full__merges_stop_learners_go_on_and_all_is_merged_later"
        ),
    ),
    pytest.param(
        "22_one_port_forwarded.py",
        marks=pytest.mark.slow(
            "tests/end_to_end/test_join_and_leave.py::test_one_port_forwarded__the_model_comes_through_it__without_a_warning"
        ),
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
