"""Keeps the workers of a `DataLoader` alive after SIGTERM, until the learner has finished its step.

torchrun, Slurm and systemd signal all processes of a job. A worker's death would raise an error in the middle of the
step, and the learner could no longer upload its last work.
"""

from __future__ import annotations

import functools
import os
import signal
import threading

from torch.utils.data._utils import signal_handling


@functools.cache
def protect_workers() -> None:
    """Let the workers that are forked from now on ignore SIGTERM, unless their own loader sends it."""
    if not hasattr(signal, "sigwaitinfo"):  # macOS lacks this call
        return
    set_handlers = signal_handling._set_worker_signal_handlers  # Each worker calls this first.

    def start_worker() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        threading.Thread(target=_exit_at_the_parents_signal, daemon=True).start()
        set_handlers()

    signal_handling._set_worker_signal_handlers = start_worker


def _exit_at_the_parents_signal() -> None:
    """Wait for a blocked SIGTERM. A handler in Python could not tell who has sent it."""
    while True:
        sender_pid = signal.sigwaitinfo([signal.SIGTERM]).si_pid
        if sender_pid == os.getppid():
            os._exit(0)
