"""`atoll stop RUN`: a run is ended from another terminal, with or without its launcher."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.storage.directory.operator_requests import ask_to_stop, pending_request
from atoll.storage.directory.terms import Term, release
from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from tests.support.fake_run import FakeRun
from tests.support.launched_runs import FAST, SCRIPT, merges
from tests.support.real_runs import nothing_counts_twice
from tests.support.tapes import tape_lines


@pytest.mark.slow
def test_stop__paused_continued_and_ended_from_another_terminal(start_atoll, tmp_path, capsys) -> None:
    run = tmp_path / "run"
    words = ("run", "--run", "run", "--steps", "100000", *FAST, str(SCRIPT), "--step-s", "0.02")
    first = start_atoll(*words)
    wait_for(lambda: len(merges(run)) >= 2, "two merges", of=first)
    assert main(["pause", str(run)]) == 0
    assert first.wait(60) == 143
    paused = len(merges(run))
    again = start_atoll(*words)
    wait_for(lambda: len(merges(run)) > paused, "another merge", of=again)
    both = [start_atoll("stop", "run") for _ in (1, 2)]
    for each in both:
        out = each.communicate(timeout=120)[0]
        assert each.returncode == 0, out
        assert out.endswith("is over; its model is in run/model/model.safetensors\n")
    assert again.wait(60) == 0
    nothing_counts_twice(run)
    assert len(tape_lines(run, "stopline")) == 1
    assert "is over; its model is in" in refusal(run, capsys)


WORKERS = """
import pathlib, time, torch, atoll
model = torch.nn.Linear(4, 4)
learner = atoll.join(model, torch.optim.SGD(model.parameters()), steps=10**6)
for batch in learner.batches(torch.utils.data.DataLoader(range(999), num_workers=1)):
    if learner.steps == 20:
        pathlib.Path("long step").touch()
        time.sleep({step_s})
    model.bias.data += 0.01
    time.sleep(0.05)
    learner.step(1)
"""
WRAPPERS = {
    "shell": ("bash", "-c", "{python} script.py; echo done"),
    "shell with a trap": ("bash", "-c", "trap 'echo bye' TERM; {python} script.py"),
    "python": ("{python}", "-c", "import subprocess; subprocess.run(['{python}', 'script.py'])"),
}


def wrapped(wrapper: tuple[str, ...], script: str, folder: Path) -> list[str]:
    (folder / "script.py").write_text(script)
    return [word.format(python=sys.executable) for word in wrapper]


@pytest.mark.parametrize("kind", WRAPPERS)
def test_keeper__gives_the_script_behind_a_wrapper_its_time(start_python, tmp_path: Path, kind: str) -> None:
    script = """
import pathlib, signal, subprocess, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
unblock = lambda: signal.pthread_sigmask(signal.SIG_SETMASK, [])
worker = subprocess.Popen(["sleep", "99"], preexec_fn=unblock)
pathlib.Path("ready").touch()
signal.sigwait([signal.SIGTERM])
time.sleep(0.3)
print("worker:", worker.poll())
worker.kill()
"""
    code = "import os, sys, atoll.launcher.keeper as k; k.REST_S = 0; k.main(os.pipe()[0], 60, sys.argv[1:])"
    keeper = start_python("-c", code, *wrapped(WRAPPERS[kind], script, tmp_path))
    wait_for((tmp_path / "ready").exists, "the script", of=keeper)
    keeper.terminate()
    assert "worker: None" in keeper.communicate()[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrapper", "step_s"),
    [
        pytest.param(WRAPPERS["python"], 5, id="longer than the keeper waits for leftovers"),
        pytest.param((*TORCHRUN, "script.py"), 35, id="longer than torchrun waits by default"),
    ],
)
def test_pause__in_a_long_step_behind_a_wrapper__merges_every_step(
    start_atoll, tmp_path: Path, wrapper: tuple[str, ...], step_s: int
) -> None:
    command = wrapped(wrapper, WORKERS.format(step_s=step_s), tmp_path)
    launcher = start_atoll("run", "--run", "run", "--shutdown-timeout", "90", *FAST, "--", *command)
    wait_for((tmp_path / "long step").exists, "the long step", of=launcher)
    launcher.terminate()
    launcher.communicate()
    assert json.loads((tmp_path / "run/summary.json").read_text())["tokens"]["merged"] == 21


def refusal(run: Path, capsys: pytest.CaptureFixture[str], command: str = "stop") -> str:
    assert main([command, str(run)]) == 2
    return capsys.readouterr().err


def test_stop__what_cannot_be_stopped_is_refused_with_what_to_do(tmp_path, capsys) -> None:
    assert "holds no run: run.toml is missing" in refusal(tmp_path, capsys)
    run = FakeRun(tmp_path / "run")
    run.begin(1)
    run.tape.close()
    release(run.path, Term(1))
    assert "is not running; the command that started it continues it" in refusal(run.path, capsys, "pause")


def test_stop__several_requests_are_one(tmp_path) -> None:
    ask_to_stop(tmp_path)
    request = pending_request(tmp_path)
    ask_to_stop(tmp_path)
    assert request is not None
    assert request.stop
    assert pending_request(tmp_path) == request
