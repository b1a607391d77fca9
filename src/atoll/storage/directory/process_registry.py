"""Two small files in a run's directory: where its syncer listens, and which processes it has on this machine."""

import contextlib
import functools
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from atoll.common.files.atomic_files import write_atomic
from atoll.common.files.bucket import Location, local_folder
from atoll.common.files.json_files import read_json

REGISTRY_FILE = "processes.json"
LISTENING_FILE = "listening.json"
LAUNCHER = "launcher"
SYNCER = "syncer"
TRACKER = "track"
PROC = Path("/proc")
ZOMBIE_STATES = frozenset("ZXx")
"""States of a process that has ended but was not waited for."""
START_TIME_INDEX = 19
"""Position of the start time among the fields that follow the name in /proc/PID/stat."""


class ProcessIdentity(msgspec.Struct, frozen=True):
    """Identifies a process even after its PID is reused."""

    pid: int
    started: int
    """Start time in clock ticks since the machine booted."""
    host: str
    boot: str
    """ID of the machine's current boot and of the PID namespace."""
    folder: str = ""
    """Real path of the run's folder. A copy of the folder has no processes, although it has this file."""

    @property
    def is_alive(self) -> bool:
        return self == identify(self.pid, self.folder)


def identify(pid: int, folder: str = "") -> ProcessIdentity | None:
    """Return the identity of a process; None if it has ended or the system has no /proc."""
    try:
        # The process name, in brackets, may contain any character.
        _, _, after_name = (PROC / str(pid) / "stat").read_text(errors="replace").rpartition(")")
        stat_fields = after_name.split()
        if stat_fields[0] in ZOMBIE_STATES:
            return None
        return ProcessIdentity(pid, int(stat_fields[START_TIME_INDEX]), socket.gethostname(), _boot_id(), folder)
    except OSError:
        return None


@functools.cache
def _boot_id() -> str:
    """Return the ID of the machine's current boot and of the PID namespace: a container has its own PIDs."""
    return f"{(PROC / 'sys/kernel/random/boot_id').read_text().strip()} {os.readlink(PROC / 'self/ns/pid')}"


def _real_folder(run_dir: Location) -> str:
    return os.fsencode(os.path.realpath(local_folder(run_dir))).decode(errors="replace")


def register(run_dir: Location, pids: Mapping[str, int | None]) -> None:
    """Write the processes that are running to processes.json. On a full disk the file stays as it is."""
    found = {name: identify(pid, _real_folder(run_dir)) for name, pid in pids.items() if pid is not None}
    living = {name: identity for name, identity in found.items() if identity is not None}
    if living != registered(run_dir):
        with contextlib.suppress(OSError):
            data = msgspec.json.format(msgspec.json.encode(living), indent=1)
            write_atomic(local_folder(run_dir) / REGISTRY_FILE, data + b"\n", sync=False)


def living_pids(run_dir: Location) -> dict[str, int]:
    """Return the PIDs of the run's registered processes that are running on this machine, by name."""
    return {name: process.pid for name, process in registered(run_dir).items() if process.is_alive}


def register_syncer(run_dir: Location) -> None:
    """Add this process, a syncer, to the running ones in the file."""
    living = living_pids(run_dir)
    register(run_dir, {**living, SYNCER: os.getpid()})


def unregister_syncer(run_dir: Location) -> None:
    """Remove this process from the file, once another syncer has taken over."""
    living = living_pids(run_dir)
    if living.pop(SYNCER, None) == os.getpid():
        register(run_dir, living)


def report_listening(run_dir: Location, where: Listening) -> None:
    """Write the syncer's address to LISTENING_FILE."""
    for folder in dict.fromkeys([run_dir, local_folder(run_dir)]):  # They differ only for a bucket.
        write_atomic(folder / LISTENING_FILE, msgspec.json.encode(where) + b"\n")


def read_listening(run_dir: Location) -> Listening | None:
    """Return where the run's syncer listens, or listened last; None if it never did.

    Raises OSError if the store fails, because a guess would change the run's address.
    """
    try:
        return read_json(run_dir / LISTENING_FILE, Listening)
    except FileNotFoundError, NotADirectoryError, IsADirectoryError, msgspec.DecodeError:
        return None


def registered(run_dir: Location) -> dict[str, ProcessIdentity]:
    """Return the processes in processes.json; none if it is missing, was copied, or has another format."""
    try:
        processes = read_json(local_folder(run_dir) / REGISTRY_FILE, dict[str, ProcessIdentity])
    except OSError, msgspec.DecodeError:
        return {}
    return {name: process for name, process in processes.items() if process.folder == _real_folder(run_dir)}


@dataclass(frozen=True, slots=True)
class Listening:
    """The address of a syncer."""

    run_id: str
    host: str
    port: int
    address: str | None = None
    """Value of `--address`, if one was given."""
    machines: int = 1
    """Value of `--syncer-machines`."""
