"""A run whose processes are on emulated machines."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from atoll.storage.tape.files import read_tape
from atoll.testing.waiting import wait_for
from tests.support.wan.links import Machine, environment

STAND_IN = Path(__file__).with_name("stand_in.py")
END_S = 600.0


class WanRun:
    """Starts `atoll syncer` with these options. Each process has a log in `folder`."""

    def __init__(self, machine: Machine, folder: Path, *options: object) -> None:
        self.folder = folder
        self.path = folder / "run"
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self.ticket = ""
        syncer = self.start(machine, "syncer", "-m", "atoll", "syncer", "--run", self.path, *options)
        wait_for((self.path / "ticket").exists, "the ticket", of=syncer)
        self.ticket = (self.path / "ticket").read_text().strip()

    def start(self, machine: Machine, name: str, *words: object, **environ: str) -> subprocess.Popen[str]:
        """Start Python with the run's ticket, and without this machine's proxy."""
        own = environment() | {"ATOLL_JOIN": self.ticket, "ATOLL_NAME": name} | environ
        with (self.folder / f"{name}.log").open("w") as log:
            self.processes[name] = machine.start(sys.executable, *words, env=own, stdout=log, stderr=log)
        return self.processes[name]

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def summary(self) -> dict[str, Any]:
        """Wait until all processes have succeeded, and return summary.json."""
        for name, process in reversed(self.processes.items()):
            assert process.wait(END_S) == 0, self.log(name)
        summary: dict[str, Any] = json.loads((self.path / "summary.json").read_text())
        return summary


def lines(run: WanRun, kind: type) -> list:
    return [entry.record for entry in read_tape(run.path / "tape") if isinstance(entry.record, kind)]
