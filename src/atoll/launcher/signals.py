"""Records the signals that ask the launcher to end, so that it can shut its processes down in order."""

from __future__ import annotations

import signal
import threading
from types import FrameType
from typing import Any

from atoll.common.stdio import EndRequests, ending_signals


class SignalRecorder:
    """Records Ctrl-C, SIGTERM and SIGHUP within a `with` block. Outside the main thread it records nothing."""

    def __init__(self) -> None:
        self._requests = EndRequests()
        self._previous_handlers: dict[signal.Signals, Any] = {}
        self.first: int | None = None
        """Number of the first signal."""

    @property
    def count(self) -> int:
        """Number of requests to end so far."""
        return self._requests.count

    def __enter__(self) -> SignalRecorder:
        if threading.current_thread() is threading.main_thread():
            for number in ending_signals():
                self._previous_handlers[number] = signal.signal(number, self._receive)
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    def _receive(self, number: int, frame: FrameType | None) -> None:
        if self.first is None:
            self.first = number
        self._requests.receive(number)
