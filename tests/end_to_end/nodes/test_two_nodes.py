"""A site of two nodes that have their own addresses and share no folder. Each runs torchrun under `atoll run`."""

from __future__ import annotations

import contextlib
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import psutil
import pytest

from atoll.cli.main import main
from atoll.testing.waiting import wait_for
from tests.support.paths import SCRIPTS
from tests.support.wan.links import HUB, LINKS, Link, Machine, connect_sites, environment, missing, network

SCRIPT = SCRIPTS / "two_nodes.py"
MERGED_STEPS = 60
LAUNCHES = {
    "static": "torch.distributed.run --nnodes 2 --node-rank {node} --master-addr {master}",
    "c10d": "torch.distributed.run --nnodes 2 --rdzv-backend c10d --rdzv-endpoint {master} --local-addr {own} "
    "--rdzv-conf is_host={is_first}",
    "accelerate": "accelerate.commands.launch --multi_gpu --num_processes 2 --num_machines 2 --machine_rank {node} "
    "--main_process_ip {master} --main_process_port 29500",
}
"""The namespaces share a host name, so c10d must be told their addresses."""


class Site:
    """The nodes, and a syncer on a third machine."""

    def __init__(self, folder: Path, hub: Machine, machines: list[Machine]) -> None:
        self._folder = folder
        self.machines = machines
        words = "syncer", "--run", folder / "run", "--listen", f"{HUB}:7700", "--steps", 10**6, "--set", "interval=8"
        syncer = hub.start(sys.executable, "-m", "atoll", *words, env=environment(), stdout=subprocess.DEVNULL)
        wait_for((folder / "run/listening.json").exists, "the syncer listens", of=syncer)
        self.launchers: dict[int, subprocess.Popen[str]] = {}
        self.disks: dict[int, Path] = {}
        self.launch = LAUNCHES["static"]
        self.ballast_values = 1
        self._seen: set[str] = set()

    def start(self, node: int) -> None:
        """Start a node with an empty disk."""
        disk = self.disks[node] = self._folder / f"disk{len(list(self._folder.iterdir()))}"
        disk.mkdir()
        addresses = {"master": self.machines[0].address, "own": self.machines[node].address}
        options = self.launch.format(node=node, is_first=int(not node), **addresses).split()
        environ = environment() | {"ATOLL_JOIN": (self._folder / "run/ticket").read_text(), "ATOLL_NAME": "paris"}
        environ |= {"ATOLL_MACHINE": str(node), "GLOO_SOCKET_IFNAME": self.machines[node].device}
        environ["BALLAST_VALUES"] = str(self.ballast_values)
        with (disk / "console").open("w") as console:
            command = sys.executable, "-m", "atoll", "run", "--", sys.executable, "-m", *options, SCRIPT
            launcher = self.machines[node].start(*command, cwd=disk, env=environ, stdout=console, stderr=console)
        self.launchers[node] = launcher

    def console(self, node: int) -> str:
        return (self.disks[node] / "console").read_text()

    def _steps(self, node: int) -> list[str]:
        file = self.disks[node] / "steps"
        return file.read_text().split("\n")[:-1] if file.exists() else []

    def train(self, steps: int) -> None:
        """Wait until a start that is newer than the last fault has made this many steps."""

        def has_trained() -> bool:
            for node, launcher in self.launchers.items():
                assert launcher.poll() is None, self.console(node)
            return sum(pid not in self._seen for pid in self._steps(0)) >= steps

        wait_for(has_trained, "steps")

    def rank(self, node: int) -> psutil.Process:
        """Return the node's rank, which is about to fail."""
        self._seen.update(self._steps(0))
        return psutil.Process(int(self._steps(node)[-1]))

    def replace(self, node: int, how: str) -> None:
        self.rank(node)
        launcher = psutil.Process(self.launchers[node].pid)
        machine = self.machines[node]
        if how == "vanishes":
            machine.unplug()
        losses = self.console(1 - node).count("is lost")
        if how == "is preempted":
            launcher.terminate()
        else:
            for process in [launcher, *launcher.children(recursive=True)]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.SIGKILL)
        self.launchers[node].wait(60)
        if how == "vanishes":
            wait_for(lambda: self.console(1 - node).count("is lost") > losses, "the other node to notice the silence")
            machine.run("ss --kill --tcp >/dev/null")  # a new machine would not finish the old connections
            machine.plug_in(machine.address)
            machine.run(f"ip route replace default dev {machine.device}")
        self.start(node)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    if missing():
        pytest.skip(missing())
    with network([LINKS["lan"]] * 2) as (hub, machines):
        connect_sites(hub, machines)
        yield Site(tmp_path, hub, machines)


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(900)
def test_a_site__trains_again_after_each_of_ten_faults(site: Site) -> None:
    faults = {f"rank {node} is killed": lambda node=node: site.rank(node).kill() for node in (0, 1)}
    faults |= {f"torchrun {node} is killed": lambda node=node: site.rank(node).parent().kill() for node in (0, 1)}
    for how in ("is killed", "vanishes", "is preempted"):
        faults |= {f"node {node} {how}": partial(site.replace, node, how) for node in (1, 0)}
    site.start(0)
    wait_for(lambda: "paris waits for node 1 (1 of 2 are here)" in site.console(0), "it says for what it waits")
    site.start(1)
    for name, fault in faults.items():
        site.train(MERGED_STEPS)
        began_s = time.monotonic()
        fault()
        site.train(1)
        print(f"{name}: training again after {time.monotonic() - began_s:.0f} s")
    site.train(MERGED_STEPS)
    subprocess.run([*site.machines[0].prefix, sys.executable, "-m", "atoll", "stop", site._folder / "run"], check=True)
    for node in (0, 1):
        assert (site.launchers[node].wait(90), "the run is over" in site.console(node)) == (0, True), site.console(node)


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize("launch", ["c10d", "accelerate"])
def test_other_launchers__train_again_after_either_node_is_replaced(site: Site, launch: str) -> None:
    site.launch = LAUNCHES[launch]
    for node in (1, 0):
        site.start(node)
    for node in (1, 0):
        site.train(MERGED_STEPS)
        assert "starts on all 2 nodes" in site.console(node)
        site.replace(node, "is killed")
    site.train(MERGED_STEPS)


@pytest.mark.slow
@pytest.mark.parametrize("broken", [0, 1])
def test_a_script_that_always_fails_on_one_node__ends_all(site: Site, broken: int) -> None:
    site.start(broken)
    (site.disks[broken] / "broken").touch()
    site.start(1 - broken)
    for node in (0, 1):
        assert site.launchers[node].wait(120) == 1
        assert "this node is broken" in site.console(node).splitlines()[-1]


@pytest.mark.slow
def test_a_slow_network_between_the_nodes__is_measured_and_named_in_the_status(tmp_path: Path, capsys) -> None:
    if missing():
        pytest.skip(missing())

    def status() -> str:
        main(["status", str(tmp_path / "run")])
        return capsys.readouterr().out

    with network([LINKS["lan"], Link(0, 8, 8)]) as (hub, machines):
        connect_sites(hub, machines)
        site = Site(tmp_path, hub, machines)
        site.ballast_values = 500_000
        for node in (0, 1):
            site.start(node)
        wait_for(lambda: "paris may miss merges" in status(), "the problem", of=site.launchers[0])
        [measured_mbit] = re.findall(r"between its nodes carries (\S+) Mbit/s", status())[:1]
        assert 4 <= float(measured_mbit) <= 10
        for launcher in site.launchers.values():
            launcher.terminate()
        wait_for(lambda: "may miss merges" not in status(), "the end of the problem")
