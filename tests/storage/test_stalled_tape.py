"""A store that stalls while a tape file begins does not block the writer of lines."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from atoll.storage.tape import files
from atoll.storage.tape.records import NoticeLine


def test_lines_that_arrive_while_a_file_begins__are_kept_in_order(tmp_path: Path, monkeypatch) -> None:
    tape = files.Tape(tmp_path / "tape", 1, "", file_bytes_max=1)
    begin = files._create_file

    def stall(*arguments) -> int:
        monkeypatch.undo()
        pool.submit(tape.append, NoticeLine(2, "during")).result(timeout=30)
        return begin(*arguments)

    monkeypatch.setattr(files, "_create_file", stall)
    with ThreadPoolExecutor() as pool:
        tape.append(NoticeLine(1, "before"), sync=True)
    tape.append(NoticeLine(3, "after"))
    tape.close()
    lines = [each for each in files.read_tape(tmp_path / "tape") if isinstance(each.record, NoticeLine)]
    assert [each.record.text for each in lines] == ["before", "during", "after"]
    assert lines[1].stop_bytes < lines[2].stop_bytes <= (tmp_path / "tape/0000000001-0001.jsonl").stat().st_size
