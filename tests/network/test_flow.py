"""Windows and the number of connections, in virtual time."""

from __future__ import annotations

import heapq
import itertools
import random
from collections import defaultdict
from dataclasses import dataclass, field
from statistics import median

import pytest

from atoll.network.flow import (
    ASSUMED_BYTES_PER_S,
    CONNECTION_BYTES,
    ConnectionCount,
    Flight,
    Flow,
    OneWayDelays,
    Window,
)
from atoll.protocol.bulk_messages import CONNECTIONS_MAX

MS = 1_000_000
S = 1_000_000_000


@dataclass
class Path:
    """A bottleneck with an endless queue. TCP lets each connection send `tcp_window_bytes` per round trip."""

    mbit: float
    round_trip_ms: float
    tcp_window_bytes: float
    flow: Flow = field(default_factory=Flow)

    def __post_init__(self) -> None:
        self._windows: defaultdict[int, Window] = defaultdict(self.flow.new_window)
        self._free_ns: defaultdict[int, float] = defaultdict(float)
        self._answers: list[tuple[int, int, Flight]] = []
        self._now_ns = S
        self._link_free_ns = 0.0
        self.flow.on_ping(int(self.round_trip_ms * MS))

    def _send(self, number: int) -> None:
        window = self._windows[number]
        round_trip_ns = self.round_trip_ms * MS
        flight = window.on_send(window.piece_bytes(2**30), self._now_ns)
        tcp_ns = flight.size_bytes / self.tcp_window_bytes * round_trip_ns
        self._free_ns[number] = max(self._free_ns[number], self._now_ns) + tcp_ns
        self._link_free_ns = max(self._link_free_ns, self._now_ns) + flight.size_bytes * 8e3 / self.mbit
        arrival_ns = max(self._free_ns[number], self._link_free_ns)
        heapq.heappush(self._answers, (int(arrival_ns + round_trip_ns), number, flight))

    def saturate(self, seconds: int) -> tuple[float, float, float]:
        """Return the used share of the link, and the median number of connections and queue in ms."""
        until_ns = self._now_ns + seconds * S
        moved_bytes = 0
        counts = []
        queues_ms = []
        while self._now_ns < until_ns:
            for number in range(self.flow.connections.wanted):
                while self._windows[number].has_room:
                    self._send(number)
            self._now_ns, number, flight = heapq.heappop(self._answers)
            self._windows[number].on_answer(flight, self.flow.target_ns, self._now_ns)
            self.flow.on_answer(flight.size_bytes, S, self._now_ns)
            moved_bytes += flight.size_bytes
            counts.append(self.flow.connections.wanted)
            queues_ms.append((self._link_free_ns - self._now_ns) / MS)
        return moved_bytes * 8e-6 / seconds / self.mbit, median(counts), median(queues_ms)


@pytest.mark.parametrize(
    ("link", "least", "most"),
    [
        pytest.param((1000, 0.5, 3e6), 1, 1, id="lan"),
        pytest.param((20, 40, 3e6), 1, 1, id="home"),
        pytest.param((0.7, 40, 3e6), 1, 1, id="thin"),
        pytest.param((1000, 70, 1.4e6), 7, 32, id="region"),
        pytest.param((500, 160, 6e5), 16, 32, id="ocean"),
        pytest.param((30, 100, 6e4), 6, 16, id="lossy"),
    ],
)
def test_link__is_filled__with_a_short_queue_and_no_needless_connections(link, least: int, most: int) -> None:
    path = Path(*link)
    path.saturate(30)
    share, connections, queue_ms = path.saturate(30)
    assert share > 0.85
    assert least <= connections <= most
    assert queue_ms < 400


def test_link__that_drops_to_a_hundredth_and_recovers__is_followed_both_ways() -> None:
    path = Path(500, 100, 1e6)
    path.saturate(20)
    path.mbit = 5
    path.saturate(400)
    _, connections, queue_ms = path.saturate(30)
    assert (connections, queue_ms < 400) == (1, True)
    assert path.flow.takes_ns(625_000) == pytest.approx(S, rel=0.1)
    path.mbit = 500
    path.saturate(15)
    assert path.saturate(10)[0] > 0.85


def test_rate__leaves_out_pauses_and_the_round_trip__even_one_that_grew_behind_a_queue() -> None:
    flow = Flow()
    assert flow.takes_ns(1000) == 0
    for round_trip_ms in (160, 900):
        flow.on_ping(round_trip_ms * MS)
    for begun_ns in range(S, 300 * S, S):
        flow.on_answer(1000, begun_ns, begun_ns + 180 * MS)
        assert flow.connections.wanted == 1, "a link that is mostly idle needs no more"
    assert flow.takes_ns(1000) == pytest.approx(20 * MS)


