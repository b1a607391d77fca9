"""Decides how many bytes may be in flight, and on how many connections. Pure: no I/O, no clock.

One TCP connection cannot fill a long path: its buffers are too small, and each lost packet slows it down for seconds.
On a slow link the same buffers are far too large, and control messages wait behind them. So every piece of a transfer
is answered, and the answers set the size of each connection's window and the number of connections.
"""

from __future__ import annotations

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
"""A piece may wait for QUEUE_NS plus this many round trips. Each direction's round trip includes the queue of the
other one, so with 1 or more both queues would grow without limit."""
ROUND_TRIPS_KEPT = 8
BYTES_PER_NS_MAX = 4
"""Highest rate that a measurement may show. A piece can seem to take no time at all, because round trips vary."""

TRANSFERS_KEPT = 32
TRANSFERS_KEPT_NS = 10 * SECOND_NS
"""Recent transfers, of which the quickest gives the rate while either side is short of cores."""
CORE_WAIT_NS = SECOND_NS // 2
"""A shorter transfer may then consist of waiting for a core. We saw 0.3 s while other programs started."""
TINY_BYTES = 16 * KIB
TRANSFERS_MIN = 4
"""Such a transfer cannot lower the rate if it is tiny, or if there are too few larger ones to compare."""
ASSUMED_BYTES_PER_S = 125e6
"""The rate until a transfer can lower it. With an unknown rate, uploads would stay quantized, and so remain tiny."""

NEARBY_NS = 3_000_000
"""Round trip below which one connection is enough."""
SETTLING_ROUND_TRIPS = 8
"""Time in which new connections open and finish TCP's slow start."""
MEASURING_ROUND_TRIPS = 6
CONNECTION_BYTES = 256 * KIB
"""Bytes per round trip that one connection can be trusted with. A new one carries far more, until it loses packets."""
THIN_BYTES = 8 * KIB
"""Bytes per round trip that even a lossy connection carries. With fewer, the link is the limit."""
FORGETTING = 0.98
"""Factor applied to the highest measured number of bytes per round trip after each measurement."""
GROWTH = 4
GAIN_MIN = 1.25
LOSS_MAX = 0.92
"""More connections stay if the rate rises by the first factor; fewer stay if it keeps the second."""
BUSY_SHARE = 0.2
IDLE_SHARE = 0.05
"""Shares of the time in use above which a link tries more connections, and below which it gives some up."""
REST_MAX = 64
"""Largest number of measurements between two trials."""


class Flight(NamedTuple):
    """A piece that was sent and is not answered yet."""

    size_bytes: int
    sent_ns: int
    answered_bytes: int
    """Bytes that its connection had delivered when it was sent."""


