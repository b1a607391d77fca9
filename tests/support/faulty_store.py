"""Fails or delays the system calls on a run's directory.

As a program, it is `atoll`, and every operation on the directory `run` fails once, in turn.
"""

from __future__ import annotations

import errno
import io
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from atoll.cli.main import main
from atoll.common.files import atomic_files, store_errors
from atoll.syncer.machine import roles
from atoll.syncer.persistence import model_export
from atoll.syncer.service import driver as service_driver
from atoll.syncer.shard import driver as shard_driver

OS_CALLS = ("stat", "scandir", "open", "mkdir", "replace", "link", "unlink", "utime", "write", "fsync", "fdatasync")
VARYING = re.compile(r"[0-9a-f]{8,}(-\d+)?|^\d{4}")
"""Matches the terms, slots, digests and random parts in the names of files."""


class Operation(NamedTuple):
    """One read or write. The same call on the same file is another operation if other code makes it."""

    call: str
    file: str
    callers: tuple[str, ...]


Fault = Callable[[Operation], None]


def fail(_: Operation) -> None:
    raise OSError(errno.EIO, os.strerror(errno.EIO))


class FailEachOnce:
    """Fails the first occurrence of every operation."""

    def __init__(self) -> None:
        self.failed: set[Operation] = set()

    def __call__(self, operation: Operation) -> None:
        if operation not in self.failed:
            self.failed.add(operation)
            fail(operation)


def _callers() -> tuple[str, ...]:
    """Return the functions of Atoll on this thread's stack."""
    names = []
    frame = sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("atoll."):
            names.append(frame.f_code.co_name)
        frame = frame.f_back
    return tuple(names)


def _path_of(target: object) -> str:
    if isinstance(target, int):
        return os.readlink(f"/proc/self/fd/{target}")
    return os.path.abspath(target) if isinstance(target, str | Path) else ""


@contextmanager
def faulty_store(
    run: Path, fault: Fault, spared: Callable[[threading.Thread], bool] = lambda _: False
) -> Iterator[None]:
    """Call `fault` before each operation of this process on the run, except in the spared threads."""
    root = os.path.abspath(run)

    def wrap(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        def faulty(target: Any, *arguments: Any, **options: Any) -> Any:
            path = _path_of(target)
            if f"{path}/".startswith(f"{root}/") and not spared(threading.current_thread()):
                names = [VARYING.sub("N", part) for part in os.path.relpath(path, root).split("/")]
                fault(Operation(name, "/".join(names), _callers()))
            return call(target, *arguments, **options)

        return faulty

    with ExitStack() as stack:
        for name in OS_CALLS:
            stack.enter_context(patch.object(os, name, wrap(name, getattr(os, name))))
        stack.enter_context(patch.object(io, "open", wrap("open", io.open)))
        yield


@contextmanager
def quick_retries() -> Iterator[None]:
    """Shorten the pauses between a syncer's attempts, and its wait for its own abandoned term."""
    with ExitStack() as stack:
        for module in (store_errors, atomic_files, model_export, roles, shard_driver):
            stack.enter_context(patch.object(module, "RETRY_S", 0.001))
        stack.enter_context(patch.object(service_driver, "POLL_S", 0.001))
        stack.enter_context(patch.object(service_driver, "QUIET_S", 0.0))
        yield


if __name__ == "__main__":
    with quick_retries(), faulty_store(Path("run"), FailEachOnce()):
        sys.exit(main(sys.argv[1:]))
