"""Lets a training script run only during its *windows*, so that two programs can take turns on the same cores."""

import os
import socket
import time
from collections.abc import Callable

ADDRESS = "BENCH_GATE"
"""The environment variable with the path of the benchmark's socket."""
IS_LEARNER = "ATOLL_JOIN" in os.environ


class Gate:
    """Connects after the first step. It then reads the steps of each window, and answers with their seconds.

    Args:
        synchronize: Waits for the steps that still run in the background.
    """

    def __init__(self, synchronize: Callable[[], object] = lambda: None) -> None:
        self._synchronize = synchronize
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._steps_left = 1
        self._began_s: float | None = None

    def after_step(self) -> None:
        self._steps_left -= 1
        if self._steps_left:
            return
        self._synchronize()
        if self._began_s is None:
            self._socket.connect(os.environ[ADDRESS])
        else:
            self._socket.send(repr(time.perf_counter() - self._began_s).encode())
        self._steps_left = int(self._socket.recv(64))
        self._began_s = time.perf_counter()
