"""Starts a training program, and lets it train in windows (scripts/gate.py)."""

import os
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

import psutil

from atoll.errors import RunError
from benchmarks.common import ROOT
from benchmarks.speed.processes import cpu_s, kill
from benchmarks.table.scripts import gate

WAIT_S = 300
ATOLL = (sys.executable, "-m", "atoll")
Command = Sequence[object]


class Program:
    """Some commands that together have `scripts` training processes. They work in a folder of their own."""

    def __init__(self, scripts: int, environ: Mapping[str, str] | None = None) -> None:
        self._scratch = tempfile.TemporaryDirectory(prefix="atoll-bench-")
        self.folder = Path(self._scratch.name)
        self._script_count = scripts
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(self.folder / "gate"))
        self._listener.listen()
        self._listener.settimeout(1)
        own = {gate.ADDRESS: str(self.folder / "gate"), "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
        self._environ = os.environ | own | dict(environ or {})
        self.processes: list[psutil.Popen] = []
        self._scripts: list[socket.socket] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._listener.close()
        self._scratch.cleanup()

    def kill(self) -> None:
        while self.processes:
            kill(self.processes.pop())
        while self._scripts:
            self._scripts.pop().close()

    def start(self, *commands: Command) -> float:
        """Start these commands, and return the seconds until all scripts have trained a step."""
        began_s = time.perf_counter()
        with (self.folder / "log").open("a") as log:
            for command in commands:
                words = list(map(str, command))
                streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
                self.processes.append(psutil.Popen(words, cwd=self.folder, env=self._environ, **streams))
        while len(self._scripts) < self._script_count:
            if time.perf_counter() > began_s + WAIT_S or any(process.poll() for process in self.processes):
                raise RunError(f"a program has not begun to train:\n{(self.folder / 'log').read_text()}")
            with suppress(TimeoutError):
                script, _ = self._listener.accept()
                script.settimeout(WAIT_S)
                self._scripts.append(script)
        return time.perf_counter() - began_s

    def kill_script(self) -> None:
        with self._scripts.pop() as script:
            pid, _, _ = struct.unpack("3i", script.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            victim = psutil.Process(pid)
            victim.kill()
        if victim in self.processes:
            self.processes.pop(self.processes.index(victim)).wait()

    def window(self, steps: int) -> float:
        """Let each script train, and return the seconds per step at their mean speed."""
        for script in self._scripts:
            script.send(str(steps).encode())
        answers = [script.recv(64) for script in self._scripts]
        if not all(answers):
            raise RunError(f"a program has ended:\n{(self.folder / 'log').read_text()}")
        return len(answers) / sum(steps / float(answer) for answer in answers)

    def cpu_s(self) -> float:
        """Return the CPU time that all its processes have used so far."""
        return sum(map(cpu_s, self.processes))


def under_atoll(command: Command, learners: int) -> Command:
    """Return `atoll run` with default settings, except that each learner keeps the script's batch."""
    options = "--run", "run", "--listen", "127.0.0.1:0", "--learners", learners, "--steps", 10**6, "--keep-recipe"
    return *ATOLL, "run", *options, "--", *command
