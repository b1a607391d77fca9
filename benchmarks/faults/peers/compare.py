"""Atoll beside torchft and plain DistributedDataParallel: two learners, of which one fails or is far away.

    python -m benchmarks.faults.peers.compare

README.md beside this file explains the figures and settings.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch

import atoll
from atoll.storage.directory.operator_requests import ask_to_stop
from benchmarks.common import ROOT, circumstances, write
from benchmarks.faults.peers.train import MODEL, sleep_until
from benchmarks.recipe.data import load_corpus
from benchmarks.recipe.evaluate import evaluate
from benchmarks.recipe.model import build_model
from benchmarks.speedup.results import spread
from tests.ports import free_port
from tests.waiting import wait_for
from tests.wan.links import LINKS, Link, limited_to, network

HERE = Path(__file__).parent
PACKAGES = ROOT / "build" / "torchft"
"""torchft and the packages that it needs, apart from Atoll's own."""
SYSTEMS = {
    "atoll": "Atoll",
    "torchft-diloco": "torchft, DiLoCo",
    "torchft-ddp": "torchft, DDP",
    "ddp": "DDP with torchrun",
}
SCENARIOS = {"faults": None, "thin link": limited_to(10e6 / 8), "ocean": LINKS["ocean"]}
"""The link between the learners; None: loopback, with faults."""
FAULTS = ((30 / 90, signal.SIGKILL), (35 / 90, None), (65 / 90, signal.SIGSTOP), (75 / 90, signal.SIGCONT))
"""Signals to the second learner, each at a share of the time. None: it starts again."""
READY_S = 20.0
"""Time in which all processes start before training begins."""
PATIENCE_S = 60.0
"""Time in which a system must end."""


def install_torchft() -> None:
    """Install torchft into its own folder, once. It uses the same PyTorch as Atoll."""
    if not PACKAGES.exists():
        pip = (sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", str(PACKAGES))
        subprocess.run([*pip, "-r", str(HERE / "requirements.txt")], check=True)


class Process:
    """A command and all processes that it starts."""

    def __init__(self, command: Sequence[str], log: Path, environ: dict[str, str]) -> None:
        self._command, self._log, self._environ = command, log, os.environ | environ
        self.root = self._begin()

    def _begin(self) -> psutil.Popen:
        with open(self._log, "a") as log:
            return psutil.Popen(self._command, env=self._environ, stdout=log, stderr=log, start_new_session=True)

    def signal(self, number: int, *, spare_root: bool = False) -> None:
        """Send a signal to all processes. spare_root: only to those that the command has started."""
        if self.root.poll() is None:
            children = self.root.children(recursive=True)
            for process in children if spare_root else [self.root, *children]:
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)

    def restart(self) -> None:
        """Start the command again if it has ended."""
        with suppress(psutil.TimeoutExpired):
            self.root.wait(0.1)
            self.root = self._begin()


@contextmanager
def started(command: Sequence[str], log: Path, environ: dict[str, str]) -> Iterator[Process]:
    """Run a process until the end of this block."""
    process = Process(command, log, environ)
    try:
        yield process
    finally:
        process.signal(signal.SIGKILL)
        process.root.wait()


class Site(NamedTuple):
    """Where a learner runs."""

    host: str
    """Address at which the other learner reaches it."""
    interface: str
    """Network interface."""
    enter: tuple[str, ...] = ()
    """Command that starts another command there."""


@contextmanager
def sites(link: Link | None) -> Iterator[tuple[Site, Site]]:
    """Provide the sites of both learners, behind this link if there is one."""
    if link:
        with network([link]) as (hub, [site]):
            yield Site(hub.address, site.device, hub.prefix), Site(site.address, site.device, site.prefix)
    else:
        yield Site("127.0.0.1", "lo"), Site("127.0.0.1", "lo")


def server_command(system: str, address: str, out: Path) -> list[str]:
    """Return the command of the process that coordinates the learners; empty if there is none."""
    port = address.split(":")[1]
    if system == "atoll":
        where = ("--listen", f"0.0.0.0:{port}", "--address", address)
        return [sys.executable, "-m", "atoll", "syncer", "--run", str(out / "run"), "--steps", "1000000", *where]
    if system == "ddp":
        return []
    settings = ("--min_replicas", "1", "--quorum_tick_ms", "100", "--join_timeout_ms", "10000")
    return [sys.executable, str(PACKAGES / "bin" / "torchft_lighthouse"), *settings, "--bind", f"[::]:{port}"]


def learner_command(system: str, number: int, site: Site, address: str, options: Sequence[str]) -> list[str]:
    """Return the command of one learner. address: where the processes meet."""
    script = (str(HERE / "train.py"), system, "--learner", str(number), "--host", site.host, *options)
    if system != "ddp":
        return [*site.enter, sys.executable, *script]
    place = ("--rdzv-backend=c10d", f"--rdzv-endpoint={address}", f"--rdzv-conf=is_host={1 - number}")
    nodes = ("--nnodes=2", "--nproc-per-node=1", "--max-restarts=100", f"--local-addr={site.host}")
    return [*site.enter, sys.executable, "-m", "torch.distributed.run", *nodes, *place, "--", *script]


