"""Tape and checkpoints on a disk that forgets: what a line names is there, whenever the power goes (R11, R39).

Each sync is needed: without any one of them the same test fails.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from atoll.errors import RunError
from atoll.storage.checkpoints.reader import CheckpointReader
from atoll.storage.tape.files import load_past
from atoll.storage.tape.records import CheckpointLine
from tests.support.fake_run import FakeRun
from tests.support.forgetful_disk import ForgetfulDisk


def cut_everywhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forgets: Callable[[Path], bool]) -> None:
    """A crash at each point of a run, each with several outcomes."""
    chance = random.Random(0)
    numbers = itertools.count()

    def look(published: int) -> None:
        for found in (tmp_path / f"after-{next(numbers)}" for _ in range(4)):
            disk.crash(found, chance)
            committed = load_past(found / "tape", 100).snapshot.committed
            assert max(row.slot for row in committed.model()) >= published
            for checkpoint in committed.checkpoints:
                CheckpointReader(found, run.config, run.layout).for_training(checkpoint)

    disk = ForgetfulDisk(tmp_path / "run", monkeypatch, forgets)
    run = FakeRun(tmp_path / "run", file_bytes_max=2000)
    run.begin(0)
    for slot in range(1, 5):
        run.commit(slot, save=False)
        checkpoint = run.write_files()
        look(slot)
        run.tape.append(CheckpointLine(0, checkpoint, (), 0))
        look(slot)
    run.tape.close()


def test_power_cut__at_any_point__leaves_what_was_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cut_everywhere(tmp_path, monkeypatch, lambda path: False)


@pytest.mark.parametrize("without", ["checkpoints/*/*", "checkpoints/*", "checkpoints", "tape/*", "tape"])
def test_power_cut__without_any_one_sync__is_found_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without: str
) -> None:
    with pytest.raises((AssertionError, RunError, ValueError)):
        cut_everywhere(tmp_path, monkeypatch, lambda path: path.match(f"run/{without}"))
