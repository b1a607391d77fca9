"""R12: a run whose disk has lost something goes on with the newest that is whole."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from atoll.errors import RunError
from atoll.storage.merged_model import MergedReader
from atoll.storage.records import HeadLine, NoticeLine
from atoll.storage.repair import repair_run
from atoll.storage.tape import Tape, newest_file, past_of, read_past, read_tape
from tests.storage.fake_run import FakeRun


@pytest.fixture
def run(tmp_path) -> FakeRun:
    """Slots 1 to 8: the newest versions of its three fragments are of slots 6, 7 and 8."""
    run = FakeRun(tmp_path / "run")
    run.begin(8)
    run.tape.close()
    return run


def slots(run: FakeRun) -> list[int]:
    """As its values say (tests.storage.fake_run)."""
    model = MergedReader(run.path).read()
    assert not model.damage
    return [round(float(model.tensors[name].flatten()[0]) - 1 / 3) for name in "abc"]


def spoil(path: Path, at: int) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 0x55
    path.write_bytes(content)


def file_of(run: FakeRun, slot: int) -> Path:
    return next(run.path.glob(f"staged/{slot % 3:04d}-1{'ab'[slot % 2]}.safetensors"))


def test_whole_run__is_left_as_it_was(run) -> None:
    before = {path: path.read_bytes() for path in run.path.rglob("*") if path.is_file()}
    assert repair_run(run.path) == ()
    assert {path: path.read_bytes() for path in run.path.rglob("*") if path.is_file()} == before


@pytest.mark.parametrize("how", ["damaged", "torn", "gone"])
def test_lost_file__its_fragment_goes_on_from_the_version_before(run, how) -> None:
    path = file_of(run, 7)
    if how == "gone":
        path.unlink()
    elif how == "torn":
        path.write_bytes(path.read_bytes()[:40])
    else:
        spoil(path, -1)
    [said] = repair_run(run.path)
    assert said == "fragment 1 continues from slot 4: the file of slot 7 is damaged or missing"
    assert slots(run) == [6, 4, 8]
    versions = MergedReader(run.path).versions()
    assert [(version.term, version.n) for version in versions] == [(1, 6), (2, 8), (1, 8)]
    assert repair_run(run.path) == ()


def test_lost_lines__fragments_take_the_newest_files_that_are_whole(run) -> None:
    tape = newest_file(run.path / "tape")
    lines = tape.read_bytes().split(b"\n")
    spoil(tape, len(b"\n".join(lines[:5])) + 3)  # this damages the line of slot 4
    with pytest.raises(RunError, match="--allow-data-loss"):
        list(read_tape(run.path / "tape"))
    said = repair_run(run.path)
    assert "everything after line 4 is lost" in said[0]
    assert slots(run) == [6, 7, 8]
    assert [entry.i for entry in read_tape(run.path / "tape")][-1] == 4 + len(said) + 3 - 1
    assert repair_run(run.path) == ()


def test_lost_lines_at_the_end__are_seen_by_files_that_are_newer(run) -> None:
    """A disk that lied about a sync: the tape looks whole, and its line names a file that has been used again."""
    tape = newest_file(run.path / "tape")
    lines = tape.read_bytes().splitlines(keepends=True)
    tape.write_bytes(b"".join(lines[:3]))
    said = repair_run(run.path)
    assert said[0] == "the tape lost its lines after line 2: the run has files that are newer"
    assert slots(run) == [6, 7, 8]
    assert repair_run(run.path) == ()


def test_lost_head__the_file_before_ends_the_tape(run) -> None:
    (run.path / "tape" / "0000000002-0000.jsonl").write_bytes(b'{"i":9,"kind":"headl###\n')
    assert "is damaged at byte 0" in repair_run(run.path)[0]
    assert slots(run) == [6, 7, 8]


def test_damage_in_an_older_file__costs_figures_and_not_the_run(run) -> None:
    tape = run.path / "tape"
    past = past_of(tape, 100)
    with closing(Tape(tape, 2, "", past)) as newer:
        newer.append(NoticeLine(9, "on"), sync=True)
    older, newest = sorted(tape.iterdir())
    spoil(older, older.read_bytes().index(b"\n") + 1)  # this damages the file's second line
    assert past_of(tape, 100).standing.record() == past.standing.record()
    said: list[str] = []
    entries = list(read_past(tape, said.append))
    assert [type(entry.record) for entry in entries[-2:]] == [HeadLine, NoticeLine]
    assert len(entries) < past.lines
    assert "is damaged at byte" in said[0]
    spoil(newest, 4)
    with pytest.raises(RunError, match="damaged at byte 0"):
        list(read_past(tape, said.append))


def test_nothing_whole_left__is_said_and_changes_nothing(run) -> None:
    for path in run.path.glob("staged/0001-*"):
        spoil(path, -1)
    before = sorted(run.path.rglob("*"))
    with pytest.raises(RunError, match="fragment 1 has no intact version left"):
        repair_run(run.path)
    assert sorted(run.path.rglob("*")) == before
