"""`atoll backup`: a run is copied while it merges, as of one instant of its tape (R11, R13)."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.errors import NothingMergedError, OvertakenError, RunError
from atoll.protocol.reasons import NO_REASON
from atoll.storage import backup
from atoll.storage.merged_model import MergedReader
from atoll.storage.records import PhaseLine
from atoll.storage.run_directory import open_rundir
from atoll.storage.staged_files import open_staged
from atoll.tensors.ranges import Grid
from tests.storage.fake_run import FakeRun


@pytest.fixture
def run(tmp_path) -> FakeRun:
    return FakeRun(tmp_path / "run")


def merge_while_copying(monkeypatch, run: FakeRun, counts: list[int]) -> None:
    """counts: slots that are committed before the n-th file is copied; later ones as the last."""
    slot, whole = [5], backup._copy_file

    def slow(source: Path, to: Path, size_bytes: int | None = None) -> None:
        for _ in range(counts.pop(0) if len(counts) > 1 else counts[0]):
            slot[0] += 1
            run.commit(slot[0])
        whole(source, to, size_bytes)

    monkeypatch.setattr(backup, "_copy_file", slow)


@pytest.mark.parametrize("counts", [[0], [1, 0], [0, 4, 0], [7, 0, 0, 7, 1, 0], [2, 2, 2, 2, 0]])
def test_backup__while_slots_are_merged__is_one_instant_with_every_file_that_it_names(
    run, tmp_path, monkeypatch, counts
) -> None:
    run.begin(5)
    merge_while_copying(monkeypatch, run, counts)
    rows = backup.backup_run(run.path, tmp_path / "copy")
    reader = MergedReader(tmp_path / "copy")
    assert reader.versions() == tuple(row.version for row in rows)
    assert not reader.read().damage
    for row, fragment in zip(rows, run.layout.fragments, strict=True):
        for staged in row.staged:
            open_staged(tmp_path / "copy" / "staged", staged, Grid(fragment, "fp32"))  # the copy includes the momentum
    assert len(list((tmp_path / "copy" / "staged").iterdir())) == len(rows)
    assert open_rundir(tmp_path / "copy", "r").take_term().number == 2
    assert sorted(path.name for path in tmp_path.iterdir()) == ["copy", "run"]


def test_backup__merges_that_are_always_faster__are_said_and_leave_nothing(run, tmp_path, monkeypatch) -> None:
    run.begin(5)
    merge_while_copying(monkeypatch, run, [7])
    with pytest.raises(OvertakenError, match="merges faster than it can be copied"):
        backup.backup_run(run.path, tmp_path / "copy")
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


def test_backup__of_what_cannot_be_copied__says_why_and_leaves_nothing(run, tmp_path) -> None:
    to = tmp_path / "copy"
    with pytest.raises(RunError, match="holds no run"):
        backup.backup_run(tmp_path, to)
    with pytest.raises(NothingMergedError, match="nothing is merged yet"):
        backup.backup_run(run.path, to)
    run.begin(5)
    with pytest.raises(RunError, match="is not empty"):
        backup.backup_run(run.path, run.path)
    damaged = next((run.path / "staged").glob("0002-*"))
    whole = damaged.read_bytes()
    damaged.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    with pytest.raises(RunError, match=f"damaged file .{damaged.name}"):
        backup.backup_run(run.path, to)
    damaged.write_bytes(whole)
    assert not to.exists()
    (run.path / "summary.json").write_text("{}")
    assert backup.backup_run(run.path, to), "a paused run can be copied"
    run.tape.append(PhaseLine(9, "over", 5, NO_REASON), sync=True)
    with pytest.raises(RunError, match="is over"):
        backup.backup_run(run.path, tmp_path / "another")
    assert not (tmp_path / "another").exists()
