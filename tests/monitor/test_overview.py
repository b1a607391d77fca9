"""Readers start from a saved overview, and get the figures of the whole tape."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.page_data import page_data
from atoll.monitor.view import overview, run_view
from atoll.monitor.view.overview import OVERVIEW_FILE, Overview
from atoll.monitor.view.reader import fold_run
from atoll.storage.tape.files import Tape
from atoll.storage.tape.records import Record
from simulator.specs import S
from tests.simulation.helpers import equal
from tests.simulation.world import World
from tests.support.views import fold
from tests.support.world_tapes import tape_of


@pytest.fixture(scope="module")
def lines() -> list[Record]:
    world = World(seed=5, learners=equal(2), fragments=2, interval=4, steps=300)
    world.at(5 * S, lambda: world.crash("l1", back_after_ns=2 * S))
    world.run()
    return tape_of(world)


@pytest.fixture
def run(lines: list[Record], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(overview, "BEHIND_BYTES", 1)
    monkeypatch.setattr(run_view, "LIVE_SLOTS", 24)
    tape = Tape(tmp_path / "tape", 1, "", file_bytes_max=1)
    for number, line in enumerate(lines, 1):
        tape.append(line, sync=number % 200 == 0)
        if number % 200 == 0:
            Overview(tmp_path).update()
    tape.close()
    return tmp_path


def test_old_files__are_not_read_again__and_the_figures_stay(run: Path, lines: list[Record]) -> None:
    for file in sorted((run / "tape").iterdir())[:-2]:
        file.write_bytes(b"damaged\n\n")
    view = fold_run(run)
    whole = fold(lines)
    assert len(view.history.slots) < 0.7 * len(whole.history.slots)
    assert summarise(view) == summarise(whole) | {"train_loss": pytest.approx(whole.work.recent_loss.mean, rel=1e-3)}
    for key in ("verdict", "events", "tokens"):
        assert page_data(view)[key] == page_data(whole)[key]


@pytest.mark.parametrize("old", [b"format", b"0000.jsonl", b"fragment_sizes"])
def test_an_overview_that_does_not_fit__is_ignored(run: Path, lines: list[Record], old: bytes) -> None:
    (run / OVERVIEW_FILE).write_bytes((run / OVERVIEW_FILE).read_bytes().replace(old, old[::-1]))
    assert len(fold_run(run).history.slots) == len(fold(lines).history.slots)
