"""The tape: whole lines only, in order, from file to file, whatever the disk and the writer do."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.common.files import atomic_files
from atoll.errors import RunError
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape import files as tape
from atoll.storage.tape.files import Tape, load_past
from atoll.storage.tape.records import (
    Computed,
    FragmentVersion,
    GrantLine,
    HeadLine,
    KnownSession,
    MergedContribution,
    NoticeLine,
    Record,
    RunState,
    SeedLine,
    SessionEndLine,
    SlotLine,
    TapeFile,
)
from tests.support.fake_run import checkpoint_of
from tests.support.tapes import write_tape

SESSION = SessionId("l1", 1 << 32)
GRANT = GrantLine(now_ns=5, session=SESSION)
MERGE = MergedContribution(ContributionId(SESSION, 3, 2), Version(1, 1), 3, 4, 5, 0.1 + 0.2, "aa", 1e-30)
SLOT = SlotLine(1, 2, 3, Version(1, 0), Version(1, 1), (MERGE,), "u", 0.5, 7, 8)


@pytest.mark.parametrize(
    ("end", "state", "counts"), [("killed", "", True), ("paused", "", False), ("paused", "ready", True)]
)
def test_time_without_a_syncer__counts_unless_the_run_was_paused_and_nobody_trained(
    tmp_path: Path, end: str, state: str, counts: bool
) -> None:
    folder = tmp_path / "tape"
    with closing(Tape(folder, 1, "holder")) as written:
        written.append(GRANT)
    age_s = 3600
    for file in folder.iterdir():
        os.utime(file, (0, time.time() - age_s))
    session = KnownSession(SESSION, state, Reason(ReasonCode.STEPPING), True, 0, Computed(), (), ())
    outage_s = tape.outage_ns(folder, RunState(sessions=(session,)), paused=end == "paused") / 1e9
    assert (outage_s >= age_s) == counts
    assert counts or outage_s == 0


def records_of(folder: Path) -> list[Record | None]:
    return [entry.record for entry in tape.read_tape(folder) if not isinstance(entry.record, HeadLine)]


def heads_of(folder: Path) -> list[HeadLine]:
    return [entry.record for entry in tape.read_tape(folder) if isinstance(entry.record, HeadLine)]


def lines_of(folder: Path) -> list[bytes]:
    path = tape.newest_file(folder)
    assert path is not None
    return path.read_bytes().splitlines(keepends=True)


def no_space(*_: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def test_there_and_back__and_on_from_where_it_stopped(tmp_path) -> None:
    writer = tape.Tape(tmp_path / "t", 1, "holder")
    reader = tape.TapeReader(tmp_path / "t")
    writer.append(GRANT, sync=True)
    assert [(e.i, e.kind) for e in reader.entries()] == [(0, "headline"), (0, "grantline")]
    writer.append(SLOT)
    writer.close()
    assert [(e.i, e.record) for e in reader.entries()] == [(1, SLOT)]
    assert list(reader.entries()) == []
    assert [(head.term, head.holder) for head in heads_of(tmp_path / "t")] == [(1, "holder")]


def test_torn_at_any_byte__readers_keep_all_whole_lines(tmp_path) -> None:
    write_tape(tmp_path / "t", [GRANT, SLOT])
    path = tape.newest_file(tmp_path / "t")
    whole = path.read_bytes()
    for cut in range(len(whole) + 1):
        path.write_bytes(whole[:cut])
        assert len(records_of(tmp_path / "t")) == max(0, whole[:cut].count(b"\n") - 1)


def test_damage_or_gaps__are_refused(tmp_path) -> None:
    write_tape(tmp_path / "t", [GRANT, GRANT, GRANT])
    head, first, second, third = lines_of(tmp_path / "t")
    path = tape.newest_file(tmp_path / "t")
    path.write_bytes(head + b"{bad}\n" + second)
    with pytest.raises(RunError, match="damaged"):
        records_of(tmp_path / "t")
    path.write_bytes(head + first + third)
    with pytest.raises(RunError, match="missing"):
        records_of(tmp_path / "t")
    path.write_bytes(b"{bad}\n" + first)
    with pytest.raises(RunError, match="damaged at byte 0"):
        records_of(tmp_path / "t")


def test_of_a_newer_version__unknown_kinds_and_fields_are_skipped__another_schema_is_refused(tmp_path) -> None:
    write_tape(tmp_path / "t", [])
    path = tape.newest_file(tmp_path / "t")
    [head] = lines_of(tmp_path / "t")
    novelty = (
        b'{"i":0,"kind":"novelty","x":1}\n{"i":1,"kind":"grantline","now_ns":5,"session":["l1",4294967296],"z":1}\n'
    )
    path.write_bytes(head + novelty)
    assert records_of(tmp_path / "t") == [None, GRANT]
    path.write_bytes(head.replace(b'"schema":18', b'"schema":5').replace(b'"term"', b'"epoch"'))
    with pytest.raises(RunError, match=r"has schema 5, but Atoll \S+ reads 15"):
        records_of(tmp_path / "t")


def test_one_sees_when_its_writer_is_gone__however_it_went(tmp_path) -> None:
    folder = tmp_path / "t"
    assert tape.is_written(folder), "it may still come"
    writer = tape.Tape(folder, 1, "")
    path = tape.newest_file(folder)
    os.utime(path, (1, 1))
    assert tape.is_written(folder)
    with pytest.raises(RunError, match="holds the tape of a run that has begun; choose another directory"):
        tape.Tape(folder, 2, "")
    writer.close()
    os.utime(path, (1, 1))
    assert not tape.is_written(folder)
    os.utime(path)
    assert tape.is_written(folder), "what was written to just now has a writer, perhaps on another machine"
    code = (
        "import pathlib, sys; from atoll.storage.tape.files import Tape; "
        "t = Tape(pathlib.Path(sys.argv[1]), 1, ''); input(1)"
    )
    command = [sys.executable, "-c", code, tmp_path / "other"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout.read(1) == b"1"
        os.utime(tape.newest_file(tmp_path / "other"), (1, 1))
        assert tape.is_written(tmp_path / "other")
        other.kill()
    assert not tape.is_written(tmp_path / "other")


def test_a_full_disk__loses_no_line_and_leaves_no_gap(tmp_path, monkeypatch) -> None:
    writer = tape.Tape(tmp_path / "t", 1, "")
    writer.append(GRANT)
    real = tape.write_all

    def full(fd: int, data: bytes) -> None:
        os.write(fd, bytes(data)[:7])
        no_space()

    monkeypatch.setattr(tape, "write_all", full)
    with pytest.raises(OSError, match="No space"):
        writer.append(SLOT)
    monkeypatch.setattr(tape, "write_all", real)
    writer.append(SLOT)
    writer.close()
    assert records_of(tmp_path / "t") == [GRANT, SLOT]


def test_after_a_failed_sync__what_may_be_lost_is_written_again_in_a_new_file(tmp_path, monkeypatch) -> None:
    """R11: a second sync of the same file may lie."""
    writer = tape.Tape(tmp_path / "t", 1, "")
    reader = tape.TapeReader(tmp_path / "t")
    writer.append(GRANT, sync=True)
    writer.append(SLOT)
    assert len(list(reader.entries())) == 3
    old = tape.newest_file(tmp_path / "t")
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", no_space)
        writer.flush()
    assert tape.newest_file(tmp_path / "t") != old
    assert heads_of(tmp_path / "t")[-1].committed == (), "its line was not safe when the new file began"
    old.write_bytes(old.read_bytes()[:-9] + b"lost page")
    writer.append(GRANT, sync=True)
    assert records_of(tmp_path / "t") == [GRANT, SLOT, GRANT]
    assert [e.record for e in reader.entries()] == [GRANT], "who had read it does not see it twice"


def test_after_a_failed_sync__and_no_room_for_another_file__it_is_tried_again(tmp_path, monkeypatch) -> None:
    writer = tape.Tape(tmp_path / "t", 1, "")
    writer.append(SLOT)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", no_space)
        patch.setattr(tape, "write_all", no_space)
        with pytest.raises(OSError, match="No space"):
            writer.flush()
    old = tape.newest_file(tmp_path / "t")
    writer.flush()  # a sync of the old file would succeed now, and its pages may be gone
    assert tape.newest_file(tmp_path / "t") != old
    old.write_bytes(old.read_bytes()[:-9] + b"lost page")
    writer.append(GRANT)
    writer.close()
    assert records_of(tmp_path / "t") == [SLOT, GRANT]


def test_a_large_file__is_followed_by_another__whose_head_tells_what_is_committed(tmp_path) -> None:
    folder = tmp_path / "t"
    seed = SeedLine(0, "file", checkpoint_of("c", fragments=(FragmentVersion(Version(1, 0), 0, "h"),) * 4))
    writer = tape.Tape(folder, 1, "", file_bytes_max=600)
    reader = tape.TapeReader(folder)
    seen = []
    written = [seed, SLOT, GRANT, GRANT, GRANT]
    for record in written:
        writer.append(record, sync=True)
        seen += [entry.record for entry in reader.entries() if not isinstance(entry.record, HeadLine)]
    assert seen == records_of(folder) == written
    heads = heads_of(folder)
    assert len(heads) > 2
    assert [file.name for file in heads[-1].earlier] == sorted(path.name for path in folder.iterdir())[:-1]
    rows = heads[-1].committed
    assert [rows[p].versions[-1].version for p in range(4)] == [(1, 0), (1, 0), (1, 0), (1, 1)]
    assert (rows[3].versions[-1].slot, rows[3].merged[0][:2], heads[-1].checkpoints) == (
        2,
        (SESSION, 2),
        (seed.checkpoint,),
    )
    writer.append(SessionEndLine(0, SESSION, Reason(ReasonCode.LEFT), 1, 1, 0.0, (), (), (), (), 0, 0, 0), sync=True)
    while len(heads_of(folder)) == len(heads):
        writer.append(GRANT, sync=True)
    assert {row.merged for row in heads_of(folder)[-1].committed} == {()}, "sessions that ended leave the table"
    newest = tape.TapeReader(folder, first=-1)
    assert isinstance(next(newest.entries()).record, HeadLine)


def test_a_syncer_that_died_at_once_after_a_reboot__has_not_turned_the_clock_of_the_run_back(tmp_path) -> None:
    late_ns = 2**62  # this machine has not been up for so long
    with closing(Tape(tmp_path, 1, "h")) as tape:
        tape.append(NoticeLine(late_ns, "before the reboot"))
    for term in (2, 3):
        past = load_past(tmp_path, 1)
        assert past.last_ns == late_ns
        Tape(tmp_path, term, "h", past).close()  # this syncer writes only its head


def test_a_file_whose_writer_died_while_it_began__is_none(tmp_path) -> None:
    folder = tmp_path / "t"
    write_tape(folder, [GRANT])
    (folder / tape.tape_file(1, 1)).write_bytes(b'{"i":1,"kind":"headline","sch')
    assert records_of(folder) == [GRANT]


@given(st.lists(st.sampled_from(["append", "sync", "fail", "read"]), max_size=40))
def test_any_order_of_lines_syncs_and_failures__reads_as_it_was_written(tmp_path_factory, steps: list[str]) -> None:
    folder = tmp_path_factory.mktemp("tape") / "t"
    writer = tape.Tape(folder, 1, "", file_bytes_max=500)
    reader = tape.TapeReader(folder)
    count = 0
    seen = []
    for step in [*steps, "read"]:
        if step == "append":
            writer.append(GrantLine(count, SESSION))
            count += 1
        elif step == "read":
            seen += [e.record.now_ns for e in reader.entries() if isinstance(e.record, GrantLine)]
            assert seen == list(range(count))
        else:
            with pytest.MonkeyPatch.context() as patch:
                if step == "fail":
                    patch.setattr(os, "fdatasync", no_space)
                writer.flush()
    writer.close()
    *before, last = tape.tape_files(folder)
    assert last == TapeFile(last.name, -1)
    assert all(file.size_bytes > 0 for file in before)
    assert atomic_files.is_locked(folder / last.name) is False
