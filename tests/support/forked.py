"""Processes that start with torch already imported, which saves 2 to 5 CPU seconds each.

A fork server imports torch once. The processes share nothing else with it or with each other.
"""

from __future__ import annotations

import atexit
import itertools
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

SERVER = multiprocessing.get_context("forkserver")
SERVER.set_forkserver_preload(["torch", "torch._dynamo", "atoll.learner.pytorch.join"])


class Forked:
    """Runs `work(*args)` in a new process, with the interface of subprocess.Popen. Its result is the exit status."""

    def __init__(self, work: Callable[..., int], *args: Any, env: dict[str, str]) -> None:
        pipes = [SERVER.Pipe(duplex=False) for _ in ("stdout", "stderr")]
        self._process = SERVER.Process(target=_run, args=(work, args, env, [end for _, end in pipes]))
        self._process.start()
        self.stdout, self.stderr = (os.fdopen(os.dup(reader.fileno())) for reader, _ in pipes)
        for end in itertools.chain(*pipes):
            end.close()
        assert self._process.pid is not None
        self.pid = self._process.pid

    def poll(self) -> int | None:
        """Return the exit status, the negated signal that ended the process, or None while it runs."""
        return self._process.exitcode

    def wait(self, timeout: float) -> int:
        """Wait for the process to end, and return its exit status."""
        self._process.join(timeout)
        if self._process.exitcode is None:
            raise subprocess.TimeoutExpired(str(self._process), timeout)
        return self._process.exitcode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self._process.exitcode is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL, unless the process has ended."""
        self._process.kill()


def run_forked(work: Callable[..., int], *args: Any, **environ: str) -> str:
    """Run `work(*args)` in a process that must succeed. Returns its stderr, followed by its stdout."""
    process = Forked(work, *args, env=os.environ | environ)
    try:
        with process.stdout, process.stderr:
            output = process.stderr.read() + process.stdout.read()
        assert process.wait(60) == 0, output
    finally:
        process.kill()
    return output


def _run(work: Callable[..., int], args: tuple[Any, ...], env: dict[str, str], ends: list[Connection]) -> None:
    os.environ.clear()
    os.environ.update(env)
    for end, number in zip(ends, (1, 2), strict=True):
        os.dup2(end.fileno(), number)
        end.close()
    sys.stdout, sys.stderr = (os.fdopen(number, "w", buffering=1) for number in (1, 2))
    status = work(*args)
    atexit._run_exitfuncs()
    sys.exit(status)
