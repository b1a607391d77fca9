"""Decides how many bytes may be in flight, and on how many connections. Pure: no I/O, no clock.

One TCP connection cannot fill a long path: its buffers are too small, and each lost packet slows it down for seconds.
On a slow link the same buffers are far too large, and control messages wait behind them. So every piece of a transfer
is answered, and the answers set the size of each connection's window and the number of connections.
"""

from collections import deque
from math import exp
from typing import NamedTuple

from atoll.protocol.bulk_messages import CONNECTIONS_MAX
from atoll.protocol.channel import CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, KIB
from atoll.protocol.config import SECOND_NS

WINDOW_FIRST_BYTES = 128 * KIB
WINDOW_MIN_BYTES = 2 * CHUNK_BYTES_MIN
WINDOW_MAX_BYTES = 2 * CHUNK_BYTES_MAX
SPREAD_MIN_BYTES = 128 * KIB
"""Smallest piece that is worth a connection of its own."""
QUEUE_NS = 100_000_000
QUEUE_ROUND_TRIPS = 0.5
"""A piece may be queued for QUEUE_NS plus this many round trips. The value must be below 1: the upload queue lengthens
the downloads' round trip and vice versa, so the two queues would otherwise inflate each other without limit."""
ROUND_TRIPS_KEPT = 8
BYTES_PER_NS_MAX = 4
"""Highest rate that a measurement may show. A piece can seem to take no time at all, because round trips vary."""

# On an overloaded CPU, a transfer may be slow because a process waited for a core. That must not pass for a slow link.
TRANSFERS_KEPT = 32
TRANSFERS_KEPT_NS = 10 * SECOND_NS
"""Age up to which a transfer counts as recent."""
CORE_WAIT_NS = SECOND_NS // 2
"""Longest plausible wait for a core. We have seen 0.3 s."""
TINY_BYTES = 16 * KIB
TRANSFERS_MIN = 4
"""A transfer shorter than CORE_WAIT_NS lowers the rate only once this many transfers have reached TINY_BYTES."""
ASSUMED_BYTES_PER_S = 125e6
"""The rate before the first reliable measurement: 1 Gbit/s. Without this guess, uploads would stay quantized, and so
remain too small to measure."""

NEARBY_NS = 3_000_000
"""Round trip below which one connection is enough."""
SETTLING_ROUND_TRIPS = 8
"""Time in which new connections open and finish TCP's slow start."""
MEASURING_ROUND_TRIPS = 6
CONNECTION_BYTES = 256 * KIB
"""Bytes per round trip that one connection sustains. A new connection carries far more, until it loses packets."""
THIN_BYTES = 8 * KIB
"""Bytes per round trip that even a lossy connection carries. If each carries less, the link itself is full."""
FORGETTING = 0.98
"""Factor applied to the highest measured number of bytes per round trip after each measurement."""
GROWTH = 4
"""Factor by which a trial raises the number of connections."""
GAIN_MIN = 1.25
"""A trial of more connections succeeds if the rate rises by this factor."""
RETAINED_RATE_MIN = 0.92
"""A trial of fewer connections succeeds if this share of the rate remains."""
BUSY_SHARE = 0.2
"""A link that is busy for at least this share of the time tries more connections."""
IDLE_SHARE = 0.05
"""A link that is busy for less than this share of the time gives up connections, whatever the rate."""
REST_MAX = 64
"""Largest number of measurements between two trials."""


def _power_of_two_at_most(value: int) -> int:
    return 1 << (value.bit_length() - 1)


def _power_of_two_at_least(value: int) -> int:
    return 1 << (value - 1).bit_length()


class Flight(NamedTuple):
    """A piece that was sent and is not answered yet."""

    size_bytes: int
    sent_ns: int
    answered_bytes: int
    """Total bytes that the connection had delivered when this piece was sent."""


