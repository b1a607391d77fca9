"""Atoll beside CUDA graphs, with PyTorch's real allocator. The first two show that the stand-in acts like CUDA."""

from __future__ import annotations

import json
import subprocess

import pytest

from tests.support.gpus import environ_with_gpus, needs_gpu
from tests.support.paths import SCRIPTS

pytestmark = [pytest.mark.slow, needs_gpu]


@pytest.fixture
def result_of(start_python):
    def run(function: str) -> object:
        script = str(SCRIPTS / "gpu_graphs.py")
        process = start_python(script, function, stderr=subprocess.PIPE, **environ_with_gpus(1))
        output, errors = process.communicate(timeout=200)
        assert output, errors
        return json.loads(output)

    return run


def test_the_gpu__waits_replays_and_refuses_like_cuda(result_of) -> None:
    assert result_of("habits_of_cuda") == {"waits": [0, 1], "replayed": [4, 4], "refuses": True}


def test_the_gpu__forbids_a_wait_on_another_thread_during_a_capture(result_of) -> None:
    assert result_of("plain_event_breaks_capture") is True


def test_the_transfer_thread__may_wait_during_a_capture(result_of) -> None:
    assert result_of("atolls_event_breaks_capture") is False


def test_an_update__may_reach_the_gpu_during_a_capture(result_of) -> None:
    assert result_of("atolls_update_breaks_capture") is False


def test_activations_of_a_graph__are_not_spare__and_count_once(result_of) -> None:
    assert result_of("used_gib_beside_a_graph") == {"captured": 5, "reset": 5, "validated": 7}


def test_the_cache_of_training__is_not_spare__even_after_it_was_emptied(result_of) -> None:
    assert result_of("used_gib_beside_a_cache") == {"cached": 6, "emptied": 6}


def test_the_copy_streams__are_not_in_the_pool_of_nccl_and_graphs(result_of) -> None:
    assert result_of("pool_has_a_copy_stream") is False
