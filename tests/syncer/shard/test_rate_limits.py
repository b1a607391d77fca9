"""Rate limits of a shard hold, whoever shares them."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from atoll.protocol.messages import SessionId
from atoll.syncer.shard.rate_limits import AHEAD_NS, RateLimit, RateLimits

A, B, C = (SessionId(name, 1) for name in "abc")


@given(st.floats(1e3, 1e10), st.lists(st.tuples(st.integers(1, 2**21), st.integers(0, 10**9)), min_size=1))
def test_cap__holds_over_any_stretch__whatever_the_pauses_between(bytes_s: float, moves: list[tuple[int, int]]) -> None:
    cap = RateLimit(bytes_s)
    now_ns = 10**12
    moved = 0
    begun_ns = now_ns
    for size_bytes, later_ns in moves:
        now_ns += later_ns
        moved += size_bytes
        now_ns += cap.pause_ns(size_bytes, now_ns)
        assert moved <= bytes_s * (now_ns - begun_ns + AHEAD_NS + 1) / 1e9 + 1


def test_caps__of_a_site_are_shared__and_the_strictest_counts() -> None:
    caps = RateLimits()
    second_ns = 10**9
    caps.add(A, "berlin", 1e6)
    caps.add(B, "berlin", 1e6)
    caps.add(C, "", 0.0)
    for session in (A, B):
        last_s = caps.pause_s(session, 500_000, second_ns)
    assert 0.89 < last_s < 0.91  # the pause is a second, less the allowed burst
    assert caps.pause_s(C, 10**9, second_ns) == 0
    caps.whole = RateLimit(1e3)
    assert caps.pause_s(C, 10**3, second_ns) > 0.8
    caps.drop(A)
    assert caps.pause_s(B, 500_000, second_ns) > 1.3
