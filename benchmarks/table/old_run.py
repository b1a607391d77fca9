"""Times commands and a takeover on a run in a bucket, before and after its tape gets the lines of many merges.

The added files repeat the lines of one real slot of four learners, and leave the run's state as it was. The newest
file is full, which is the worst case.
"""

import itertools
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from atoll.common.files.bucket import BucketPath
from atoll.common.limits import COUNT_MAX
from atoll.monitor.view.overview import Overview
from atoll.storage.directory.terms import newest_number
from atoll.storage.tape import records
from atoll.storage.tape.files import FILE_BYTES_MAX, TapeReader, encode_line, load_past, tape_file
from benchmarks.faults.takeover import ATOLL, URL, Run
from benchmarks.table.rows import Row
from tests.support.launched_runs import SCRIPT

MERGES = 43_200
"""One day of slots. Building a month's tape takes longer than the whole table."""
SLOT_NS = 2 * 10**9
LEARNERS = 4
SEGMENT_BYTES = 128 * 1024


def repeat_slot(lines: list[Any], merges: int) -> Iterator[records.Record]:
    """Yield `merges` copies of the lines of a slot in which all learners took part."""
    slot = next(line for line in lines if isinstance(line, records.SlotLine) and len(line.merged) == LEARNERS)
    quorum_and_close = [
        line for line in lines if isinstance(line, records.QuorumLine | records.ClosedLine) and line.slot == slot.slot
    ]
    reports = list({line.session: line for line in lines if isinstance(line, records.ReportLine)}.values())[-LEARNERS:]
    for number in range(1, merges + 1):
        now_ns = lines[-1].now_ns + number * SLOT_NS
        yield from (
            replace(line, now_ns=now_ns, steps=line.steps + number, tokens=line.tokens + number) for line in reports
        )
        yield from (replace(line, now_ns=now_ns, slot=len(lines) + number) for line in (*quorum_and_close, slot))


def extend_tape(run: Run, merges: int) -> None:
    """Append files to the tape of a paused run."""
    tape = run.path / "tape"
    assert isinstance(tape, BucketPath)
    past = load_past(tape, COUNT_MAX)
    term = newest_number(run.path)
    files = list(past.files)
    number = past.lines
    saved = past.snapshot.committed
    now_ns = past.last_ns + merges * SLOT_NS
    state = (saved.fragments(), past.snapshot.run_state(), saved.checkpoints)

    def add_file(lines: Iterator[records.Record], segment_bytes: int) -> bool:
        nonlocal number
        data = bytearray(
            encode_line(number, records.HeadLine(records.TAPE_SCHEMA, now_ns, term, "", (*files,), *state))
        )
        while len(data) < FILE_BYTES_MAX and (line := next(lines, None)):
            data += encode_line(number, line)
            number += 1
        files.append(records.TapeFile(tape_file(term, len(files)), len(data)))
        for start in range(0, len(data), segment_bytes):
            (tape / files[-1].name).write_segment(start, bytes(data[start : start + segment_bytes]))
        return len(data) >= FILE_BYTES_MAX

    month = repeat_slot(run.lines, merges)
    while add_file(month, FILE_BYTES_MAX):
        pass
    add_file(itertools.repeat(records.NoticeLine(now_ns, "x" * 300)), SEGMENT_BYTES)
    Overview(run.path).update()  # A syncer does this after each file.


def time_command(*words: object) -> float:
    began_s = time.monotonic()
    subprocess.run([*ATOLL, *map(str, words)], check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began_s


def measure(run: Run) -> dict[str, float]:
    """Time each command on a paused run, and leave it paused."""
    run.tape = TapeReader(run.path / "tape", first=-1)
    term = newest_number(run.path)
    took_s = {
        "`atoll status`": time_command("status", URL),
        "`atoll dashboard --save`": time_command("dashboard", URL, "--save", run.folder / "page"),
    }
    syncer = run.syncer(0)
    took_s["Continue until the first merge"] = run.wait(lambda: run.merges(term + 1))
    standby = run.syncer(1)
    run.wait(lambda: run.merges(term + 1) >= 12)
    run.destroy(0, syncer)
    took_s["Take over until the first merge"] = run.wait(lambda: run.merges(term + 2))
    standby.terminate()
    took_s["Pause"] = run.wait(lambda: standby.poll() is not None)
    return took_s


def commands() -> Iterator[Row]:
    with ExitStack() as stack:
        run = Run(stack, "127.0.0.1")
        syncer = run.syncer(
            0, "--address", ",".join(run.addresses[:2]), "--steps", "10000000", "--expected-learners", "4"
        )
        run.wait((run.path / "listening.json").exists)
        site = "--run", run.folder / "site", "--quiet", "--learners", LEARNERS, SCRIPT, "--step-s", 0.1
        run.start(*ATOLL, "run", *site, ATOLL_JOIN=(run.path / "ticket").read_bytes().decode())
        run.wait(lambda: run.merges(1) >= 12)
        syncer.terminate()
        syncer.wait()
        young_s = measure(run)
        extend_tape(run, MERGES)
        for job, old_s in measure(run).items():
            yield Row(f"{job}, after {MERGES:,} merges", "s", old_s, "a new run", young_s[job])
