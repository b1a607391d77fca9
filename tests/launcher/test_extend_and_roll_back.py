"""Real runs that are extended (R38) and rolled back (R40), and then audited."""

from __future__ import annotations

import json
import shlex
import signal
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from atoll.control.rollback import checkpoints_of
from atoll.storage.logs.evaluations import read_evals
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges, sessions
from tests.support.tapes import audit

RUN = ("--run", "run", "--keep-contributions", "--plain", *FAST)
LISTEN = ("--listen", "127.0.0.1:0")
SPOILED = """
import os, time, torch, atoll
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
learner = atoll.join(model, optimizer)
for inputs in learner.batches(torch.utils.data.DataLoader(torch.randn(4096, 8), batch_size=32)):
    loss = (model(inputs) - inputs * (-1 if os.path.exists("spoiled") else 1)).square().sum(1).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    time.sleep(0.02)
    learner.step(tokens=len(inputs), loss=loss)
"""
EVALUATE = """
import sys, numpy, safetensors.numpy
print(1 + abs(safetensors.numpy.load_file(sys.argv[1])["weight"] - numpy.eye(8)).max())
"""


@pytest.fixture
def atoll(start_atoll):
    """atoll(WORDS, code=0): run a command to its end, and return its output without line breaks."""

    def run(*words: str, code: int = 0) -> str:
        process = start_atoll(*words)
        out = process.communicate(timeout=150)[0]
        assert process.returncode == code, out
        return " ".join(out.split())

    return run


def pause(process) -> str:
    process.send_signal(signal.SIGINT)
    return process.communicate(timeout=60)[0]


@pytest.mark.slow
def test_run__is_extended__while_running_paused_and_finished(start_atoll, atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = ("run", *RUN, "--listen", "0.0.0.0:0", "--set", "bits=4")
    first = start_atoll(*words, "--steps", "400", str(SCRIPT), "--step-s", "0.05")
    wait_for(lambda: len(merges(run)) >= 4, "four merges", of=first)
    assert "schedules that follow the run move back" in atoll("set", "run", "steps=439")
    assert "shorter than the run's 439 steps" in atoll("set", "run", "steps=420", code=2)
    pause(first)
    assert "give its length in steps" in atoll("set", "run", "tokens=2B", code=2)
    atoll("set", "run", "steps=480")
    assert "is ignored, because the run lasts 480 steps" in atoll(*words, "--steps", "900", str(SCRIPT))
    assert "is over" in atoll(*words, "--steps", "400", str(SCRIPT))
    before = len(merges(run))
    assert "progress is now 80%" in atoll("set", "run", "steps=600")
    atoll(*words, str(SCRIPT), "--step-s", "0.02")
    assert len(merges(run)) > before + 20
    assert json.loads((run / "summary.json").read_text())["steps"] == 600
    assert "100% of 600 steps" in atoll("status", "run")
    audit(run)


@pytest.mark.slow
def test_spike__is_reported__and_the_run_continues_from_the_best_model(start_atoll, atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    (tmp_path / "train.py").write_text(SPOILED)
    words = ("run", *RUN, *LISTEN, "--tokens", "1G", "--eval", shlex.join([sys.executable, "-c", EVALUATE]), "train.py")
    first = start_atoll(*words)
    wait_for(lambda: any(line.loss < 1.1 for line in read_evals(run)), "a good model", of=first)
    (tmp_path / "spoiled").touch()
    wait_for(lambda: read_evals(run)[-1].loss > 2, "a spoiled model", of=first)
    assert "--to best" in atoll("status", "run")
    assert "atoll pause" in atoll("rollback", "run", "--to", "best", code=2)
    assert "atoll rollback run --to best" in pause(first)
    (tmp_path / "spoiled").unlink()
    assert load_file(run / "model/model.safetensors")["weight"][0, 0] < 0
    assert load_file(run / "model/best.safetensors")["weight"][0, 0] > 0.9
    atoll("rollback", "run", "--to", "best")
    assert load_file(run / "model/model.safetensors")["weight"][0, 0] > 0.9
    status = atoll("status", "run")
    assert ("paused" in status, "--to best" in status) == (True, False)
    before = len(merges(run))
    again = start_atoll(*words)
    wait_for(lambda: len(merges(run)) > before + 4, "merges", of=again)
    atoll("stop", "run")
    assert again.wait(60) == 0
    audit(run)


@pytest.mark.slow
def test_rollback__of_shards__while_a_learner_trains__and_after_the_end(start_atoll, atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = ("syncer", *RUN, "--set", "shards=2", "--set", "bits=4", "--steps", "600")
    address = f"127.0.0.1:{free_port()}"
    syncer = start_atoll(*words, "--listen", address)
    wait_for((run / "ticket").exists, "the syncer listens", of=syncer)
    learner = start_atoll("run", str(SCRIPT), "--step-s", "0.03", ATOLL_JOIN=str(run))
    wait_for(lambda: len(checkpoints_of(run)) >= 3, "three checkpoints", of=syncer)
    syncer.kill()
    syncer.wait()
    slot = str(checkpoints_of(run)[1].slot)
    for to in (slot, "undo", slot):
        atoll("rollback", "run", "--to", to)
    before = merges(run)
    atoll(*words)
    assert learner.wait(60) == 0
    old, new = (
        {each.id.session for line in part for each in line.merged} for part in (before, merges(run)[len(before) :])
    )
    assert (len(old | new), sessions(run, old.pop().name)) == (2, 2)
    audit(run)
    atoll("rollback", "run", "--to", str(checkpoints_of(run)[-3].slot))
    atoll("run", *RUN, str(SCRIPT))
    audit(run)
    for to in (str(checkpoints_of(run)[1].slot), "undo"):
        atoll("rollback", "run", "--to", to)
    assert ": over" in atoll("run", *RUN, str(SCRIPT))
    audit(run)


@pytest.mark.slow
def test_a_run_by_epochs__that_skips_its_undone_data__reads_only_the_rest(start_atoll, atoll, tmp_path: Path) -> None:
    script = str(SCRIPT.with_name("rows.py")), "rows", "4000"

    def take_rows() -> list[str]:
        return [row for file in list(folder.iterdir()) for row in (file.read_text().split(), file.unlink())[0]]

    (folder := tmp_path / "rows").mkdir()
    first = start_atoll("run", *RUN, *LISTEN, "--epochs", "1", *script)
    wait_for(lambda: len(merges(tmp_path / "run")) >= 20, "some merges", of=first)
    pause(first)
    undone = take_rows()
    assert "greater length" not in atoll("rollback", "run", "--to", "0", "--skip-data")
    atoll("run", *RUN, *LISTEN, *script)
    rows = undone + take_rows()
    assert len(set(rows)) == 4000 >= len(rows) - len(undone) / 2
    earlier = str(checkpoints_of(tmp_path / "run")[-2].slot)
    assert "atoll set run epochs=" in atoll("rollback", "run", "--to", earlier, "--skip-data")
    atoll("set", "run", "epochs=1.5")
    atoll("run", *RUN, *LISTEN, *script)
    assert len(take_rows()) == pytest.approx(2000, rel=0.05)
