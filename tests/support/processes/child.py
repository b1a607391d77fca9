"""Real processes under a deadline."""

from __future__ import annotations

import json
import os
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from tests.support.forked import Forked
from tests.support.paths import ROOT
from tests.support.processes.main import main

DEADLINE_S = 90.0
WITH_TORCH = ("learner", "rank", "cluster job", "loop")


class Process:
    """A child process that prints JSON lines, for which a test can wait."""

    def __init__(self, kind: str, environ: dict[str, str], **options: Any) -> None:
        path = os.pathsep.join([str(ROOT / "src"), str(ROOT)])
        env = {**os.environ, "PYTHONPATH": path, **environ}
        self.kind = kind
        self.popen: subprocess.Popen[str] | Forked
        if kind in WITH_TORCH:
            self.popen = Forked(main, kind, json.dumps(options), env=env)
        else:
            command = [sys.executable, "-m", "tests.support.processes.main", kind, json.dumps(options)]
            self.popen = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env)
        self.lines: list[dict[str, Any]] = []
        self.errors = ""
        self._queue: queue.Queue[dict[str, Any] | None] = queue.Queue()
        self._threads = [threading.Thread(target=self._read), threading.Thread(target=self._read_errors)]
        for thread in self._threads:
            thread.start()

    def _read(self) -> None:
        assert self.popen.stdout is not None
        with self.popen.stdout as lines:
            for line in lines:
                if line.startswith("{"):  # DeepSpeed also logs to stdout.
                    self._queue.put(json.loads(line))
        self._queue.put(None)

    def _read_errors(self) -> None:
        assert self.popen.stderr is not None
        with self.popen.stderr as lines:
            for line in lines:
                self.errors += line

    def expect(self, kind: str, until: Callable[[dict[str, Any]], bool] = lambda line: True) -> dict[str, Any]:
        """Wait for the next line of this kind that satisfies `until`, and return it."""
        deadline = time.monotonic() + DEADLINE_S
        while True:
            line = self._queue.get(timeout=max(0.01, deadline - time.monotonic()))
            assert line is not None, f"ended before {kind!r}: {self.lines[-3:]} {self.errors}"
            self.lines.append(line)
            if line["kind"] == kind and until(line):
                return line

    def wait(self) -> int:
        """Wait for the process to end, and return its exit status."""
        return self.popen.wait(DEADLINE_S)

    def kill(self) -> None:
        """Kill the process if it still runs, and read its remaining output."""
        self.popen.kill()
        self.popen.wait(DEADLINE_S)
        for thread in self._threads:
            thread.join(DEADLINE_S)


Start = Callable[..., Process]
