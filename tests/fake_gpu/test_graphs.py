"""Atoll beside CUDA graphs, with PyTorch's real allocator. The first tests show that the stand-in can find faults."""

from __future__ import annotations

import json
import subprocess

import pytest

from tests.support.fake_gpu import gpu_environ, needs_fake_gpu, python_path
from tests.support.paths import SCRIPTS

pytestmark = [pytest.mark.slow, needs_fake_gpu]


@pytest.fixture
def result_of(start_python):
    def run(function: str) -> object:
        script = str(SCRIPTS / "gpu_graphs.py")
        process = start_python(script, function, stderr=subprocess.PIPE, PYTHONPATH=python_path(), **gpu_environ(1))
        output, errors = process.communicate(timeout=200)
        assert output, errors
        return json.loads(output)

    return run


def test_the_stand_in__waits_replays_and_refuses_like_cuda(result_of) -> None:
    assert result_of("habits_of_cuda") == {"waits": [0, 1], "replayed": [4, 4], "refuses": True}


def test_the_stand_in__forbids_a_wait_on_another_thread_during_a_capture(result_of) -> None:
    assert result_of("plain_event_breaks_capture") is True


def test_the_transfer_thread__may_wait_during_a_capture(result_of) -> None:
    assert result_of("atolls_event_breaks_capture") is False


def test_an_update__may_reach_the_gpu_during_a_capture(result_of) -> None:
    assert result_of("atolls_update_breaks_capture") is False


def test_activations_of_a_graph__count_once(result_of) -> None:
    assert result_of("spare_gib_beside_a_graph") == {"captured": 25, "reset": 25, "validated": 1}
