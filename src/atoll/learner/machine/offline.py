"""Progress between two slots and while the syncer is unreachable, and when to give up."""

from __future__ import annotations

from math import nextafter

from atoll.protocol.config import EPOCH_DECIMALS, SYNCER_WAIT_NS, Length, RunConfig
from atoll.protocol.messages import NO_PROGRESS, Progress

MAY_HAVE_FINISHED = "this learner has reached the end of the run, which may have finished without it"
DECIMALS = 14
"""Rounding removes the error of floating-point sums, so that the last step reaches exactly 1."""


RETURN_TIMEOUTS = 12
"""Time that a restart or takeover may take, in liveness timeouts. The new syncer needs the learners' weights."""


class OfflineProgress:
    """Tracks whether the syncer is reachable and how far the run is. Steps are learner steps."""

    def __init__(self, config: RunConfig, *, wait_ns: int = SYNCER_WAIT_NS) -> None:
        self._config = config
        self._wait_ns = wait_ns
        self._lost_at_ns: int | None = None
        self._at_end_since_ns: int | None = None
        self._received = NO_PROGRESS
        self._received_at_step = 0
        self.progress = 0.0
        """Progress of the run, 0 to 1. Decreases only when the run is extended."""
        self.slot_limit = config.slots
        """Upper limit of the regular slots."""
        self.epochs = 0.0
        """Passes of the fleet over the data. Stays below the length, so the last epoch ends with the run."""
        self.passes = 0.0
        self.private = False
        """This session's own passes, and whether they are over private data."""

    @property
    def connected(self) -> bool:
        """Whether the agent has a connection."""
        return self._lost_at_ns is None

    @property
    def length(self) -> Length:
        """The length of the run."""
        return self._received.length if any(self._received.length) else self._config.length

    @property
    def received(self) -> Progress:
        """The syncer's newest message."""
        return self._received

    @property
    def begun(self) -> bool:
        """Whether the learner may train. True while offline, because only the syncer can signal the start."""
        return self._received.begun or not self.connected

    def receive(self, progress: Progress, slot: int, steps: int) -> None:
        """Record the syncer's progress at a slot. steps: own steps so far."""
        extended = progress.length > self.length
        if extended:
            self.progress = progress.done
        if extended or progress.done > self._received.done:
            self._received_at_step = steps
        self._received = progress
        self.slot_limit = self._config.slot_limit(slot, progress.done, progress.length)

    def lost(self, now_ns: int) -> None:
        """Record a lost connection. Later failed attempts change nothing."""
        if self._lost_at_ns is None:
            self._lost_at_ns = now_ns

    def back(self) -> None:
        """Record that the syncer is back."""
        self._lost_at_ns = self._at_end_since_ns = None

    def look(self, steps: int, now_ns: int) -> None:
        """Update the progress. steps: own steps so far.

        Own steps count at once, as the run will count them at its next slot, however late that comes. If the run
        counts fewer, progress stands still until it has caught up.
        """
        epochs = self._estimate_epochs()
        total = self.length.epochs
        self.epochs = max(self.epochs, min(epochs, nextafter(total, 0)) if total else epochs)
        own = (steps - self._received_at_step) * self._received.per_step
        done = epochs / total if total else self._received.done + own
        self.progress = min(1.0, max(self.progress, round(done, DECIMALS)))
        if self.progress == 1 and not self.connected and self._at_end_since_ns is None:
            self._at_end_since_ns = now_ns

    def _estimate_epochs(self) -> float:
        """Return the syncer's epoch count, plus this learner's passes that the syncer has yet to add."""
        received = self._received
        own = max(0.0, self.passes - received.passes) if received.slowest or not self.private else 0.0
        return round(received.epochs + own, EPOCH_DECIMALS)

    def is_overdue(self, now_ns: int) -> bool:
        """Return whether the syncer has been away for longer than a restart or a takeover takes."""
        return self._lost_for(now_ns, RETURN_TIMEOUTS * self._config.liveness_timeout_ns)

    def _lost_for(self, now_ns: int, span_ns: int) -> bool:
        return self._lost_at_ns is not None and now_ns >= self._lost_at_ns + span_ns

    def gave_up(self, now_ns: int) -> str:
        """Return why the learner stops waiting for the syncer; empty if it trains on.

        At the end of the run it waits at least one more liveness timeout, and until the syncer is overdue.
        """
        ended_ns = self._at_end_since_ns
        at_end = "" if ended_ns is None else f", and {MAY_HAVE_FINISHED}"
        if self._lost_for(now_ns, self._wait_ns):
            return f"the syncer has been away for {self._wait_ns / 1e9:.0f} s (offline_timeout_s){at_end}"
        if ended_ns is not None and now_ns >= ended_ns + self._config.liveness_timeout_ns and self.is_overdue(now_ns):
            return f"the syncer is offline{at_end}"
        return ""
