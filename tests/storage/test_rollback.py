"""Checkpoints (R39), rollbacks (R40), and the extension of a run without a syncer (R38)."""

from __future__ import annotations

import errno
import itertools
import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from atoll.cli.main import main
from atoll.launcher import evaluation
from atoll.monitor.diagnostics import evaluation_rise
from atoll.monitor.run_view import RunView
from atoll.protocol.config import Length, RunConfig
from atoll.protocol.messages import RowRange, RowsRead, SessionId
from atoll.protocol.reasons import NO_REASON
from atoll.storage.checkpoints import KINDS, TIMED, draft, read_checkpoints
from atoll.storage.evaluations import EvalLine
from atoll.storage.merged_model import MergedReader
from atoll.storage.records import DataLine, DataReadLine, PhaseLine, QuorumLine, RunState
from atoll.storage.repair import repair_run
from atoll.storage.rollback import IdleRun
from atoll.storage.run_directory import read_settings
from atoll.storage.tape import Tape, past_of
from atoll.syncer.checkpointer import Checkpointer
from tests.storage.fake_run import FakeRun
from tests.storage.test_repair import slots, spoil

SESSION = SessionId("a", 1)


class Run(FakeRun):
    """Has 30 slots, and reads a row in each."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.config = RunConfig.from_dict(read_settings(path))
        self.begin(0)
        self.tape.append(DataLine(0, SESSION, 1, 100, (RowRange(0, 50),)))
        self.checkpointer = Checkpointer(path, self.config, self.tape.synced_state)

    def train(self, first: int, last: int) -> None:
        for slot in range(first, last + 1):
            self.tape.append(DataReadLine(slot, SESSION, RowsRead(slot)))
            self.commit(slot)
            self.tape.append(QuorumLine(slot, slot, 1, 1, 0, 0, 0, 0, 0, slot / 30), sync=True)

    def idle(self) -> IdleRun:
        return IdleRun(self.path, self.config, self.layout)

    def state(self) -> RunState:
        return past_of(self.path / "tape", 100).standing.record()


@pytest.fixture
def run(tmp_path, monkeypatch) -> Run:
    """Paused after slot 15, with checkpoints of slots 3 and 6, whose staged files were reused since."""
    monkeypatch.setattr("atoll.cli.rollback.mark_paused", lambda run: None)  # this tape has no RunLine
    run = Run(tmp_path / "run")
    for first in (1, 4):
        run.train(first, first + 2)
        run.checkpointer.save()
    run.train(7, 15)
    run.tape.close()
    return run


def rollback(run: Run, *words: str) -> int:
    return main(["rollback", str(run.path), *words])


def test_rollback__returns_model_progress_and_data__and_can_be_undone(run, capsys) -> None:
    assert rollback(run) == 0
    assert "20% of 30 steps" in capsys.readouterr().out
    assert rollback(run, "--to", "6") == 0
    state = run.state()
    assert (slots(run), state.progress, state.reached, state.sessions) == ([6, 4, 5], 0.2, 15, ())
    assert (state.data.free, state.data.held) == ((RowRange(6, 50),), ())
    assert int(load_file(run.path / "model/model.safetensors")["a"][0, 0]) == 6
    assert repair_run(run.path) == ()
    assert (rollback(run, "--to", "3"), slots(run)) == (0, [3, 1, 2])
    assert (rollback(run, "--to", "undo"), slots(run), run.state().progress) == (0, [15, 13, 14], 0.5)


def test_rollback__crashed_at_any_write__is_complete_or_void__and_can_be_repeated(run, tmp_path, monkeypatch) -> None:
    original, outcomes = run.path, set()
    monkeypatch.setattr(os, "fsync", lambda fd: None)
    for crash_at in itertools.count():
        run.path = shutil.copytree(original, tmp_path / f"copy{crash_at}")
        child = os.fork()
        if not child:
            die_at_call(crash_at)
            os._exit(rollback(run, "--to", "6"))
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        outcomes.add((*slots(run), run.state().progress))
        assert (rollback(run, "--to", "6"), slots(run)) == (0, [6, 4, 5])
        assert (rollback(run, "--to", "undo"), slots(run)) == (0, [15, 13, 14])
        if code != 9:
            break
    assert (code, outcomes) == (0, {(15, 13, 14, 0.5), (6, 4, 5, 0.2)})


def die_at_call(number: int) -> None:
    calls = itertools.count()
    for name in ("write", "link", "rename", "replace", "fdatasync"):
        real = getattr(os, name)
        setattr(os, name, lambda *args, real=real: os._exit(9) if next(calls) == number else real(*args))


@pytest.mark.parametrize("file", ["0000-1a.safetensors", "checkpoint.json"])
@pytest.mark.parametrize("how", ["damaged", "gone"])
def test_damaged_checkpoint__is_refused__and_changes_nothing(run, capsys, file, how) -> None:
    path = read_checkpoints(run.path, TIMED)[-1].folder / file
    spoil(path, -3) if how == "damaged" else path.unlink()
    before = sorted(run.path.rglob("*"))
    assert rollback(run, "--to", "6") == 2
    assert "choose" in capsys.readouterr().err
    assert sorted(run.path.rglob("*")) == before


def test_rollback__of_a_run_in_progress_or_without_checkpoints__is_refused(tmp_path, capsys) -> None:
    run = Run(tmp_path / "run")
    assert rollback(run) == 2
    run.train(1, 3)
    run.checkpointer.save()
    assert rollback(run, "--to", "3") == 2
    assert "--pause" in capsys.readouterr().err
    run.tape.close()


def test_finished_run__is_extended__and_checkpoints_follow_the_new_length(run) -> None:
    with closing(Tape(run.path / "tape", 2, "", past_of(run.path / "tape", 100))) as tape:
        tape.append(PhaseLine(99, "over", 15, NO_REASON))
    assert run.idle().extend(Length(steps=60)) == 0.25
    state = run.state()
    assert (state.phase, state.last, state.changes, slots(run)) == ("running", -1, (("steps", 60),), [15, 13, 14])
    assert run.idle().roll_back(read_checkpoints(run.path, TIMED)[-1]) == 0.1


@pytest.mark.parametrize("links", [True, False])
def test_checkpoint__that_merges_overtake__is_of_one_instant(tmp_path, monkeypatch, links) -> None:
    def no_links(*_: object) -> None:
        raise OSError(errno.EPERM, "no links")

    def read_state():
        state = run.tape.synced_state()
        if state[1].reached < 12:
            run.train(state[1].reached + 1, state[1].reached + 6)
        return state

    run = Run(tmp_path / "run")
    monkeypatch.setattr(os, "link", os.link if links else no_links)
    with draft(run.path, TIMED, run.config, read_state) as saved:
        run.train(13, 20)
        tensors = MergedReader(run.path).read_checkpoint(saved).tensors
    assert [int(tensors[name].flat[0]) for name in "abc"] == [12, 10, 11]
    run.tape.close()


def test_checkpoints__stay_within_their_budget__and_make_way_on_a_full_disk(tmp_path, monkeypatch) -> None:
    run = Run(tmp_path / "run")
    for first in range(1, 22, 3):
        run.train(first, first + 2)
        run.checkpointer.save()
    assert len(list((run.path / "checkpoints").iterdir())) == 5
    run.train(22, 24)
    usage = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    with pytest.raises(OSError, match="free some space"):
        run.checkpointer.save()
    assert not read_checkpoints(run.path, *KINDS)
    run.tape.close()


def test_best_model__is_kept_as_a_file_and_as_a_checkpoint(tmp_path, monkeypatch) -> None:
    run, losses = Run(tmp_path / "run"), iter([3.0, 1.0, 2.0])
    monkeypatch.setattr(evaluation, "evaluate", lambda command, model: (next(losses), 0.0))
    for first in (1, 7, 13):
        run.train(first, first + 5)
        evaluation._evaluate_slot(run.path, MergedReader(run.path), [], final=False)
    run.tape.close()
    assert int(load_file(run.path / "model/best.safetensors")["a"][0, 0]) == 12
    [best] = read_checkpoints(run.path, *KINDS)
    run.idle().roll_back(best)
    assert (best.checkpoint.loss, slots(run)) == (1.0, [12, 10, 11])


@pytest.mark.parametrize(
    ("losses", "rolled_back_at", "warns"),
    [
        ([9, 3, 4], 0, True),
        ([9, 3, 3.2], 0, False),
        ([0.8, 0.0, 0.02], 0, False),
        ([-0.1, -0.9, -0.5], 0, True),
        ([9, 3, 8, 3], 0, False),
        ([9, 3, 8, 5], 3, False),
    ],
)
def test_evaluation__a_clear_rise_is_reported(losses, rolled_back_at, warns) -> None:
    view = RunView()
    view.rolled_back_at = rolled_back_at
    view.evals = [EvalLine(slot=slot, loss=loss, cpu_s=0) for slot, loss in enumerate(losses, 1)]
    assert ["atoll rollback RUN --to best" in text for text in evaluation_rise(view)] == [True] * warns
