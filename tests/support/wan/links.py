"""Machines behind long-distance links, as network namespaces. No packet leaves them.

    site 1 ── link ──┐
    site 2 ── link ── hub        Sites reach the hub, but not each other.

Links use netem if the kernel has it, otherwise delay_line.c. TCP uses cubic and a receive buffer of at most 6 MB, as on
most Linux machines.
"""

from __future__ import annotations

import functools
import itertools
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

HUB = "10.88.0.1"
ALL_MACHINES = "10.88.0.0/16"
PACKET_BITS = 12_000
_numbers = itertools.count()


class Link(NamedTuple):
    """A site's link to the hub. queue_ms: how long packets may wait at the bottleneck."""

    round_trip_ms: float
    up_mbit: float
    down_mbit: float
    loss: float = 0.0
    queue_ms: float = 50


LINKS = {
    "lan": Link(0, 1000, 1000),
    "region": Link(70, 1000, 1000, 1e-5),
    "ocean": Link(160, 1000, 1000, 1e-4),
    "region-300": Link(70, 300, 300, 1e-5),  # This link is too slow for two cores to be the limit.
    "home": Link(40, 20, 100, 1e-4, 200),
    "bloated": Link(40, 20, 100, 0.0, 2000),
    "thin": Link(40, 0.7, 3.5, 1e-4, 200),  # This link is for 0.8M parameters what "home" is for 23M.
}


@dataclass
class Machine:
    """A namespace. device: a site's end of its link; the hub's end has the same name."""

    namespace: str
    stack: ExitStack
    address: str = HUB
    device: str = ""

    @property
    def prefix(self) -> tuple[str, ...]:
        """Words that run a command on this machine."""
        return "ip", "netns", "exec", self.namespace

    def run(self, line: str) -> str:
        """Run a shell command and return its output. Raises CalledProcessError."""
        return subprocess.check_output([*self.prefix, "sh", "-ec", line], text=True)

    def start(self, *words: object, **options: Any) -> subprocess.Popen[str]:
        """Start a process that ends with the machine. options: as for Popen."""
        command = [*self.prefix, *map(str, words)]
        process = self.stack.enter_context(subprocess.Popen(command, text=True, **options))
        self.stack.callback(process.kill)
        return process

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread to the machine, with the threads and processes that it starts meanwhile."""
        with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{self.namespace}") as own:
            os.setns(own)
            try:
                yield
            finally:
                os.setns(home)

    def plug_in(self, address: str) -> None:
        """Connect a site under this address, which replaces its previous one."""
        self.address = address
        self.run(f"ip addr flush dev {self.device}; {_attach(self.device, address, HUB)}")

    def unplug(self) -> None:
        """Disconnect a site without notice to its peers."""
        self.run(f"ip link set {self.device} down")


@functools.cache
def environment() -> dict[str, str]:
    """Return this process's environment without its proxy, which the emulated machines cannot reach."""
    return {key: value for key, value in os.environ.items() if not key.lower().endswith("_proxy")}


def missing() -> str:
    """Return why this machine cannot emulate links; empty if it can."""
    if os.geteuid() != 0:
        return "emulated links need root"
    if not shutil.which("ip") or not _works_in_namespace("true"):
        return "emulated links need iproute2 and network namespaces"
    if not _has_netem() and not (shutil.which("cc") and Path("/dev/net/tun").exists()):
        return "emulated links need netem, or a C compiler and /dev/net/tun"
    return ""


@contextmanager
def network(links: Sequence[Link]) -> Iterator[tuple[Machine, list[Machine]]]:
    """Yield the hub, and a site behind each link. Raises SystemExit with the reason if that is impossible here."""
    if missing():
        raise SystemExit(missing())
    with ExitStack() as stack:
        hub, *sites = (_machine(stack) for _ in range(len(links) + 1))
        for number, (site, link) in enumerate(zip(sites, links, strict=True), 1):
            site.device = f"wan{number}"
            subnet = f"10.88.{number}.0/24"
            if _has_netem():
                _netem_link(hub, site, link, subnet)
            else:
                _delay_line(hub, site, link)
            hub.run(_attach(site.device, HUB, subnet))
            site.plug_in(f"10.88.{number}.2")
        yield hub, sites


def connect_sites(hub: Machine, sites: Sequence[Machine]) -> None:
    """Let the sites reach each other through the hub."""
    hub.run("cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 1 > conf/all/proxy_arp")
    for site in sites:
        site.run(f"ip route add {ALL_MACHINES} dev {site.device} congctl cubic")


def _machine(stack: ExitStack) -> Machine:
    machine = Machine(f"atoll-{os.getpid()}-{next(_numbers)}", stack)
    subprocess.run(["ip", "netns", "add", machine.namespace], check=True)
    stack.callback(_remove, machine.namespace)
    machine.run("ip link set lo up; echo 4096 131072 6291456 > /proc/sys/net/ipv4/tcp_rmem")
    return machine


def _remove(namespace: str) -> None:
    """Delete a namespace, and end the processes that its servers have forked."""
    script = f"ip netns pids {namespace} | xargs -r kill -9; ip netns del {namespace}"
    subprocess.run(["sh", "-c", script], check=True, stderr=subprocess.DEVNULL)


def _attach(device: str, address: str, peers: str) -> str:
    return (
        f"ip addr add {address}/32 dev {device}; ip link set {device} up txqueuelen 20000; "
        f"ip route replace {peers} dev {device} congctl cubic"
    )


def _works_in_namespace(line: str) -> bool:
    return subprocess.run(["sh", "-c", f"unshare --net {line}"], capture_output=True, check=False).returncode == 0


@functools.cache
def _has_netem() -> bool:
    return _works_in_namespace("tc qdisc add dev lo root netem delay 1ms")


def _netem_link(hub: Machine, site: Machine, link: Link, subnet: str) -> None:
    """Put netem on a router in between: on the sender itself, TCP would notice the queue and hold back."""
    router = _machine(site.stack)
    router.run("cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 1 > conf/all/proxy_arp")
    sides = ("inner", hub, ALL_MACHINES, link.up_mbit), ("outer", site, subnet, link.down_mbit)
    for device, peer, target, mbit in sides:
        router.run(f"ip link add {device} type veth peer name {site.device} netns {peer.namespace}")
        router.run(f"{_attach(device, '10.88.0.2', target)}; echo 0 > /proc/sys/net/ipv4/neigh/{device}/proxy_delay")
        router.run(f"ip link set {device} up; tc qdisc add dev {device} root {_netem(link, mbit)}")
        # netem counts and drops what the sender hands over, so that must be single packets.
        peer.run(f"ip link set {site.device} gso_max_segs 1; cd /proc/sys/net/ipv4/conf; echo 0 > all/rp_filter")


def _netem(link: Link, mbit: float) -> str:
    delay_ms = link.round_trip_ms / 2
    packets = max(10, round((delay_ms + link.queue_ms) * mbit * 1e3 / PACKET_BITS))
    return f"netem delay {delay_ms}ms loss {100 * link.loss:f}% rate {mbit}mbit limit {packets}"


def _delay_line(hub: Machine, site: Machine, link: Link) -> None:
    program = Path(site.stack.enter_context(tempfile.TemporaryDirectory())) / "delay_line"
    subprocess.run(["cc", "-O2", "-o", program, Path(__file__).with_name("delay_line.c")], check=True)
    words = (program, site.device, site.namespace, hub.namespace, link.round_trip_ms / 2, *link[1:])
    line = hub.start(*words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert line.stdout is not None
    assert line.stdout.readline() == "ready\n", "the delay line did not start"