class Window:
    """Limits the unanswered bytes of one connection to what it delivers within a target latency."""

    def __init__(self, size_bytes: float = WINDOW_FIRST_BYTES) -> None:
        self.size_bytes = size_bytes
        self.in_flight_bytes = 0
        self._answered_bytes = 0

    @property
    def has_room(self) -> bool:
        return self.in_flight_bytes < self.size_bytes

    def piece_bytes(self, share_bytes: int) -> int:
        """Return the size of the next piece, a power of two. share_bytes: this connection's share of the transfer."""
        wanted = min(int(self.size_bytes) // 2, 2 * max(share_bytes, SPREAD_MIN_BYTES) - 1, CHUNK_BYTES_MAX)
        return 1 << wanted.bit_length() - 1

    def sent(self, size_bytes: int, now_ns: int) -> Flight:
        self.in_flight_bytes += size_bytes
        return Flight(size_bytes, now_ns, self._answered_bytes)

    def answered(self, flight: Flight, target_ns: float, now_ns: int, *, may_shrink: bool = True) -> None:
        """Grow after a quick answer, at most threefold per round trip, and shrink after a slow one."""
        self.in_flight_bytes -= flight.size_bytes
        self._answered_bytes += flight.size_bytes
        delivered_bytes = self._answered_bytes - flight.answered_bytes
        latency_ns = max(1, now_ns - flight.sent_ns)
        change_bytes = delivered_bytes * target_ns / latency_ns - self.size_bytes
        if latency_ns <= target_ns:
            self.size_bytes += min(max(0, change_bytes), 2 * flight.size_bytes)
        elif may_shrink:
            self.size_bytes += min(0, change_bytes) * flight.size_bytes / delivered_bytes / 2
        self.size_bytes = min(max(self.size_bytes, WINDOW_MIN_BYTES), WINDOW_MAX_BYTES)


class ConnectionCount:
    """Chooses the number of connections from the measured rate.

    The least number follows from the bytes that the path has carried per round trip, so it grows for as long as more
    connections raise the rate. A lossy path needs still more: those are tried now and then, and stay if they pay off.
    Trials alone are not enough, because the rate of one connection varies fivefold from one second to the next.
    """

    def __init__(self) -> None:
        self.wanted = 1
        self._limit = CONNECTIONS_MAX
        self._before: tuple[int, float] | None = None
        """Number and rate before the current trial."""
        self._upward = True
        self._path_bytes = 0.0
        self._rest = self._rest_left = 0

    @property
    def settled(self) -> int:
        """The number without a trial in progress."""
        return self.wanted if self._before is None else self._before[0]

    def limit(self, most: int) -> None:
        """Use at most this many connections from now on."""
        self._limit = max(1, most)
        self.wanted = min(self.wanted, self._limit)

    def measured(self, rate: float, busy_share: float) -> None:
        """Record the bytes per round trip with `wanted` connections, and the share of the time in use."""
        before = self._before
        self._before = None
        self._path_bytes = max(FORGETTING * self._path_bytes, rate if busy_share >= BUSY_SHARE else 0.0)
        least = min(max(1, int(self._path_bytes / CONNECTION_BYTES)), self._limit)
        if least > self.wanted:
            self.wanted = least
            return
        if before is not None:
            count, rate_before = before
            fewer_do = rate >= LOSS_MAX * rate_before or busy_share < IDLE_SHARE
            if not (rate >= GAIN_MIN * rate_before if self.wanted > count else fewer_do):
                self.wanted = min(max(count, least), self._limit)
                self._upward = not self._upward
                self._rest_left = self._rest
                self._rest = min(2 * self._rest + 1, REST_MAX)
                return
        if self._rest_left:
            self._rest_left -= 1
            return
        self._try_another(rate, busy_share, least)

    def _try_another(self, rate: float, busy_share: float, least: int) -> None:
        can_grow = self.wanted < self._limit and busy_share >= BUSY_SHARE and rate >= self.wanted * THIN_BYTES
        self._upward = can_grow and (self._upward or self.wanted == least)
        trial = min(GROWTH * self.wanted, self._limit) if self._upward else max(least, self.wanted // 2)
        if trial != self.wanted:
            self._before = (self.wanted, rate)
            self.wanted = trial


class OneWayDelays:
    """Splits the delay of a piece between the two directions, with timestamps of a clock that is not synchronized.

    On a home line, the request for a download waits behind uploads. That says nothing about the downlink's rate.
    """

    def __init__(self) -> None:
        self._pings_ns: deque[tuple[int, int]] = deque(maxlen=ROUND_TRIPS_KEPT)

    def pinged(self, sent_ns: int, clock_ns: int, now_ns: int) -> None:
        """Record a message without data. clock_ns: the peer's timestamp; 0: it has none."""
        if clock_ns:
            self._pings_ns.append((clock_ns - sent_ns, now_ns - clock_ns))

    def of(self, sent_ns: int, clock_ns: int, now_ns: int) -> tuple[int, int]:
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
        """Time by which everything that was answered had crossed the link."""
        self._answered_ns = 0
        self._recent_bytes = self._recent_ns = 0.0
        self._transfers: deque[tuple[int, float]] = deque(maxlen=TRANSFERS_KEPT)
        """End and bytes per second of each."""
        self._large_transfers = 0
        self._is_doubtful = False
        self._trusted_bytes_per_s = ASSUMED_BYTES_PER_S
        """The rate after the newest transfer that was not doubtful."""
        self.is_starved = False
        """Whether this side or the other has to wait for a core."""
        self._measure_from(0)

    @property
    def round_trip_ns(self) -> int:
        """Shortest recent round trip; 0 while unknown."""
        return min(self._round_trips_ns, default=0)

    @property
    def target_ns(self) -> float:
        """Latency that windows aim for. It follows the newest round trip, so that others' queues do not starve us."""
        return QUEUE_NS + (1 + QUEUE_ROUND_TRIPS) * (self._round_trips_ns[-1] if self._round_trips_ns else 0)

    @property
    def bytes_per_s(self) -> float:
        """Recent rate; 0 while unknown.

        Waiting for a core delays most transfers, but no transfer is quicker than its link.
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
        """Return the window of a new connection. On a slow link, the usual first one would take seconds."""
        fitting_bytes = WINDOW_FIRST_BYTES * self.target_ns / max(self.takes_ns(WINDOW_FIRST_BYTES), self.target_ns)
        return Window(max(fitting_bytes, WINDOW_MIN_BYTES))

    def pinged(self, round_trip_ns: int) -> None:
        """Record the round trip of a message that had no piece ahead of it."""
        self._round_trips_ns.append(round_trip_ns)

    def transferred(self, size_bytes: int, begun_ns: int, now_ns: int) -> None:
        """Record a whole transfer, from its first request to its last answer."""
        self._transfers.append((now_ns, size_bytes / max(1, now_ns - begun_ns) * SECOND_NS))
        while self._transfers[0][0] < now_ns - TRANSFERS_KEPT_NS:
            self._transfers.popleft()
        self._large_transfers += size_bytes >= TINY_BYTES
        is_comparable = size_bytes >= TINY_BYTES and self._large_transfers >= TRANSFERS_MIN
        self._is_doubtful = now_ns - begun_ns < CORE_WAIT_NS and not is_comparable
        if not self._is_doubtful:
            self._trusted_bytes_per_s = self.bytes_per_s

    def interrupted(self) -> None:
        """Discard the current measurement, because a connection was lost or the syncer is overloaded."""
        self._measure_from(0)

    def answered(self, size_bytes: int, begun_ns: int, now_ns: int) -> None:
        """Record the answer to a piece. begun_ns: when its transfer began."""
        left_ns = now_ns - self.round_trip_ns
        busy_ns = max(left_ns - max(begun_ns, self._free_ns), size_bytes / BYTES_PER_NS_MAX)
        span_ns = max(SECOND_NS, MEASURING_ROUND_TRIPS * self.round_trip_ns)
        kept = exp(min(0, self._answered_ns - now_ns) / span_ns)
        self._recent_bytes = kept * self._recent_bytes + size_bytes
        self._recent_ns = kept * self._recent_ns + busy_ns
        self._free_ns = max(self._free_ns, left_ns)
        self._answered_ns = now_ns
        if not self._since_ns:
            self._measure_from(now_ns + SETTLING_ROUND_TRIPS * self.round_trip_ns)
        elif now_ns > self._since_ns:
            self._size_bytes += size_bytes
            self._busy_ns += busy_ns
            if self._busy_ns >= span_ns:
                self._conclude(now_ns)

    def _conclude(self, now_ns: int) -> None:
        count = self.connections.wanted
        busy_share = 0.0 if self.round_trip_ns < NEARBY_NS else self._busy_ns / (now_ns - self._since_ns)
        self.connections.measured(self._size_bytes * self.round_trip_ns / self._busy_ns, busy_share)
        self._measure_from(now_ns if self.connections.wanted == count else 0)

    def _measure_from(self, since_ns: int) -> None:
        """Start a measurement; 0: once the connections have settled after the next answer."""
        self._since_ns = since_ns
        self._size_bytes = 0
        self._busy_ns = 0.0
