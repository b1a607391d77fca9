"""The workers of a DataLoader, when SIGTERM reaches all processes of a job."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from importlib.util import find_spec

import psutil
import pytest
from torch.utils.data._utils import signal_handling

from atoll.learner.pytorch.data import workers

START = """
import ctypes, os, signal, subprocess, sys, torch
os.setpgid(0, 0)
"""
PRELUDE = """
from atoll.learner.pytorch.data.workers import protect_workers
protect_workers()
def batches_of(collate):
    return iter(torch.utils.data.DataLoader(range(999), num_workers=1, collate_fn=collate))
def block_in_c(rows):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    libc = ctypes.PyDLL(None)  # Its calls hold the GIL.
    os.write(1, b"ready\\n")
    while True:
        libc.sigsuspend(bytes(128))  # This unblocks all signals and waits in one step, so none comes too early.
        os.write(1, b"survived\\n")
"""
SIGNALS_ITS_JOB = """
batches = batches_of(sum)
next(batches)
signal.signal(signal.SIGTERM, signal.SIG_IGN)
subprocess.run(["sh", "-c", "kill -TERM 0"])
for _ in range(20):
    last = next(batches)
print("last row:", last)
"""
TERMINATES_ITS_WORKER = """
[worker] = batches._workers
worker.terminate()
worker.join()
print("status:", worker.exitcode)
"""
TERMINATES_A_DECODER = """
def decode(rows):
    decoder = subprocess.Popen(["sleep", "999"])
    decoder.terminate()
    return decoder.wait()
print(next(batches_of(decode)))
"""
HAS_A_BLOCKED_WORKER = """
signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
batches = batches_of(block_in_c)
os.write(1, b"ready\\n")
next(batches)
"""


@pytest.fixture
def start_script(start_python) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """start_script(CODE): a script with protected workers. They share its output, so `communicate` waits for them."""
    assert find_spec(workers.LIBRARY), "workers.c is not compiled; run `make install`"
    scripts = []

    def start(code: str, method: str = "fork", before_join: str = "") -> subprocess.Popen[str]:
        choice = f"torch.multiprocessing.set_start_method({method!r})\n"
        script = start_python("-c", START + choice + before_join + PRELUDE + code)
        scripts.append(script)
        return script

    yield start
    for script in scripts:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(script.pid, signal.SIGKILL)


@pytest.fixture
def blocked_script(start_script) -> subprocess.Popen[str]:
    """A script whose worker no longer runs Python code. It exits at SIGUSR1."""
    script = start_script(HAS_A_BLOCKED_WORKER)
    for _ in ("script", "worker"):
        assert script.stdout.readline() == "ready\n"
    return script


def test_workers__outlive_the_signal__but_end_with_their_script(start_script) -> None:
    script = start_script(SIGNALS_ITS_JOB)
    output, _ = script.communicate(timeout=120)
    assert (script.returncode, output) == (0, "last row: 20\n")


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_unforked_workers__outlive_the_signal__unless_their_loader_sends_it(start_script, method: str) -> None:
    script = start_script(SIGNALS_ITS_JOB + TERMINATES_ITS_WORKER, method)
    output, _ = script.communicate(timeout=120)
    assert (script.returncode, output) == (0, "last row: 20\nstatus: 0\n")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_unforked_workers__end_if_their_script_dies_after_the_signal(start_script, method: str) -> None:
    script = start_script(SIGNALS_ITS_JOB + "os.kill(os.getpid(), signal.SIGKILL)", method)
    script.communicate(timeout=120)
    assert script.returncode == -signal.SIGKILL


def test_workers__outlive_the_signal__after_a_loader_from_before_join(start_script) -> None:
    script = start_script(SIGNALS_ITS_JOB, "forkserver", "list(torch.utils.data.DataLoader(range(2), num_workers=1))")
    output, _ = script.communicate(timeout=120)
    assert (script.returncode, output) == (0, "last row: 20\n")


def test_a_worker__can_terminate_its_own_subprocess(start_script) -> None:
    output, _ = start_script(TERMINATES_A_DECODER).communicate(timeout=120)
    assert int(output) == -signal.SIGTERM


def test_a_blocked_worker__lets_its_script_exit(blocked_script) -> None:
    blocked_script.send_signal(signal.SIGUSR1)
    output, _ = blocked_script.communicate(timeout=120)
    assert (blocked_script.returncode, output) == (0, "")


def test_a_blocked_worker__ends_if_its_script_dies_after_the_signal(blocked_script) -> None:
    [worker] = psutil.Process(blocked_script.pid).children()
    worker.terminate()
    assert blocked_script.stdout.readline() == "survived\n"
    blocked_script.kill()
    blocked_script.communicate(timeout=120)


def test_an_orphaned_worker__ends_at_the_signal(blocked_script) -> None:
    blocked_script.kill()
    blocked_script.wait()
    os.killpg(blocked_script.pid, signal.SIGTERM)
    blocked_script.communicate(timeout=120)


def test_without_the_compiled_handler__workers_stay_as_they_are(monkeypatch) -> None:
    monkeypatch.setattr(workers, "LIBRARY", "atoll._absent")
    before = signal_handling._set_worker_signal_handlers
    workers.protect_workers.__wrapped__()
    assert signal_handling._set_worker_signal_handlers is before
