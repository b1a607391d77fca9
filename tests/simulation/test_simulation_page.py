"""The example of docs/internals/simulation.md runs, and `keys` names everything that a scenario file may have."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.simulation.__main__ import main
from tests.simulation.expectations import EXPECT, check_expectations
from tests.simulation.plan import FAULTS
from tests.simulation.scenario_files import SETTINGS, loads
from tests.simulation.scenario_keys import FAULT, LEARNER, SITE, TOP
from tests.simulation.search import watched

PAGE = (Path(__file__).parent.parent.parent / "docs/internals/simulation.md").read_text()


def test_keys__has_every_key_and_fault(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["keys"]) == 0
    said = capsys.readouterr().out
    keys = [key.name for key in (*TOP, *LEARNER, *SITE, *FAULT)]
    assert [name for name in (*keys, *SETTINGS, *EXPECT, *FAULTS) if name not in said] == []


def test_the_example_keeps_its_promises() -> None:
    text = next(block for block in re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL) if "[expect]" in block)
    outcome, world = watched(loads(text, "example"))
    assert outcome.kind == "ok"
    assert world is not None
    assert check_expectations(world) == []
