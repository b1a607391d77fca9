"""An upgrade does not read the old tape again."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.page_data import page_data
from atoll.monitor.view.overview import OVERVIEW_FILE
from atoll.monitor.view.reader import fold_run

STORED = Path(__file__).parent / "0.11/two_stages"
"""Version 0.11 wrote its overview, after we had added a learner "spiky" whose loss jumps from 2 to 9."""


@pytest.fixture
def run(tmp_path: Path) -> Path:
    run = shutil.copytree(STORED / "run", tmp_path / "run")
    shutil.copy(STORED / OVERVIEW_FILE, run)
    for file in sorted((run / "tape").iterdir())[:-2]:
        file.write_bytes(b"damaged\n\n")
    return run


def test_overview_of_0_11__gives_the_figures_of_the_whole_tape(run: Path) -> None:
    view = fold_run(run)
    whole = fold_run(STORED / "run")
    view.spikes = whole.spikes
    assert (view.config, view.plan, view.fleet) == (whole.config, whole.plan, whole.fleet)
    assert summarise(view) == summarise(whole)
    for key in ("verdict", "events", "tokens"):
        assert page_data(view)[key] == page_data(whole)[key]


def test_spike_in_an_overview_of_0_11__ends__and_the_next_one_is_found(run: Path) -> None:
    view = fold_run(run)
    [spike] = view.spikes.spikes
    assert not spike.is_over
    for loss in [2.0] * 4 + [9.0] * 3:
        view.spikes.add_loss("spiky", loss, view.last_ns, slot=100)
    assert [each.is_over for each in view.spikes.spikes] == [True, False]
