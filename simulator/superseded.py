"""A syncer that has lost the run to another one, but has not noticed yet (R13)."""

from __future__ import annotations

from typing import Any

from atoll.common.state_machine import SetTimer, Wake
from atoll.syncer.machine.events import Commit, Send, SyncerEvent, Write
from atoll.syncer.machine.syncer import Syncer
from simulator.clock import Clock, Timer


class Superseded:
    """Keeps answering its learners until it needs to store a tape line. That never succeeds, so it then goes silent."""

    def __init__(self, clock: Clock, core: Syncer, streams: dict[int, Any], *, blocked: bool) -> None:
        """Take over a dying syncer's machine. If it is `blocked`, its messages already wait for a line."""
        self._clock = clock
        self._core = core
        self.streams = streams
        self._blocked = blocked
        self._timer = Timer(clock, lambda: self.feed(Wake()))

    def feed(self, event: SyncerEvent) -> None:
        """Handle an event."""
        if self._blocked:
            return
        for action in self._core.handle(event, now_ns=self._clock.now_ns):
            if isinstance(action, Commit) or (isinstance(action, Write) and action.sync):
                self._blocked = True
            elif isinstance(action, SetTimer):
                self._timer.set(action.at_ns)
            elif isinstance(action, Send) and action.stream in self.streams and not self._blocked:
                self.streams[action.stream].receive(action.stream, action.message)

    def exit(self) -> None:
        """End the process, which has noticed the other syncer."""
        streams = self.streams
        self.streams = {}
        self._blocked = True
        for stream, peer in streams.items():
            peer.syncer_died(stream)