def disturb(learner: Process, start_s: float, seconds: float, *, has_launcher: bool) -> None:
    """Let a learner fail as FAULTS says. Its launcher, if it has one, starts it again by itself."""
    for share, fault in FAULTS:
        sleep_until(start_s + share * seconds)
        if fault is None:
            learner.restart()
        else:
            learner.signal(fault, spare_root=has_launcher and fault == signal.SIGKILL)


def train(system: str, link: Link | None, seconds: float, out: Path) -> None:
    """Train with two learners, and leave the results in `out`."""
    with sites(link) as places, ExitStack() as stack:
        address, start_s = f"{places[0].host}:{free_port()}", time.time() + READY_S
        packages = [str(ROOT), *([str(PACKAGES)] if "torchft" in system else [])]
        environ = {"PYTHONPATH": os.pathsep.join(packages), "TORCHFT_LIGHTHOUSE": f"http://{address}"}
        environ |= {"ATOLL_JOIN": str(out / "run"), "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        command = server_command(system, address, out)
        server = (
            stack.enter_context(started([*places[0].enter, *command], out / "server.log", environ)) if command else None
        )
        options = ["--out", str(out), "--start", str(start_s), "--seconds", str(seconds)]
        options += ["--timeout", "60" if link else "5"]
        learners = []
        for number, site in enumerate(places):
            own = environ | {"GLOO_SOCKET_IFNAME": site.interface, "ATOLL_NAME": f"learner{number}"}
            command = learner_command(system, number, site, address, options)
            learners.append(stack.enter_context(started(command, out / f"learner{number}.log", own)))
        if not link:
            disturb(learners[1], start_s, seconds, has_launcher=system == "ddp")
        sleep_until(start_s + seconds)
        if system == "atoll" and server:
            ask_to_stop(out / "run")  # learners upload their last work, as after `atoll stop`
            psutil.wait_procs([each.root for each in (server, *learners)], timeout=PATIENCE_S)
        else:
            wait_for((out / "final.pt").exists, "the model; --logs DIR keeps what the processes printed")


def result_of(system: str, out: Path) -> tuple[Any, float]:
    """Return the final model, and the tokens that it has learned from."""
    model = build_model(MODEL, seed=0)
    if system == "atoll":
        atoll.load(model, out / "run" / "model" / "model.safetensors")
        return model, json.loads((out / "run" / "summary.json").read_text())["tokens"]["merged"]
    final = torch.load(out / "final.pt")
    model.load_state_dict(final["model"])
    return model, final["tokens"]


def measure(system: str, link: Link | None, seconds: float, out: Path) -> dict[str, float]:
    """Return the figures of one system in one scenario."""
    train(system, link, seconds, out)
    model, tokens = result_of(system, out)
    busy_s = sum(map(float, (out / "busy0").read_text().split()))
    return {
        "tokens_per_s": round(tokens / seconds),
        "waiting_s": round(max(0.0, seconds - busy_s), 1),
        "loss": round(evaluate(model, load_corpus("stdlib"), batches=32), 3),
    }


def table(figures: dict[str, dict[str, list[dict[str, float]]]]) -> str:
    """Return the figures as a Markdown table: means and standard deviations over the runs."""
    lines = ["| Scenario | System | Tokens per second | Survivor waits | Held-out loss |", "|---|---|---|---|---|"]
    for scenario, systems in figures.items():
        for system, rows in systems.items():
            forms = {"tokens_per_s": ",.0f", "waiting_s": ".1f", "loss": ".3f"}
            tokens, waiting, loss = (spread([row[key] for row in rows], form) for key, form in forms.items())
            lines.append(f"| {scenario} | {SYSTEMS[system]} | {tokens} | {waiting} s | {loss} |")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=90.0, help="duration of each run; failures scale with it")
    parser.add_argument("--runs", type=int, default=3, help="runs of each system in each scenario")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--logs", type=Path, help="new folder in which all files of the runs stay")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # SIGTERM acts like Ctrl-C, so that all processes end
    install_torchft()
    figures: dict[str, dict[str, list[dict[str, float]]]] = {}
    with tempfile.TemporaryDirectory() as folder:
        for scenario in args.scenarios:
            for run, system in itertools.product(range(args.runs), args.systems):
                out = (args.logs or Path(folder)).resolve() / f"{scenario} {system} {run}".replace(" ", "-")
                out.mkdir(parents=True)
                row = measure(system, SCENARIOS[scenario], args.seconds, out)
                figures.setdefault(scenario, {}).setdefault(system, []).append(row)
                print(f"{scenario}, {SYSTEMS[system]}: {row}", flush=True)
    about = circumstances()
    write("peers", {"seconds": args.seconds, **figures, "circumstances": about})
    print(f"\n{table(figures)}\n")
    print(f"Commit {about['commit']}, PyTorch {about['torch']}, {about['cores']} cores of {about['processor']}.")


if __name__ == "__main__":
    main()
