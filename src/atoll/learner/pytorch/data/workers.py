"""Keeps the workers of a `DataLoader` alive after SIGTERM, until the learner has finished its step.

torchrun, Slurm and systemd signal all processes of a job. A worker's death would raise an error in the middle of the
step, and the learner could no longer upload its last work.
"""

from __future__ import annotations

import ctypes
import functools
from importlib.util import find_spec

from torch.utils.data._utils import signal_handling

LIBRARY = "atoll.learner.pytorch.data._workers"
"""The compiled workers.c. It is missing on macOS, and after an installation from source without a compiler."""


@functools.cache
def protect_workers() -> None:
    """Let the workers that are forked from now on ignore SIGTERM, unless their own loader sends it."""
    spec = find_spec(LIBRARY)
    if spec is None:
        return
    try:
        library = ctypes.CDLL(spec.origin)
    except OSError:
        return  # It was built for another machine. Training works without it.
    set_handlers = signal_handling._set_worker_signal_handlers  # Each worker calls this first.

    def start_worker() -> None:
        set_handlers()
        library.atoll_protect_worker()

    signal_handling._set_worker_signal_handlers = start_worker
