"""Two small files in a run's directory: where its syncer listens, and which processes it has on this machine."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path

import msgspec

from atoll.common.atomic_files import write_atomic
from atoll.common.bucket import Location, local_folder
from atoll.syncer.options import Listening

REGISTRY_FILE = "processes.json"
LISTENING_FILE = "listening.json"
LAUNCHER = "launcher"
SYNCER = "syncer"
TRACKER = "track"
PROC = Path("/proc")
GONE = frozenset("ZXx")
"""States of a process that has ended but was not waited for."""


class Identity(msgspec.Struct, frozen=True):
    """Identifies a process even after its PID is reused."""

    pid: int
    started: int
    """Start time in clock ticks since the machine booted."""
    host: str
    boot: str
    """ID of the machine's current boot and of the PID namespace."""

    @property
    def here(self) -> bool:
        """Whether it runs, or ran, on this machine."""
        return self.host == socket.gethostname()

    @property
    def alive(self) -> bool:
        return self == identify(self.pid)

    @property
    def age_s(self) -> float:
        """Seconds since its start."""
        return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - self.started / os.sysconf("SC_CLK_TCK"))

    @property
    def since(self) -> str:
        """The start time, formatted for display."""
        return datetime.fromtimestamp(time.time() - self.age_s).isoformat(" ", timespec="seconds")


def identify(pid: int) -> Identity | None:
    """Return the identity of a process; None if it has ended or the system has no /proc."""
    try:
        # The process name, in brackets, may contain any character.
        state, *more = (PROC / str(pid) / "stat").read_text(errors="replace").rpartition(")")[2].split()
        return None if state in GONE else Identity(pid, int(more[18]), socket.gethostname(), _boot())
    except OSError:
        return None


@functools.cache
def _boot() -> str:
    """Return the ID of the machine's current boot and of the PID namespace: a container has its own PIDs."""
    return f"{(PROC / 'sys/kernel/random/boot_id').read_text().strip()} {os.readlink(PROC / 'self/ns/pid')}"


def register(run_dir: Location, pids: Mapping[str, int | None]) -> None:
    """Write the processes that are running to processes.json. On a full disk the file stays as it is."""
    found = {name: identify(pid) for name, pid in pids.items() if pid is not None}
    living = {name: identity for name, identity in found.items() if identity is not None}
    if living != registered(run_dir):
        with contextlib.suppress(OSError):
            data = msgspec.json.format(msgspec.json.encode(living), indent=1)
            write_atomic(local_folder(run_dir) / REGISTRY_FILE, data + b"\n", sync=False)


def register_syncer(run_dir: Location) -> None:
    """Add this process, a syncer, to the running ones in the file."""
    living = {name: each.pid for name, each in registered(run_dir).items() if each.alive}
    register(run_dir, {**living, SYNCER: os.getpid()})


def unregister_syncer(run_dir: Location) -> None:
    """Remove this process from the file, once another syncer has taken over."""
    living = {name: each.pid for name, each in registered(run_dir).items() if each.alive}
    if living.pop(SYNCER, None) == os.getpid():
        register(run_dir, living)


def report_listening(run_dir: Location, where: Listening) -> None:
    """Write the syncer's address to LISTENING_FILE."""
    for place in dict.fromkeys([run_dir, local_folder(run_dir)]):
        write_atomic(place / LISTENING_FILE, msgspec.json.encode(where) + b"\n")


def read_listening(run_dir: Location) -> Listening | None:
    """Return where the run's syncer listens, or listened last; None if it never did."""
    try:
        return msgspec.json.decode((run_dir / LISTENING_FILE).read_bytes(), type=Listening)
    except BlockingIOError:  # the store does not answer, and a guess would change the run's address
        raise
    except (OSError, msgspec.DecodeError):
        return None


def registered(run_dir: Location) -> dict[str, Identity]:
    """Read the file; return an empty dict if it is missing or has another format."""
    try:
        return msgspec.json.decode((local_folder(run_dir) / REGISTRY_FILE).read_bytes(), type=dict[str, Identity])
    except (OSError, msgspec.DecodeError):
        return {}
