"""The settings of a run once its first learner has brought the model."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.errors import RunError
from atoll.protocol.messages import PROTOCOL_VERSION, Hello
from atoll.syncer.options import SyncerOptions
from atoll.syncer.persistence.bootstrap import Bootstrap, Opened
from atoll.tensors.layout import TensorSpec, fingerprint
from tests.storage.fake_run import FakeRun


@pytest.mark.parametrize(("asked", "steps"), [(150, 150), (100, 102)])
def test_steps__are_rounded_up_to_the_slots_that_the_model_makes__and_that_is_said(
    tmp_path: Path, asked: int, steps: int
) -> None:
    tensors = [TensorSpec(f"t{i}", (1000,), "float32") for i in range(8)]
    options = SyncerOptions(run_dir=tmp_path / "run", settings={"steps": asked, "interval": 24})
    bootstrap = Bootstrap(options)
    bootstrap.open_directory()
    opened = bootstrap.open_run(Hello(PROTOCOL_VERSION, "", "a", 0, fingerprint(tensors), tuple(tensors)))
    assert isinstance(opened, Opened)
    assert (opened.config.slot_steps, opened.config.steps) == (3, steps)
    rounded = [line for line in opened.warnings if "rounded up" in line]
    assert rounded == ([] if asked == steps else ["steps=100 is rounded up to 102, a whole number of slots"])


def test_a_run_whose_syncer_died_before_its_first_line__begins_again(tmp_path: Path) -> None:
    """The layout is on disk, but not that a run began with it."""
    run = FakeRun(tmp_path / "run")
    run.tape.close()
    options = SyncerOptions(run_dir=run.path, resume=True, settings={"steps": 30, "interval": 3})
    bootstrap = Bootstrap(options)
    assert bootstrap.resumed is not None
    bootstrap.open_directory()
    assert bootstrap.resumed is None
    run.write_files()
    with pytest.raises(RunError, match=r"the tape of run .* has lost all its lines"):
        Bootstrap(options).open_directory()


def test_a_run_without_its_layout__is_not_begun_again(tmp_path: Path) -> None:
    run = FakeRun(tmp_path / "run")
    run.begin(3)
    run.tape.close()
    (run.path / "layout.json").unlink()
    options = SyncerOptions(run_dir=run.path, resume=True, settings={"steps": 30, "interval": 3})
    with pytest.raises(RunError, match=r"layout\.json is lost"):
        Bootstrap(options).open_directory()
