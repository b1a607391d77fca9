"""The campaign's three sites, and the scheduler that preempts their jobs and starts them again."""

from __future__ import annotations

import contextlib
import math
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil

from atoll.errors import RunError
from benchmarks.campaign.plan import Recipe
from benchmarks.campaign.records import EventKind
from benchmarks.campaign.steps import Step, read_steps
from benchmarks.campaign.workspace import ATOLL, Workspace
from benchmarks.cli import as_json
from tests.support.wan.links import Link, Machine

EXIT_TIMEOUT_S = 300


class SiteSpec(NamedTuple):
    name: str
    speed_share: float
    round_trip_ms: float

    def link(self, mbit: float) -> Link:
        return Link(self.round_trip_ms, mbit, mbit, loss=1e-4, queue_ms=200)


SITES = (
    SiteSpec("berlin", 4 / 9, 70),
    SiteSpec("tokyo", 3 / 9, 160),
    SiteSpec("garage", 2 / 9, 40),
)


class Site(NamedTuple):
    name: str
    tokens_per_s: float
    machine: Machine


@dataclass
class _Start:
    process: subprocess.Popen[str]
    step_log: Path
    killed_at_s: float = math.inf


class Job:
    """A site's `atoll run` for one branch. It starts at once, and again after each preemption."""

    def __init__(self, workspace: Workspace, site: Site, folder: Path, ticket: str, recipe: Recipe) -> None:
        self._workspace = workspace
        self._site = site
        self._folder = folder
        self._disk = folder / "disk"
        self._ticket = ticket
        self._log = folder / "atoll.log"
        self._starts: list[_Start] = []
        self._restart_at_s: float | None = None
        self.start(recipe)

    @property
    def _process(self) -> subprocess.Popen[str]:
        return self._starts[-1].process

    @property
    def has_ended(self) -> bool:
        return self._restart_at_s is None and self._process.poll() is not None

    @property
    def is_training(self) -> bool:
        """Whether the newest start has made a step, and still runs."""
        return self._process.poll() is None and self._starts[-1].step_log.stat().st_size > 0

    def start(self, recipe: Recipe) -> None:
        site = self._site
        if not self._disk.exists():
            self._workspace.link_inputs(self._disk, self._workspace.mount)
        step_log = self._folder / f"{len(self._starts)}.steps"
        step_log.touch()
        environ = self._workspace.environment() | {
            "ATOLL_JOIN": self._ticket,
            "ATOLL_NAME": site.name,
            "XDG_STATE_HOME": str(self._disk / "state"),
            "CAMPAIGN_RECIPE": as_json(recipe),
            "CAMPAIGN_STEPS": str(step_log),
            "CAMPAIGN_TOKENS_PER_S": str(site.tokens_per_s),
        }
        command = *ATOLL, "run", "--", *self._workspace.training_command("site")
        with self._log.open("a") as log:
            process = site.machine.start(*command, cwd=self._disk, env=environ, stdout=log, stderr=log)
        self._starts.append(_Start(process, step_log))
        self._recipe = recipe
        self._restart_at_s = None

    def stop(self) -> None:
        """End the job with SIGTERM, if it still runs."""
        self._process.terminate()
        self._process.wait(EXIT_TIMEOUT_S)

    def preempt(self, kind: EventKind, replacement_s: float) -> None:
        if kind is EventKind.TERMINATION:
            self.stop()
        else:
            self._kill()
        if kind is EventKind.KILL_WITH_DISK:
            self._disk.rename(self._folder / f"lost-disk-{len(self._starts)}")
        self._restart_at_s = time.monotonic() + replacement_s

    def _kill(self) -> None:
        launcher = psutil.Process(self._process.pid)
        for process in (*reversed(launcher.children(recursive=True)), launcher):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        self._process.wait()
        self._starts[-1].killed_at_s = time.time()

    def poll(self) -> None:
        """Start a preempted job when it is due. Raises RunError if Atoll has given up, because nobody intervenes."""
        if self._restart_at_s is not None and time.monotonic() >= self._restart_at_s:
            self.start(self._recipe)
        if self.has_ended and self._process.returncode != 0:
            raise RunError(f"{self._site.name} ended with status {self._process.returncode}; see {self._log}")

    def steps(self) -> list[Step]:
        return [step for start in self._starts for step in read_steps(start.step_log, start.killed_at_s)]