class Window:
    """Limits the unanswered bytes of one connection to what it delivers within a target latency."""

    def __init__(self, size_bytes: float = WINDOW_FIRST_BYTES) -> None:
        self.size_bytes = size_bytes
        self.in_flight_bytes = 0
        self._answered_bytes = 0

    @property
    def has_room(self) -> bool:
        return self.in_flight_bytes < self.size_bytes

    @property
    def load(self) -> float:
        return self.in_flight_bytes / self.size_bytes

    def piece_bytes(self, share_bytes: int) -> int:
        """Return the size of the next piece, a power of two. `share_bytes` is the connection's part of the transfer."""
        share_limit = _power_of_two_at_least(max(share_bytes, SPREAD_MIN_BYTES))
        half_window = int(self.size_bytes) // 2
        return _power_of_two_at_most(min(half_window, share_limit, CHUNK_BYTES_MAX))

    def on_send(self, size_bytes: int, now_ns: int) -> Flight:
        self.in_flight_bytes += size_bytes
        return Flight(size_bytes, now_ns, self._answered_bytes)

    def on_answer(self, flight: Flight, target_ns: float, now_ns: int, *, may_shrink: bool = True) -> None:
        """Move the window toward the number of bytes that the connection delivers within `target_ns`.

        A quick answer grows it by at most twice the piece, which triples it per round trip. A slow answer shrinks it.
        """
        self.in_flight_bytes -= flight.size_bytes
        self._answered_bytes += flight.size_bytes
        delivered_bytes = self._answered_bytes - flight.answered_bytes
        latency_ns = max(1, now_ns - flight.sent_ns)
        ideal_bytes = delivered_bytes * target_ns / latency_ns
        change_bytes = ideal_bytes - self.size_bytes
        if latency_ns <= target_ns:
            self.size_bytes += min(max(0, change_bytes), 2 * flight.size_bytes)
        elif may_shrink:
            # Over the answers of one round trip, the window moves halfway to `ideal_bytes`.
            self.size_bytes += min(0, change_bytes) * flight.size_bytes / delivered_bytes / 2
        self.size_bytes = min(max(self.size_bytes, WINDOW_MIN_BYTES), WINDOW_MAX_BYTES)


class _Baseline(NamedTuple):
    """The number of connections before a trial, and their bytes per round trip."""

    connections: int
    rate: float


