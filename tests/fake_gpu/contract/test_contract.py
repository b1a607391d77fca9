"""The contract suite on `cuda` and `nccl`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from atoll.testing.contract import Contract
from atoll.testing.lab import Lab
from atoll.testing.story import DIVIDED_BATCH_TOKENS, STEPS, Story
from tests.support.fake_gpu import PLANT_FAULT, needs_fake_gpu, on_gpus
from tests.support.programs import LOOP, PROGRAMS, requires

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1800), needs_fake_gpu]


class TestLoop(Contract):
    program = on_gpus(LOOP)


@requires("torchtitan")
class TestTorchtitan(Contract):
    program = PROGRAMS["torchtitan"]


@requires("megatron")
class TestMegatron(Contract):
    program = PROGRAMS["megatron"]


@requires("megatron")
def test_the_contract__finds_a_planted_fault(tmp_path: Path) -> None:
    healthy = PROGRAMS["megatron"]
    program = replace(healthy, script=(PLANT_FAULT, "uploads nothing", *healthy.script))
    with Lab(program, tmp_path, STEPS, RECIPE_BATCH_TOKENS=str(DIVIDED_BATCH_TOKENS)) as lab:
        story = Story(lab)
        story.play()
        with pytest.raises(AssertionError, match="has not learned"):
            Contract().test_a_site_that_joins_late__gets_a_model_that_has_learned(story)
