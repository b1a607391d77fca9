"""Our own programs pass the contract suite.

torchtitan and Megatron pass it in tests/fake_gpu/contract/, and tests/examples/test_olmo_core.py runs it from another
package.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.testing.contract import Contract
from atoll.testing.lab import ConfigBatch
from tests.support.programs import LOOP, PROGRAMS, requires

pytestmark = [pytest.mark.alone, pytest.mark.timeout(1200)]


@pytest.mark.slow
class TestTrainer(Contract):
    program = PROGRAMS["trainer"]


@pytest.mark.slow
class TestLightning(Contract):
    program = PROGRAMS["lightning"]


class TestAccelerate(Contract):
    program = PROGRAMS["accelerate"]


@pytest.mark.slow
class TestLoop(Contract):
    program = LOOP


@pytest.mark.slow
class TestLoopWithoutItsRecipe(Contract):
    """A loop as the guides of 0.9 had it: it keeps its batch, and the command states the recipe's."""

    program = replace(LOOP, config_batch=ConfigBatch.UNKNOWN, environ={"KEEP_BATCH": "1"})


@pytest.mark.slow
@requires("maxtext")
class TestMaxText(Contract):
    program = PROGRAMS["maxtext"]