def test_answers_that_come_together_after_a_standstill__do_not_make_a_link_fast() -> None:
    flow = Flow()
    for number in range(3):
        flow.on_answer(1000, S, 4 * S + number)
    assert flow.takes_ns(1000) == pytest.approx(S, rel=0.01)


def test_count__under_any_noise__stays_within_the_limit__and_does_not_collapse() -> None:
    chance = random.Random(0)
    count = ConnectionCount()
    for limit, _ in itertools.product((CONNECTIONS_MAX, 5, 0, 12), range(200)):
        count.limit(limit)
        assert count.wanted <= max(1, limit)
        count.on_measurement(chance.uniform(8, 40) * CONNECTION_BYTES, 1.0)
        assert min(8, limit) <= count.wanted <= max(1, limit)


def test_window__does_not_shrink_because_of_an_overloaded_syncer() -> None:
    for may_shrink in (True, False):
        window = Window()
        window.on_answer(window.on_send(1000, 0), 100 * MS, S, may_shrink=may_shrink)
        assert (window.size_bytes < Window().size_bytes) is may_shrink


@pytest.mark.parametrize("offset_ns", [5, 10**15])
def test_wait_in_one_direction__is_not_blamed_on_the_other__whatever_the_peers_clock(offset_ns: int) -> None:
    delays = OneWayDelays()
    delays.on_ping(0, offset_ns + 20 * MS, 40 * MS)
    delays.on_ping(S, offset_ns + S + 90 * MS, S + 110 * MS)
    assert delays.queue_delays(2 * S, offset_ns + 2 * S + 120 * MS, 2 * S + 145 * MS) == (100 * MS, 5 * MS)
    assert delays.queue_delays(2 * S, 2**62, 2 * S + 145 * MS) == (105 * MS, 0)


@pytest.mark.parametrize(("is_starved", "quickest_ms", "expected_ms"), [(True, 2, 2), (False, 2, 90), (True, 100, 100)])
def test_waits_for_a_core__are_not_a_slow_link(is_starved: bool, quickest_ms: int, expected_ms: int) -> None:
    flow = Flow()
    flow.is_starved = is_starved
    for number in range(100):
        span_ns = number * S // 8, number * S // 8 + (100 if number % 10 else quickest_ms) * MS
        flow.on_answer(50_000, *span_ns)
        flow.on_transfer(50_000, *span_ns)
    assert flow.takes_ns(50_000) == pytest.approx(expected_ms * MS, rel=0.1)
    for begun_ns in (20 * S, 30 * S):  # the link becomes slow
        flow.on_answer(50_000, begun_ns, begun_ns + 9 * S)
        flow.on_transfer(50_000, begun_ns, begun_ns + 9 * S)
    assert flow.takes_ns(50_000) > 8 * S


@pytest.mark.parametrize(
    ("first", "bytes_per_s"),
    [
        ([(0, 50)], ASSUMED_BYTES_PER_S),
        ([(5000, 330)], ASSUMED_BYTES_PER_S),
        ([(50_000, 70)] * 3, ASSUMED_BYTES_PER_S),
        ([(50_000, 70), (50_000, 10), (50_000, 70), (50_000, 70)], 5e6),
        ([(5000, 1000)], 1e5),
    ],
)
def test_tiny_or_few_transfers_on_busy_cores__never_lower_the_rate(first: list, bytes_per_s: float) -> None:
    flow = Flow()
    flow.is_starved = True
    for number, (size_bytes, span_ms) in enumerate([*first, *[(5000, 50)] * 40]):
        flow.on_answer(size_bytes, number * S, number * S + span_ms * MS)
        flow.on_transfer(size_bytes, number * S, number * S + span_ms * MS)
    assert flow.bytes_per_s == pytest.approx(bytes_per_s)


@pytest.mark.parametrize("first_ns", [50_000_000, 1_000_000], ids=["always slow", "quick at first"])
def test_a_long_transfer_that_never_ends__still_corrects_the_assumed_rate(first_ns: int) -> None:
    """An upload that is too large for its link is stopped as late, again and again."""
    flow = Flow()
    flow.is_starved = True
    piece_bytes = 100_000
    flow.on_answer(piece_bytes, begun_ns=0, now_ns=first_ns)
    flow.on_transfer(piece_bytes, begun_ns=0, now_ns=first_ns)
    assert flow.bytes_per_s > 100e6, "one short transfer may have waited for a core"
    for piece in range(1, 401):
        flow.on_answer(piece_bytes, begun_ns=10**9, now_ns=10**9 + piece * 50_000_000)
    assert flow.bytes_per_s == pytest.approx(2e6)
