"""Runs through real proxies and tunnels, and through the faults of real networks."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from atoll.protocol.ticket import read_ticket
from atoll.storage.directory.operator_requests import ask_to_stop
from atoll.storage.tape.records import SessionEndLine
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import merges, sessions
from tests.support.tapes import audit
from tests.support.wan.links import HUB, LINKS, Machine, missing, network
from tests.support.wan.runs import STAND_IN, WanRun, lines
from tests.support.wan.servers import PASSWORD, drop, nginx, reverse_tunnel, tinyproxy, wait_for_port

# The finish may wait only 5 s for the far learner's last uploads (R22). Beside other tests, they can take longer.
pytestmark = [pytest.mark.slow, pytest.mark.alone]
URL = f"https://{HUB}/atoll"
HIDDEN = "10.88.99.1"
ENDLESS = ("--steps", 10**6, "--keep-contributions")


@pytest.fixture(autouse=True)
def tools() -> None:
    absent = [name for name in ("nginx", "tinyproxy", "sshd", "nft", "openssl", "iperf3") if shutil.which(name) is None]
    if missing() or absent:
        pytest.skip(missing() or f"needs {', '.join(absent)} (CONTRIBUTING.md)")


def train(
    run: WanRun, near: Machine, far: Machine, environ: dict[str, str], values: float = 1e6, step_s: float = 0.1
) -> None:
    """Start a learner beside the syncer, which keeps the run moving, and one far away."""
    logs = {"ATOLL_STEP_LOGS": str(run.path / "steps")}
    local = str(replace(read_ticket(run.ticket), address="127.0.0.1:7700"))
    run.start(near, "near", STAND_IN, values, step_s, ATOLL_JOIN=local, **logs)
    run.start(far, "far", STAND_IN, values, step_s, **environ, **logs)
    wait_for_far_merges(run, 1)  # joining through a full queue can take most of a deadline
    wait_for_far_merges(run)


def wait_for_far_merges(run: WanRun, more: int = 16) -> None:
    def count() -> int:
        return sum(each.id.session.name == "far" for line in merges(run.path) for each in line.merged)

    before = count()
    wait_for(lambda: count() >= before + more, "merges of the far learner", of=run.processes["far"])


def no_work_is_lost(run: WanRun) -> None:
    ask_to_stop(run.path)
    run.summary()
    assert sessions(run.path, "far") == 1
    assert [sum(end.lost) for end in lines(run, SessionEndLine)] == [0, 0]
    assert PASSWORD not in run.log("far")
    audit(run.path)


def survives(run: WanRun, fault: Callable[[], object], times: int) -> None:
    for number in range(times):
        fault()
        wait_for(lambda number=number: run.log("far").count("is back") > number, "the far learner to reconnect")
        wait_for_far_merges(run)
    no_work_is_lost(run)


@pytest.mark.parametrize("way", ["ssh", "ssh, nginx and a proxy"])
def test_two_machines_that_cannot_reach_each_other__train_through_a_third(tmp_path: Path, way: str) -> None:
    with network([LINKS["home"], LINKS["region"]]) as (hub, [home, far]):
        assert "unreachable" in far.run(f"ip route get {home.address} 2>&1 || true")
        environ = {} if way == "ssh" else nginx(hub, tmp_path)
        reverse_tunnel(home, hub, tmp_path, *(("0.0.0.0", 7700) if way == "ssh" else ("127.0.0.1", 7701)))
        if "proxy" in way:
            environ |= tinyproxy(hub, tmp_path, allowed_port=443)[0]
            drop(hub, f"iifname {far.device} tcp dport 443")
        run = WanRun(home, tmp_path, *ENDLESS, "--listen", "127.0.0.1:7700", "--address", HUB if way == "ssh" else URL)
        train(run, home, far, environ)
        no_work_is_lost(run)


def test_proxy_that_cuts_every_connection__costs_no_work(tmp_path: Path) -> None:
    with network([LINKS["home"]]) as (hub, [far]):
        hub.run(f"ip addr add {HIDDEN}/32 dev lo")
        environ, proxy = tinyproxy(hub, tmp_path, allowed_port=7700)
        run = WanRun(hub, tmp_path, *ENDLESS, "--listen", "0.0.0.0:7700", "--address", HIDDEN)
        wrong = environ["https_proxy"].replace(PASSWORD, f"{PASSWORD}2")
        assert run.start(far, "far", "-m", "atoll", "doctor", https_proxy=wrong).wait() == 1
        assert "put the right user and password into https_proxy" in run.log("far")
        assert PASSWORD not in run.log("far")
        train(run, hub, far, environ)

        def cut() -> None:
            nonlocal proxy
            proxy.kill()
            proxy.wait()
            _, proxy = tinyproxy(hub, tmp_path, allowed_port=7700)

        survives(run, cut, times=2)


@pytest.mark.parametrize(
    ("fault", "websocket"),
    [("nat forgets", False), ("nat forgets the data connections", False), ("address changes", True)],
)
def test_connections_that_die_silently__cost_no_work(tmp_path: Path, fault: str, websocket: bool) -> None:
    with network([LINKS["home"]]) as (hub, [far]):
        run = WanRun(hub, tmp_path, *ENDLESS, "--listen", "0.0.0.0:7700", "--address", URL if websocket else HUB)
        train(run, hub, far, nginx(hub, tmp_path) if websocket else {})

        def forget(spared: int = 0) -> None:
            """Drop the packets of the current connections. The control connection has moved the fewest bytes."""
            found = re.findall(r"10\.88\.1\.2]?:(\d+) .*?bytes_sent:(\d+).*?bytes_received:(\d+)", far.run("ss -HtniO"))
            ports = ", ".join(row[0] for row in sorted(found, key=lambda row: int(row[1]) + int(row[2]))[spared:])
            drop(hub, f"tcp sport {{ {ports} }}")
            drop(far, f"tcp dport {{ {ports} }}")

        if fault == "nat forgets the data connections":
            forget(spared=1)
            wait_for_far_merges(run)
            no_work_is_lost(run)
        else:
            survives(run, forget if fault == "nat forgets" else lambda: far.plug_in("10.88.1.3"), times=1)


@pytest.mark.parametrize("filled_by", ["atoll", "another upload"])
def test_queue_of_two_seconds__costs_no_work(tmp_path: Path, filled_by: str) -> None:
    with network([LINKS["bloated"]]) as (hub, [far]):
        if filled_by != "atoll":
            hub.start("iperf3", "-s", stdout=subprocess.DEVNULL)
            wait_for_port(hub, 5201)
            far.start("iperf3", "-c", HUB, "-t", 0, "-P", 4, stdout=subprocess.DEVNULL)
        run = WanRun(hub, tmp_path, *ENDLESS, "--listen", "0.0.0.0:7700", "--address", HUB)
        # Atoll cannot shorten the queue of another program, so a round must then last several round trips.
        train(run, hub, far, {}, *((4e6, 0.1) if filled_by == "atoll" else (2e5, 0.5)))
        wait_for_far_merges(run)
        no_work_is_lost(run)


@pytest.mark.parametrize("shards", [1, 2])
def test_standby__takes_over_from_a_machine_that_drops_all_packets(tmp_path: Path, shards: int) -> None:
    with network([]) as (hub, _):
        options = (*ENDLESS, "--set", f"shards={shards}", "--address", "127.0.0.2,127.0.0.3")
        run = WanRun(hub, tmp_path, *options, "--listen", "127.0.0.2:7700")
        run.start(hub, "standby", "-m", "atoll", "syncer", "--run", run.path, *options, "--listen", "127.0.0.3:7700")
        run.start(hub, "far", STAND_IN, 1e6, 0.1)
        wait_for_far_merges(run)
        drop(hub, "ip saddr 127.0.0.2")
        run.processes.pop("syncer").kill()
        wait_for_far_merges(run)
        ask_to_stop(run.path)
        run.summary()
        [end] = lines(run, SessionEndLine)
        assert not any(end.lost)
