"""The settings of a run once its first learner has brought the model."""

from __future__ import annotations

import re
import weakref
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.common.host.memory_limits import GIB, FreeSpace
from atoll.errors import RunError
from atoll.protocol.messages import Hello, Refuse
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.storage.directory.terms import Term, newest_number, release
from atoll.syncer import memory_budget
from atoll.syncer.options import SyncerOptions
from atoll.syncer.persistence.bootstrap import Bootstrap, Opened
from atoll.syncer.shard import buffers
from atoll.tensors.layout import TensorSpec, fingerprint
from tests.support.fake_run import FakeRun


@pytest.mark.parametrize(("asked", "steps"), [(150, 150), (100, 102)])
def test_steps__are_rounded_up_to_the_slots_that_the_model_makes__and_that_is_said(
    tmp_path: Path, asked: int, steps: int
) -> None:
    tensors = [TensorSpec(f"t{i}", (1_000_000,), "float32") for i in range(8)]
    options = SyncerOptions(run_dir=tmp_path / "run", settings={"steps": asked, "interval": 24})
    bootstrap = Bootstrap(options)
    bootstrap.open_directory()
    opened = bootstrap.open_run(Hello(PROTOCOL_VERSION, "", "a", 0, fingerprint(tensors), tuple(tensors)))
    assert isinstance(opened, Opened)
    length = opened.config.in_whole_slots(bootstrap.plan.length)
    assert (opened.config.slot_steps, length.steps) == (3, steps)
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


EIGHT_BILLION = tuple(TensorSpec(f"t{i}", (50_000, 4000), "float32") for i in range(40))


def first_join(
    run: Path, monkeypatch: pytest.MonkeyPatch, free_gib: int, machines: int = 1, **options
) -> Opened | Refuse:
    monkeypatch.setattr(memory_budget, "free_memory", lambda: FreeSpace(free_gib * GIB, "the test"))
    monkeypatch.setattr("atoll.syncer.persistence.bootstrap.check_disk", lambda *_: None)
    bootstrap = Bootstrap(
        SyncerOptions(run_dir=run, settings={"steps": 240, "interval": 24}, cores=4, machines=machines, **options)
    )
    bootstrap.open_directory()
    return bootstrap.open_run(Hello(PROTOCOL_VERSION, "", "a", 0, fingerprint(EIGHT_BILLION), EIGHT_BILLION))


def test_too_little_memory__is_refused__and_the_advised_machines_fit(tmp_path: Path, monkeypatch) -> None:
    for machines in (1, 2):
        refusal = first_join(tmp_path / str(machines), monkeypatch, 48, machines)
        assert re.search(r"the syncer needs .* GiB .* `--syncer-machines 3`", str(refusal))
    assert first_join(tmp_path / "3", monkeypatch, 48, machines=3).config.shards == 33


def test_a_little_too_little_memory__is_enough_with_the_advised_option(tmp_path: Path, monkeypatch) -> None:
    [size_gib] = re.findall(r"`--memory (\d+)GiB`", str(first_join(tmp_path / "1", monkeypatch, 114)))
    assert isinstance(first_join(tmp_path / "2", monkeypatch, 114, memory_bytes=int(size_gib) * GIB), Opened)


def test_spare_pages__are_unmapped_by_the_memory_check(tmp_path: Path, monkeypatch) -> None:
    buffers.allocate(buffers.OWN_PAGES_BYTES)
    spare = weakref.ref(buffers._spares[-1])
    first_join(tmp_path / "run", monkeypatch, 192)
    assert spare() is None


@pytest.mark.parametrize("standby", [False, True])
def test_too_little_memory__to_continue_a_run__takes_no_term(
    standby: bool, tmp_path: Path, monkeypatch, capsys
) -> None:
    run = tmp_path / "run"
    assert isinstance(first_join(run, monkeypatch, 192), Opened)
    monkeypatch.setattr(memory_budget, "free_memory", lambda: FreeSpace(36 * GIB, "the test"))
    if not standby:
        release(run, Term(1))
    assert main(["syncer", "--run", str(run), "--listen", "127.0.0.1:0"]) == 2
    assert "the syncer needs 12" in capsys.readouterr().err
    assert newest_number(run) == 1
