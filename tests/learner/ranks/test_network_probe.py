"""The measurement of the network between a site's machines, on a link that takes virtual time."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from atoll.learner.ranks import network_probe


class SlowLink:
    """Moves its own clock by the time that its bytes take. One of its transfers stalls for a second."""

    def __init__(self, bytes_per_s: float, stalled_transfer: int) -> None:
        self.now_s = 0.0
        self._bytes_per_s = bytes_per_s
        self._transfers_to_stall = stalled_transfer

    def send(self, message: object) -> None:
        pass

    def send_bytes(self, data: memoryview) -> None:
        self.now_s += len(data) / self._bytes_per_s

    def receive(self) -> None:
        self.now_s += 200e-6 if self._transfers_to_stall else 1.0
        self._transfers_to_stall -= 1


@pytest.mark.parametrize("bytes_per_s", [1e6, 125e6, 5e9])
@pytest.mark.parametrize("stalled_transfer", [0, 1, 2, 7, 10])
def test_rate__is_right_despite_a_stall(monkeypatch, bytes_per_s: float, stalled_transfer: int) -> None:
    link = SlowLink(bytes_per_s, stalled_transfer)
    monkeypatch.setattr(network_probe, "time", Mock(perf_counter=lambda: link.now_s))
    assert network_probe.measure_bytes_per_s([link]) == pytest.approx(bytes_per_s, rel=0.02)


def test_probe__uses_eight_connections__also_between_two_machines() -> None:
    assert network_probe.receivers_of(["a"] * 8 + ["b"] * 8) == list(range(8, 16))
    assert network_probe.receivers_of([str(rank // 8) for rank in range(512)]) == list(range(8, 72, 8))
    assert network_probe.receivers_of(["a", "a"]) == []
