"""Checks before a run starts or continues: its directory and its port."""

import fcntl
import os
import socket
from collections.abc import Callable

from atoll.common.files.atomic_files import is_vacant
from atoll.common.files.bucket import BucketPath, Location, has_folder, is_present, local_folder, make_folder
from atoll.common.files.store_errors import remedy_for
from atoll.common.host.disk_space import temporary_folder
from atoll.errors import ConfigError, RunError
from atoll.protocol.channel import parse_address
from atoll.storage.directory.process_registry import read_listening
from atoll.storage.directory.run_directory import check_no_unfinished_fork
from atoll.syncer.options import DEFAULT_PORT

ALL_INTERFACES = "0.0.0.0"
ANY_PORT = 0
"""Lets the system choose a free port."""


def check_port(name: str, host: str, port: int) -> None:
    """Raise RunError if the port cannot be opened now. The syncer checks it too, but only after files are written."""
    if not 0 <= port < 65_536:
        raise ConfigError(f"{name}={port} must be a port from 1 to 65535, or 0 for any free one")
    try:
        family, kind, proto, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, proto) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(target)
    except OSError as error:
        raise RunError(
            f"{name} {port} of {host} cannot be opened ({error.strerror or error}); end the program that uses it, or "
            "choose another port (0: any free one)"
        ) from error


def claim_run(run: Location) -> int:
    """Return a descriptor that keeps other launchers away from the directory. Raises RunError if one is there."""
    try:
        make_folder(local_folder(run), parents=True)
        fd = os.open(local_folder(run), os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise _unusable(run, error) from error
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        raise RunError(
            f"run {run} is already running; watch it with `atoll status {run} --follow`, or to restart it, first end "
            "its `atoll run` with Ctrl-C"
        ) from None
    except OSError:
        pass  # the file system has no locks, but the syncer still notices a second one
    return fd


def where_to_listen(
    run: Location, listen: str | None, on_new_port: Callable[[str], None] | None = None
) -> tuple[str, int]:
    """Return host and port of the run's syncer. A continued run keeps its port, so that its learners find it.

    Args:
        run: The run's directory or bucket.
        listen: The value of `--listen`, if it was given.
        on_new_port: Allows another port if the previous one is in use, and then receives a warning.

    Raises:
        RunError: The port cannot be opened.
    """
    host, port = _default_address(run, on_new_port) if listen is None else parse_address(listen, "listen")
    check_port("listen port", host, port)
    if port == ANY_PORT:
        port = free_port(host)
    return host, port


def _default_address(run: Location, on_new_port: Callable[[str], None] | None) -> tuple[str, int]:
    """Return the address of the run's last start, or the default for a new run. See `where_to_listen`."""
    previous = read_listening(run)
    if previous is None:
        port = DEFAULT_PORT if _reserve(ALL_INTERFACES, DEFAULT_PORT) else ANY_PORT
        return ALL_INTERFACES, port
    host = previous.host if _is_own_host(previous.host) else ALL_INTERFACES
    if on_new_port is not None and not _is_free(host, previous.port):
        on_new_port(
            f"port {previous.port} is in use, so this run listens at another one; "
            "other machines need the new line below"
        )
        return host, ANY_PORT
    return host, previous.port


def _reserve(host: str, port: int) -> bool:
    """Return whether this run may use the port: it is free, and no other run is about to open it."""
    path = temporary_folder() / f"atoll-port-{port}"
    try:
        if not path.exists():  # an existing file may belong to another user
            path.touch(0o644)
        # The lock lasts until this process ends.
        lock = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return _is_free(host, port)


def _is_free(host: str, port: int) -> bool:
    try:
        check_port("port", host, port)
    except RunError:
        return False
    return True


def _is_own_host(host: str) -> bool:
    try:
        return bool(free_port(host))
    except OSError:  # the run has moved here from another machine
        return False


def free_port(host: str) -> int:
    """Return a port that is free now."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])


def check_run_dir(path: Location) -> None:
    """Raise RunError if `path` is neither new nor an empty directory, or has a name that safetensors cannot open."""
    if isinstance(path, BucketPath):
        if is_present(path):
            check_no_unfinished_fork(path)
            raise RunError(f"{path} holds other data; choose a new path in the bucket with --run")
        return
    try:
        os.fsencode(path).decode()
    except UnicodeError:
        raise RunError(f"run directory {str(path)!r} has a name that is not UTF-8; choose another with --run") from None
    try:
        if is_present(path) and (not has_folder(path) or not is_vacant(path)):
            if not is_present(path / "run.toml"):
                check_no_unfinished_fork(path)
                if is_present(path / "layout.json"):
                    raise RunError(f"run {path} has lost its run.toml; restore that file from a copy")
                raise RunError(f"run directory {str(path)!r} is not an empty directory; choose another with --run")
            raise RunError(f"run directory {str(path)!r} already holds a run; choose another with --run")
        parent = next(ancestor for ancestor in path.absolute().parents if is_present(ancestor))
        if not has_folder(parent):
            raise RunError(f"run directory {str(path)!r} cannot be created: {str(parent)!r} is a file; choose another")
    except OSError as error:
        raise _unusable(path, error) from error


def _unusable(run: Location, error: OSError) -> RunError:
    remedy = remedy_for(error, "choose another")
    return RunError(f"run directory {str(run)!r} cannot be used ({error.strerror}); {remedy}")
