"""Merges, staged files and tape over a disk that forgets: what a line names is there, whenever the power goes (R11).

Each sync is needed: without any one of them the same test fails.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from atoll.errors import RunError
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage.committed import Committed
from atoll.storage.records import MergedContribution, SeedLine, SlotLine
from atoll.storage.staged_files import read_staged
from atoll.storage.tape import Tape, read_tape
from atoll.syncer.machine.events import Input, Merge, OuterRates
from atoll.syncer.machine.fragments import staged_name
from atoll.tensors.ranges import Grid
from tests.storage.forgetful import ForgetfulDisk
from tests.syncer.test_merger import SPECS, Bench

MERGES = 4
WORK = ContributionId(SessionId("l", 1), 0, 1)
MERGED = (MergedContribution(WORK, Version(1, 0), 1, 1, 1, 1.0, "", 1.0),)


class Syncer:
    """Merges one fragment again and again, in the order of R11; `look(version)` comes between any two writes."""

    def __init__(self, root: Path, look: Callable[[int], None]) -> None:
        self._look = look
        (root / "staged").mkdir(parents=True)
        self.bench = Bench(root / "staged", threads=1, specs=SPECS[:1], payload="fp32")
        self.tape = Tape(root / "tape", 1, "", file_bytes_max=2000)
        state = self.bench.merger.states[0]
        self.tape.append(SeedLine(0, "file", state.version, ((state.staged,),), (state.update.hash,)), sync=True)

    def run(self) -> None:
        merger = self.bench.merger
        for n in range(1, MERGES + 1):
            sent = [self.bench.sent(n, 1.0)]
            version, file = Version(1, n), staged_name(0, Version(1, n))
            merger.merge(Merge(n, 0, Version(1, n - 1), version, (Input(WORK, 1.0),), file, OuterRates(0.7, 0.5)), sent)
            self._look(n - 1)
            staged = merger.stage(0)
            self._look(n - 1)
            self.tape.append(SlotLine(0, n, 0, Version(1, n - 1), version, MERGED, (staged,), "", 1.0, 0, 0))
            self._look(n - 1)
            self.tape.flush()
            self._look(n)
            merger.adopt(0)


def check(found: Path, least: int, grid: Grid) -> None:
    """After the crash: the newest line is no older than what was published, and what it names is intact."""
    committed = Committed()
    for entry in read_tape(found / "tape"):
        if entry.record is not None:
            committed.feed(entry.record)
    [row] = committed.rows()
    assert row.version.n >= least, f"version {least} was published, {row.version.n} is the newest"
    for name in ("theta", "momentum"):
        tensor = read_staged(found / "staged", row.staged[0], name, grid)
        assert not isinstance(tensor, str), tensor


def cut_everywhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forgets: Callable[[Path], bool]) -> None:
    """A crash at each point of a run, each with several outcomes."""
    root, chance, count = tmp_path / "run", random.Random(0), 0

    def look(least: int) -> None:
        nonlocal count
        for _ in range(6):
            count += 1
            found = tmp_path / f"after-{count}"
            disk.crash(found, chance)
            check(found, least, grid)

    disk = ForgetfulDisk(root, monkeypatch, forgets)
    syncer = Syncer(root, look)
    grid = Grid(syncer.bench.layout.fragments[0], "fp32")
    syncer.run()


def test_power_cut__at_any_point__leaves_what_was_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cut_everywhere(tmp_path, monkeypatch, lambda path: False)


@pytest.mark.parametrize(
    "without", ["staged/0000-1a.safetensors", "staged/0000-1b.safetensors", "staged", "tape/*", "tape"]
)
def test_power_cut__without_any_one_sync__is_found_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, without: str
) -> None:
    with pytest.raises((AssertionError, RunError, ValueError)):
        cut_everywhere(tmp_path, monkeypatch, lambda path: path.match(f"run/{without}"))
