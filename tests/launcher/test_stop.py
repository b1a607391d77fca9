"""`atoll stop RUN`: a run is ended from another terminal, with or without its launcher."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.storage.directory.operator_requests import ask_to_stop, pending_request
from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges
from tests.support.marks import needs_deepspeed
from tests.support.paths import SCRIPTS
from tests.support.real_runs import assert_nothing_counts_twice
from tests.support.tapes import tape_lines


@pytest.mark.slow
def test_stop__paused_continued_and_ended_from_another_terminal(start_atoll, tmp_path, capsys) -> None:
    run = tmp_path / "run"
    words = ("run", "--run", "run", "--steps", "100000", *FAST, str(SCRIPT), "--step-s", "0.02")
    first = start_atoll(*words)
    wait_for(lambda: len(merges(run)) >= 2, "two merges", of=first)
    assert main(["pause", str(run)]) == 0
    paused = len(merges(run))
    assert main(["resume", str(run)]) == 0
    wait_for(lambda: len(merges(run)) > paused, "another merge", of=first)
    both = [start_atoll("stop", "run") for _ in (1, 2)]
    for each in both:
        out = each.communicate(timeout=120)[0]
        assert each.returncode == 0, out
        assert out.endswith("is over; its model is in run/model/model.safetensors\n")
    assert first.wait(60) == 0
    assert_nothing_counts_twice(run)
    assert len(tape_lines(run, "stopline")) == 1
    assert main(["stop", str(run)]) == 0
    assert "is over; its model is in" in refusal(run, capsys, "pause")


PYTHON_WRAPPER = (sys.executable, "-c", "import subprocess, sys; subprocess.run([sys.executable, *sys.argv[1:]])")
ACCELERATE = (sys.executable, "-m", "accelerate.commands.launch")
DEEPSPEED = (sys.executable, "-m", "deepspeed.launcher.runner")
WRAPPERS = {
    "shell": ("bash", "-c", f"{sys.executable} script.py; echo done"),
    "shell with a trap": ("bash", "-c", f"trap 'echo bye' TERM; {sys.executable} script.py"),
    "python": (*PYTHON_WRAPPER, "script.py"),
}
killed_by_wrapper = pytest.mark.xfail(
    strict=True,
    raises=pytest.RaisesExc(AssertionError, match="steps were lost"),
    reason="after SIGTERM, DeepSpeed always kills its ranks after 30 s, and Accelerate a single process after 5 s",
)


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
    (tmp_path / "script.py").write_text(script)
    keeper = start_python("-c", code, *WRAPPERS[kind])
    wait_for((tmp_path / "ready").exists, "the script", of=keeper)
    keeper.terminate()
    assert "worker: None" in keeper.communicate()[0]


@pytest.mark.slow
@pytest.mark.alone  # Accelerate and DeepSpeed both take port 29500.
@pytest.mark.parametrize(
    ("wrapper", "ranks", "step_s"),
    [
        pytest.param(PYTHON_WRAPPER, 1, 5, id="longer than the keeper waits for leftovers"),
        pytest.param(TORCHRUN, 1, 35, id="longer than torchrun waits by default"),
        pytest.param((*ACCELERATE, "--cpu"), 1, 2, id="accelerate"),
        pytest.param((*ACCELERATE, "--cpu"), 1, 10, id="longer than accelerate waits", marks=killed_by_wrapper),
        pytest.param((*ACCELERATE, "--multi_gpu", "--num_processes=2"), 2, 35, id="accelerate with two ranks"),
        pytest.param((*DEEPSPEED, "--num_gpus=2"), 2, 5, id="deepspeed with two ranks", marks=needs_deepspeed),
        pytest.param(
            (*DEEPSPEED, "--num_gpus=1"),
            1,
            35,
            id="longer than deepspeed waits",
            marks=[needs_deepspeed, killed_by_wrapper],
        ),
    ],
)
def test_pause__in_a_long_step_behind_a_wrapper__merges_every_step(
    start_atoll, tmp_path: Path, wrapper: tuple[str, ...], ranks: int, step_s: int
) -> None:
    command = (*wrapper, str(SCRIPTS / "long_step.py"), str(step_s))
    launcher = start_atoll("run", "--run", "run", "--shutdown-timeout", "90", *FAST, "--", *command)
    wait_for((tmp_path / "long step").exists, "the long step", of=launcher)
    launcher.terminate()
    launcher.communicate()
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["tokens"]["merged"] == 21 * ranks, "steps were lost"


def refusal(run: Path, capsys: pytest.CaptureFixture[str], command: str = "stop") -> str:
    assert main([command, str(run)]) == 2
    return capsys.readouterr().err


def test_stop__what_cannot_be_stopped_is_refused_with_what_to_do(tmp_path, capsys) -> None:
    assert "holds no run: run.toml is missing" in refusal(tmp_path, capsys)
    for command in ("pause", "resume"):
        assert "holds no run" in refusal(tmp_path, capsys, command)


def test_stop__several_requests_are_one(tmp_path) -> None:
    ask_to_stop(tmp_path)
    request = pending_request(tmp_path)
    ask_to_stop(tmp_path)
    assert request is not None
    assert request.stop
    assert pending_request(tmp_path) == request