class ConnectionCount:
    """Chooses the number of connections from the measured rate.

    It uses at least one connection per CONNECTION_BYTES that the path has carried in a round trip. A lossy path needs
    more. So now and then, a *trial* uses more or fewer connections, and the change stays if it pays off. Trials alone
    would not be enough, because the rate of one connection varies fivefold from one second to the next.
    """

    def __init__(self) -> None:
        self.wanted = 1
        self._limit = CONNECTIONS_MAX
        self._baseline: _Baseline | None = None
        """Set while a trial is in progress."""
        self._tries_more = True
        """Whether the next trial adds connections instead of removing some."""
        self._path_bytes = 0.0
        """Highest recent number of bytes per round trip."""
        self._next_rest = 0
        """Measurements to skip after the next failed trial. It doubles with each failure."""
        self._rest_left = 0

    @property
    def settled(self) -> int:
        """The number of connections, ignoring a trial in progress."""
        return self.wanted if self._baseline is None else self._baseline.connections

    def limit(self, most: int) -> None:
        """Use at most this many connections from now on."""
        self._limit = max(1, most)
        self.wanted = min(self.wanted, self._limit)

    def on_measurement(self, rate: float, busy_share: float) -> None:
        """Update `self.wanted` after a measurement.

        Args:
            rate: Bytes per round trip that all connections carried together.
            busy_share: Share of the time for which the link was busy.
        """
        baseline = self._baseline
        self._baseline = None
        self._path_bytes *= FORGETTING
        if busy_share >= BUSY_SHARE:
            self._path_bytes = max(self._path_bytes, rate)
        least = min(max(1, int(self._path_bytes / CONNECTION_BYTES)), self._limit)
        if least > self.wanted:
            self.wanted = least
        elif baseline is not None and not self._has_trial_succeeded(baseline, rate, busy_share):
            self._undo_trial(baseline, least)
        elif self._rest_left:
            self._rest_left -= 1
        else:
            self._start_trial(rate, busy_share, least)

    def _has_trial_succeeded(self, baseline: _Baseline, rate: float, busy_share: float) -> bool:
        if self.wanted > baseline.connections:
            return rate >= GAIN_MIN * baseline.rate
        return rate >= RETAINED_RATE_MIN * baseline.rate or busy_share < IDLE_SHARE

    def _undo_trial(self, baseline: _Baseline, least: int) -> None:
        self.wanted = min(max(baseline.connections, least), self._limit)
        self._tries_more = not self._tries_more
        self._rest_left = self._next_rest
        self._next_rest = min(2 * self._next_rest + 1, REST_MAX)

    def _start_trial(self, rate: float, busy_share: float, least: int) -> None:
        """Try more or fewer connections. Trials keep their direction until one fails or reaches a limit."""
        can_grow = self.wanted < self._limit and busy_share >= BUSY_SHARE and rate >= self.wanted * THIN_BYTES
        self._tries_more = can_grow and (self._tries_more or self.wanted == least)
        trial = min(GROWTH * self.wanted, self._limit) if self._tries_more else max(least, self.wanted // 2)
        if trial != self.wanted:
            self._baseline = _Baseline(self.wanted, rate)
            self.wanted = trial


class OneWayDelays:
    """Splits the delay of a piece between the two directions, with timestamps of a clock that is not synchronized.

    On a home line, the request for a download waits behind uploads. That wait must not lower the downlink's measured
    rate. Each one-way delay includes the offset between the clocks, which cancels when a ping's delay is subtracted.
    """

    def __init__(self) -> None:
        self._pings_ns: deque[tuple[int, int]] = deque(maxlen=ROUND_TRIPS_KEPT)

    def on_ping(self, sent_ns: int, clock_ns: int, now_ns: int) -> None:
        """Record a message without data. `clock_ns` is the peer's timestamp, or 0 if it sent none."""
        if clock_ns:
            self._pings_ns.append((clock_ns - sent_ns, now_ns - clock_ns))

    def queue_delays(self, sent_ns: int, clock_ns: int, now_ns: int) -> tuple[int, int]:
        """Return how much longer than the quickest recent ping a request, and its answer, were on their way."""
        if not self._pings_ns:
            return 0, 0
        up_ns, down_ns = min(self._pings_ns, key=sum)
        both_ns = max(0, now_ns - sent_ns - up_ns - down_ns)
        request_ns = min(max(0, clock_ns - sent_ns - up_ns), both_ns)
        return request_ns, both_ns - request_ns


class Flow:
    """Measures one direction of a link. Rates count only the time in use, so pauses between slots do not lower them."""

    def __init__(self) -> None:
        self.connections = ConnectionCount()
        self._round_trips_ns: deque[int] = deque(maxlen=ROUND_TRIPS_KEPT)
        self._free_ns = 0
        """Time at which the last answered piece had crossed the link."""
        self._answered_ns = 0
        self._recent_bytes = 0.0
        """Exponentially decaying sum of answered bytes."""
        self._recent_ns = 0.0
        """Exponentially decaying sum of the time for which they kept the link busy."""
        self._transfers: deque[tuple[int, float]] = deque(maxlen=TRANSFERS_KEPT)
        """End time and bytes per second of each recent transfer."""
        self._large_transfers = 0
        self._is_doubtful = False
        """Whether the newest transfer may have measured a wait for a core instead of the link."""
        self._trusted_bytes_per_s = ASSUMED_BYTES_PER_S
        """The rate after the newest transfer that was not doubtful."""
        self.is_starved = False
        """Whether this side or the other has to wait for a core."""
        self._measure_from(None)

    @property
    def round_trip_ns(self) -> int:
        """Shortest recent round trip; 0 while unknown."""
        return min(self._round_trips_ns, default=0)

    @property
    def target_ns(self) -> float:
        """Latency that windows aim for."""
        # With the shortest round trip instead of the newest, other programs' traffic would starve our windows.
        newest_ns = self._round_trips_ns[-1] if self._round_trips_ns else 0
        return QUEUE_NS + (1 + QUEUE_ROUND_TRIPS) * newest_ns

    @property
    def bytes_per_s(self) -> float:
        """Recent rate, or 0 while unknown.

        While cores are scarce, most transfers are delayed. The quickest one is then the best estimate of the link.
        If even that may have been delayed, the rate does not fall below the last reliable measurement.
        """
        mean = self._recent_bytes / self._recent_ns * SECOND_NS if self._recent_bytes else 0.0
        if not self.is_starved:
            return mean
        quickest = max([mean, *(rate for _, rate in self._transfers)])
        return max(quickest, self._trusted_bytes_per_s) if self._is_doubtful else quickest

    def takes_ns(self, size_bytes: int) -> int:
        """Return the time for which this many bytes occupy the link; 0 while unknown."""
        return int(size_bytes / self.bytes_per_s * SECOND_NS) if self.bytes_per_s else 0

    def new_window(self) -> Window:
        """Return the window of a new connection. It is smaller on a slow link, to meet the target latency."""
        fitting_bytes = WINDOW_FIRST_BYTES * self.target_ns / max(self.takes_ns(WINDOW_FIRST_BYTES), self.target_ns)
        return Window(max(fitting_bytes, WINDOW_MIN_BYTES))

    def on_ping(self, round_trip_ns: int) -> None:
        """Record the round trip of a message that had no piece ahead of it."""
        self._round_trips_ns.append(round_trip_ns)

    def on_transfer(self, size_bytes: int, begun_ns: int, now_ns: int) -> None:
        """Record a whole transfer, from its first request to its last answer."""
        self._transfers.append((now_ns, size_bytes / max(1, now_ns - begun_ns) * SECOND_NS))
        is_large = size_bytes >= TINY_BYTES
        if is_large:
            self._large_transfers += 1
        # A short transfer may have measured only a wait for a core. But of several, one has probably not waited.
        is_one_of_several = is_large and self._large_transfers >= TRANSFERS_MIN
        self._is_doubtful = now_ns - begun_ns < CORE_WAIT_NS and not is_one_of_several
        if not self._is_doubtful:
            self._trusted_bytes_per_s = self.bytes_per_s

    def discard_measurement(self) -> None:
        """Discard the current measurement, because a connection was lost or the syncer is overloaded."""
        self._measure_from(None)

    def on_answer(self, size_bytes: int, begun_ns: int, now_ns: int) -> None:
        """Record the answer to a piece of a transfer that began at `begun_ns`."""
        crossed_ns = now_ns - self.round_trip_ns
        started_ns = max(begun_ns, self._free_ns)
        busy_ns = max(crossed_ns - started_ns, size_bytes / BYTES_PER_NS_MAX)
        span_ns = max(SECOND_NS, MEASURING_ROUND_TRIPS * self.round_trip_ns)
        decay = exp(min(0, self._answered_ns - now_ns) / span_ns)
        self._recent_bytes = decay * self._recent_bytes + size_bytes
        self._recent_ns = decay * self._recent_ns + busy_ns
        self._free_ns = max(self._free_ns, crossed_ns)
        self._answered_ns = now_ns
        while self._transfers and self._transfers[0][0] < now_ns - TRANSFERS_KEPT_NS:
            self._transfers.popleft()
        if now_ns - begun_ns >= CORE_WAIT_NS:  # Such a transfer may be stopped as late, and never reach `on_transfer`.
            self._is_doubtful = False
            self._trusted_bytes_per_s = self.bytes_per_s
        self._add_to_measurement(size_bytes, busy_ns, span_ns, now_ns)

    def _add_to_measurement(self, size_bytes: int, busy_ns: float, span_ns: int, now_ns: int) -> None:
        """Count a piece for the choice of connections. A measurement ends once the link was busy for `span_ns`."""
        if self._since_ns is None:
            self._measure_from(now_ns + SETTLING_ROUND_TRIPS * self.round_trip_ns)
        elif now_ns > self._since_ns:
            self._size_bytes += size_bytes
            self._busy_ns += busy_ns
            if self._busy_ns >= span_ns:
                self._finish_measurement(self._since_ns, now_ns)

    def _finish_measurement(self, since_ns: int, now_ns: int) -> None:
        """Let the measurement decide the number of connections, and start the next measurement."""
        count = self.connections.wanted
        # A nearby peer is reported as idle, so that it keeps a single connection.
        busy_share = 0.0 if self.round_trip_ns < NEARBY_NS else self._busy_ns / (now_ns - since_ns)
        bytes_per_round_trip = self._size_bytes * self.round_trip_ns / self._busy_ns
        self.connections.on_measurement(bytes_per_round_trip, busy_share)
        self._measure_from(now_ns if self.connections.wanted == count else None)

    def _measure_from(self, since_ns: int | None) -> None:
        """Start a measurement at `since_ns`. With None, it starts SETTLING_ROUND_TRIPS after the next answer."""
        self._since_ns: int | None = since_ns
        self._size_bytes = 0
        self._busy_ns = 0.0
