"""Keeps the workers of a `DataLoader` alive after SIGTERM, until the learner has finished its step.

torchrun, Slurm and systemd signal all processes of a job. A worker's death would raise an error in the middle of the
step, and the learner could no longer upload its last work.
"""

import ctypes
import functools
import multiprocessing
import multiprocessing.forkserver
import os
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

from atoll.common.worker_state import inherited

LIBRARY = "atoll.learner.pytorch.data._workers"
"""The compiled workers.c. It is missing on macOS."""
FORK_SERVER_MODULE = "atoll.learner.pytorch.data.fork_server"


@functools.cache
def protect_workers() -> None:
    """Let the workers that start from now on ignore SIGTERM, unless their own loader sends it."""
    from torch.utils.data._utils import signal_handling  # The fork server imports this module, and needs no torch.

    library = load_library()
    if library is None:
        return
    set_handlers = signal_handling._set_worker_signal_handlers  # Each worker calls this first.

    def start_worker() -> None:
        set_handlers()
        script = multiprocessing.parent_process()
        library.atoll_protect_worker(os.getppid() if script is None else script.pid)

    signal_handling._set_worker_signal_handlers = start_worker
    _protect_unforked_workers()


def load_library() -> ctypes.CDLL | None:
    """Return the compiled handler, or None. Training works without it."""
    spec = find_spec(LIBRARY)
    try:
        return None if spec is None else ctypes.CDLL(spec.origin)
    except OSError:
        return None  # It was built for another machine.


def _protect_unforked_workers() -> None:
    """Cover `spawn` and `forkserver`."""
    inherited()["atoll"] = _ProtectWhenUnpickled()
    server: Any = multiprocessing.forkserver._forkserver
    multiprocessing.set_forkserver_preload([FORK_SERVER_MODULE, *server._preload_modules])
    # A server from before `join` lacks the handler. It keeps its workers, and the next loader starts another one.
    server._forkserver_pid = None


class _ProtectWhenUnpickled:
    def __reduce__(self) -> tuple[Callable[[], None], tuple[()]]:
        return protect_workers, ()
