"""The campaign's machines, and its runs on them.

berlin ── 70 ms ──┐         ┌── syncer machine 1
tokyo ── 160 ms ──┼── hub ──┤                        The hub routes, and has the bucket and the owner's terminal.
garage ── 40 ms ──┘         └── syncer machine 2
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

from atoll.common.files.bucket import location_of
from atoll.control.stored_run import StoredRun
from atoll.monitor.view.reader import TapeFollower
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.sessions import SessionView
from atoll.storage.tape.records import Checkpoint
from atoll.testing.lab import number_of
from atoll.testing.waiting import wait_for
from benchmarks.campaign.plan import Branch, Plan, Recipe
from benchmarks.campaign.records import EventKind, SavedModel
from benchmarks.campaign.sites import SITES, Job, Site
from benchmarks.campaign.steps import Step
from benchmarks.campaign.workspace import ATOLL, Workspace
from tests.support.s3 import BUCKET, s3_server
from tests.support.wan.links import HUB, LINKS, Machine, connect_sites, environment, network

PORTS = {Branch.MAIN: 7700, Branch.COOLDOWN: 7710}
COMMAND_TIMEOUT_S = 600


@dataclass(frozen=True)
class Lab:
    workspace: Workspace
    folder: Path
    hub: Machine
    syncer_machines: list[Machine]
    """The first one leads at the start."""
    sites: list[Site]

    def atoll(self, *words: object) -> str:
        """Run a command of the owner, and return its output."""
        return self.workspace.run_command(self.folder, *ATOLL, *words, timeout_s=COMMAND_TIMEOUT_S)

    @contextmanager
    def silent_leader(self) -> Iterator[None]:
        leader = self.syncer_machines[0]
        leader.unplug()
        yield
        leader.plug_in(leader.address)
        connect_sites(self.hub, [leader])

    @contextmanager
    def unreachable_data(self) -> Iterator[None]:
        self.workspace.mount.unlink()
        yield
        self.workspace.mount.symlink_to(self.workspace.corpus)


@contextmanager
def open_lab(workspace: Workspace, plan: Plan, folder: Path) -> Iterator[Lab]:
    """Create the machines and the bucket, and move this process to the hub. All processes end with the lab."""
    workspace.mount.unlink(missing_ok=True)
    workspace.mount.symlink_to(workspace.corpus)
    with ExitStack() as stack:
        site_links = [site.link(plan.link_mbit) for site in SITES]
        hub, machines = stack.enter_context(network([LINKS["lan"], LINKS["lan"], *site_links]))
        connect_sites(hub, machines)
        stack.enter_context(hub.entered())
        stack.enter_context(patch.dict(os.environ, environment(), clear=True))
        _, bucket_keys = stack.enter_context(s3_server(folder / "bucket", HUB))
        os.environ.update(bucket_keys, XDG_STATE_HOME=str(folder / "state"))
        sites = []
        for spec, machine in zip(SITES, machines[2:], strict=True):
            sites.append(Site(spec.name, spec.speed_share * plan.tokens_per_s, machine))
        yield Lab(workspace, folder, hub, machines[:2], sites)


class BranchRun:
    """One branch's run in the bucket. Only commands change it; this class reads its store to time and count."""

    def __init__(self, lab: Lab, branch: Branch) -> None:
        self.url = f"{BUCKET}/{branch}"
        self.branch = branch
        self.jobs: list[Job] = []
        self.models: list[SavedModel] = []
        self.killed_sessions: list[SessionView] = []
        self.tokens = 0
        """The run's position at the last poll."""
        self.moved_at_s = time.monotonic()
        self._lab = lab
        self._store = StoredRun(location_of(self.url))
        self._view = RunView()
        self._tape: TapeFollower | None = None
        self._exported_at_tokens = 0

    def start(self, recipe: Recipe) -> None:
        """Start a syncer on both machines, and a job with a ticket of its own at each site."""
        lab = self._lab
        for machine in lab.syncer_machines:
            self._start_syncer(machine)
            wait_for((self._store.location / "listening.json").exists, "the syncer")
        tickets = [lab.atoll("ticket", "add", self.url, site.name).strip() for site in lab.sites]
        for site, ticket in zip(lab.sites, tickets, strict=True):
            self.jobs.append(Job(lab.workspace, site, lab.folder / f"{self.branch}-{site.name}", ticket, recipe))

    def _start_syncer(self, machine: Machine) -> None:
        port = PORTS[self.branch]
        addresses = ",".join(f"{other.address}:{port}" for other in self._lab.syncer_machines)
        network_options = "--listen", f"0.0.0.0:{port}", "--address", addresses
        disk = self._lab.folder / f"syncer-{machine.device}"
        disk.mkdir(exist_ok=True)
        environ = os.environ | {"XDG_STATE_HOME": str(disk)}
        with (disk / f"{self.branch}.log").open("a") as log:
            command = *ATOLL, "syncer", "--service", "--run", self.url, *network_options
            machine.start(*command, env=environ, stdout=log, stderr=log)

    def poll(self, export_every_tokens: float) -> None:
        """Restart preempted jobs, update the position, and export the model if that is due."""
        for job in self.jobs:
            job.poll()
        tokens = self._read_position()
        if tokens != self.tokens:
            self.tokens = tokens
            self.moved_at_s = time.monotonic()
        if tokens >= self._exported_at_tokens + export_every_tokens:
            self.export()

    def _read_position(self) -> int:
        if self._tape is None:
            if not any(job.is_training for job in self.jobs):
                return 0
            self._tape = TapeFollower(self._store.location)
        view = self._view
        self._tape.follow_into(view.feed, view)
        return round(view.timeline.progress * view.plan.length.tokens)

    def preempt(self, site: int, kind: EventKind, replacement_s: float) -> None:
        if kind is not EventKind.TERMINATION:
            name = self._lab.sites[site].name
            self.killed_sessions += self._view.sessions_of(f"{name}@{name}")[-1:]
        self.jobs[site].preempt(kind, replacement_s)

    def killed_tokens(self) -> int:
        """Return the tokens that killed sites had reported, but that were never merged."""
        return round(sum(session.tokens - fmean(session.outcomes.merged_tokens) for session in self.killed_sessions))

    def checkpoints(self) -> list[Checkpoint]:
        """Return the checkpoints from which the present model descends, oldest first."""
        return self._store.ancestors()

    def export(self) -> None:
        """Add the newest checkpoint to `models`."""
        folder = self._lab.folder / "models" / f"{self.branch}-{len(self.models)}"
        self._lab.atoll("export", self.url, "--to", folder)
        [file] = folder.glob("*.safetensors")
        checkpoint = min(self.checkpoints(), key=lambda stored: abs(stored.slot - number_of(file)))
        self.models.append(SavedModel(self.branch, round(checkpoint.tokens), str(file)))
        self._exported_at_tokens = max(self._read_position(), self.models[-1].tokens)

    def summary(self) -> Any:
        return json.loads((self._store.location / "summary.json").read_bytes())

    def steps(self) -> list[Step]:
        return [step for job in self.jobs for step in job.steps()]
