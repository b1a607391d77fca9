"""Every scenario that comes with Atoll ends well and keeps its promises."""

from __future__ import annotations

import pytest

from tests.simulation.expectations import check_expectations
from tests.simulation.scenario_files import named, names
from tests.simulation.search import watched

LONG_ONES = ("outage-10000-steps", "outage-300-steps", "thin-uplink", "thin-downlink", "quorum-changes")
"""Other tests here and in test_scenarios.py are about the same, and short."""


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.slow] if name in LONG_ONES else []) for name in names()]
)
def test_it_ends_well_and_keeps_its_promises(name: str) -> None:
    outcome, world = watched(named(name))
    assert (outcome.kind, outcome.text) == ("ok", "")
    assert world is not None
    assert check_expectations(world) == []
