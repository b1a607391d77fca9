"""Runs four sites and their coordinator as real processes, over emulated links and through faults."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from atoll.errors import RunError
from atoll.testing.waiting import wait_for
from benchmarks.common import ROOT
from benchmarks.faults.peers.torchft_setup import LIGHTHOUSE, PYTHON
from benchmarks.faults.peers.train import SITES, Site
from tests.support.wan import links

ADDRESS = f"{links.HUB}:7700"
LINKS = ("region", "ocean", "region-300")
"""Links of all sites but the first, which runs beside the coordinator."""
COORDINATOR = SITES
"""Number of the process that is Atoll's syncer or torchft's lighthouse."""
EXIT_TIMEOUT_S = 900


class Outage(NamedTuple):
    """A process gets a signal, and later starts again. Times are shares of the run."""

    title: str
    process: int
    signal: int
    start: float
    stop: float


OUTAGES = (
    Outage("a site is\npreempted", 1, signal.SIGKILL, 0.16, 0.22),
    Outage("an owner takes a\nborrowed site back", 3, signal.SIGTERM, 0.33, 0.45),
    Outage("the syncer\nis killed", COORDINATOR, signal.SIGKILL, 0.56, 0.63),
    Outage("another site\nis preempted", 2, signal.SIGKILL, 0.74, 0.80),
)


def _coordinator_command(site: Site) -> tuple[object, ...]:
    if site.system == "atoll":
        run = ("--run", Path(site.folder, "run"), "--steps", site.steps, "--expected-learners", SITES)
        return "-m", "atoll", "syncer", *run, "--listen", ADDRESS
    settings = ("--min_replicas", 1, *(("--heartbeat_timeout_ms", 1000) if site.step_s else ()))
    return LIGHTHOUSE, *settings, "--bind", ADDRESS


def _start(site: Site, machine: links.Machine) -> subprocess.Popen[str]:
    python = sys.executable if site.system == "atoll" else PYTHON
    environ = links.environment() | {
        "PYTHONPATH": str(ROOT),
        "TORCHFT_LIGHTHOUSE": f"http://{ADDRESS}",
        "GLOO_SOCKET_IFNAME": machine.device or "wan1",
        "ATOLL_JOIN": str(Path(site.folder, "run")),
        "ATOLL_NAME": f"site{site.number}",
    }
    script = ("-m", "benchmarks.faults.peers.train", json.dumps(site._replace(host=machine.address)))
    words = _coordinator_command(site) if site.number == COORDINATOR else script
    with Path(site.folder, f"process{site.number}.log").open("a") as log:
        return machine.start(python, *words, env=environ, stdout=log, stderr=log)


def _cause_outages(processes: list[subprocess.Popen[str]], restart: Callable[[int], None], length_s: float) -> None:
    """Cause the outages. SIGKILL also hits the children of a process, as if its machine were gone."""
    began_s = time.monotonic()
    for outage in OUTAGES:
        time.sleep(max(0.0, began_s + outage.start * length_s - time.monotonic()))
        _raise_if_failed(processes)
        root = psutil.Process(processes[outage.process].pid)
        for process in [*root.children(recursive=True), root] if outage.signal == signal.SIGKILL else [root]:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(outage.signal)
        time.sleep(max(0.0, began_s + outage.stop * length_s - time.monotonic()))
        restart(outage.process)


def _raise_if_failed(processes: list[subprocess.Popen[str]]) -> None:
    if failed := [number for number, process in enumerate(processes) if process.poll()]:
        raise RunError(f"process {failed[0]} failed; repeat this with --logs FOLDER, and read its log there")


def run(site: Site) -> None:
    """Train, and leave the results in the site's folder. Without padding, there are no links and no faults."""
    folder = Path(site.folder)
    with links.network([links.LINKS[name] for name in LINKS]) as (hub, far):
        links.connect_sites(hub, far)
        machines = [hub, *far, hub] if site.step_s else [hub] * (SITES + 1)
        processes = [_start(site._replace(number=number), machine) for number, machine in enumerate(machines)]

        def restart(number: int) -> None:
            processes[number] = _start(site._replace(number=number, starts=1), machines[number])

        wait_for(lambda: len(list(folder.glob("ready*"))) == SITES, "all sites", of=processes[0])
        (folder / "start").touch()
        if site.step_s:
            _cause_outages(processes, restart, site.steps * site.step_s)
        for process in processes if site.system == "atoll" else processes[:1]:
            process.wait(EXIT_TIMEOUT_S)
        _raise_if_failed(processes)
