"""Latency, bandwidth and broken connections."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from simulator.clock import Clock

CHUNKS = 4
"""Number of chunks of a transfer on a limited link; it can be cut, stalled or stopped between two of them."""


class Line:
    """One direction of a control connection, with latency and in order.

    Nothing is lost: as with TCP, messages sent during a partition arrive afterwards.
    """

    def __init__(self, clock: Clock, latency_ns: int) -> None:
        self._clock = clock
        self._latency_ns = latency_ns
        self._holds = 0
        self._waiting: deque[Callable[[], None]] = deque()

    def send(self, deliver: Callable[[], None]) -> None:
        """Call `deliver` after the latency, or once the direction is open again."""
        self._clock.call_after(self._latency_ns, lambda: self._arrive(deliver))

    def _arrive(self, deliver: Callable[[], None]) -> None:
        if self._holds:
            self._waiting.append(deliver)
        else:
            deliver()

    @property
    def held(self) -> bool:
        return self._holds > 0

    def hold(self) -> None:
        """Block this direction until `release`. Calls are counted."""
        self._holds += 1

    def release(self) -> None:
        self._holds -= 1
        while self._waiting and not self._holds:
            self._waiting.popleft()()


class Rate:
    """A shared rate: each chunk moves at the rate divided by the number of active transfers.

    `jitter` returns a factor on the duration of each chunk.
    """

    def __init__(self, bytes_per_s: float, jitter: Callable[[], float] = lambda: 1.0) -> None:
        self.bytes_per_s = bytes_per_s
        self._jitter = jitter
        self.factor = 1.0
        """Slowdown of the link: 2 doubles the duration of each chunk."""
        self.active = 0

    def chunk_ns(self, size_bytes: int) -> float:
        """Return the current duration of a chunk; 0 on an unlimited link."""
        if not self.bytes_per_s:
            return 0.0
        return size_bytes * self.factor * self._jitter() * max(self.active, 1) / self.bytes_per_s * 1e9


class Transfer:
    """A transfer over one or two links: the learner's own and its site's."""

    def __init__(self, total_bytes: int, rates: list[Rate], ended: Callable[[Transfer], None]) -> None:
        self.total_bytes = total_bytes
        self.moved_bytes = 0
        self.busy_ns = 0.0
        """Total duration of the chunks that have begun."""
        self.begun_bytes = 0
        """Total size of the chunks that have begun."""
        self.stopped = False
        """Whether the syncer stopped it because the data is no longer needed."""
        self.broken = False
        self._rates = rates
        self._on_ended = ended

    @property
    def bytes_per_s(self) -> float:
        return self.begun_bytes / max(1.0, self.busy_ns) * 1e9

    @property
    def whole(self) -> bool:
        return self.moved_bytes >= self.total_bytes


class Bulk:
    """Bulk connections of one learner. Transfers pause during `hold` and break on `cut`."""

    def __init__(self, clock: Clock, moved: Callable[[], None]) -> None:
        self._clock = clock
        self._on_progress = moved
        self.cuts = 0
        self.chunks_end_ns = 0
        """Time by which all chunks that have begun arrive. A chunk keeps the rate with which it began."""
        self._holds = 0
        self._paused: list[Transfer] = []
        self._running: list[Transfer] = []

    def start(self, transfer: Transfer) -> None:
        """Start moving chunks."""
        if self.cuts:
            transfer.broken = True
            self._clock.call_after(0, lambda: transfer._on_ended(transfer))
            return
        self._running.append(transfer)
        for rate in transfer._rates:
            rate.active += 1
        self._move_next_chunk(transfer)

    def _move_next_chunk(self, transfer: Transfer) -> None:
        """Schedule the arrival of a transfer's next chunk, or end the transfer if all its bytes have arrived."""
        # The transfer may have been stopped or cut while its previous chunk was moving.
        if transfer not in self._running:
            return
        if self._holds:
            self._paused.append(transfer)
            return
        if transfer.moved_bytes:
            self._on_progress()
        if transfer.whole:
            self._end(transfer)
            return
        chunk_bytes = (transfer.total_bytes + CHUNKS - 1) // CHUNKS
        # The slowest link on the path sets the duration.
        duration_ns = max((rate.chunk_ns(chunk_bytes) for rate in transfer._rates), default=0.0)
        transfer.busy_ns += duration_ns
        self.chunks_end_ns = max(self.chunks_end_ns, self._clock.now_ns + int(duration_ns))
        if duration_ns == 0:  # Unlimited links move everything at once.
            chunk_bytes = transfer.total_bytes
        transfer.begun_bytes += chunk_bytes

        def moved() -> None:
            transfer.moved_bytes = min(transfer.total_bytes, transfer.moved_bytes + chunk_bytes)
            self._move_next_chunk(transfer)

        self._clock.call_after(duration_ns, moved)

    def stop(self, transfer: Transfer) -> None:
        """End a transfer immediately because its data is no longer needed, even if all bytes are sent."""
        transfer.stopped = True
        if transfer in self._running:
            self._end(transfer)
        else:
            transfer._on_ended(transfer)

    def _end(self, transfer: Transfer) -> None:
        self._running.remove(transfer)
        for rate in transfer._rates:
            rate.active -= 1
        transfer._on_ended(transfer)

    def cut(self) -> None:
        """Break all transfers; new ones fail until `mend`."""
        self.cuts += 1
        for transfer in list(self._running):
            transfer.broken = True
            self._end(transfer)
        self._paused.clear()

    def mend(self) -> None:
        self.cuts -= 1

    def hold(self) -> None:
        """Pause all transfers until `release`."""
        self._holds += 1

    def release(self) -> None:
        self._holds -= 1
        if not self._holds:
            held = self._paused
            self._paused = []
            for transfer in held:
                self._move_next_chunk(transfer)

    def drop(self) -> None:
        """Drop all transfers without notification, because the process died."""
        for transfer in self._running:
            for rate in transfer._rates:
                rate.active -= 1
        self._running.clear()
        self._paused.clear()
