"""A site counts as remote only if all its round trips are long. Busy cores lengthen many of them."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from atoll.common.state_machine import Average
from atoll.learner.machine.slot_forecast import Forecast
from atoll.protocol.channel import is_on_this_machine
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Pace

MS = 1_000_000


def verdicts(round_trips_ms: list[int], address: str = "example.org:7700") -> list[bool]:
    config = RunConfig(run_id="r", steps=100, fragments=2, interval=2)
    forecast = Forecast(config, Mock(), Average(0.1), is_local=is_on_this_machine(address))
    found = []
    for slot, round_trip_ms in enumerate(round_trips_ms, 1):
        forecast.receive_pace(Pace(slot, 0, 0, echo_ns=1), at_ns=1 + round_trip_ms * MS)
        found.append(forecast.is_remote)
    return found


@pytest.mark.parametrize("round_trips_ms", [[40] * 8 + [1] * 20, [1] + [20] * 100], ids=["busy start", "busy later"])
def test_a_busy_machine__is_never_remote(round_trips_ms: list[int]) -> None:
    assert not any(verdicts(round_trips_ms))


@pytest.mark.parametrize("address", ["127.0.0.1:7700", "[::1]:7700", "localhost:7700,standby.example.org:7700"])
def test_a_site_on_the_syncers_machine__is_never_remote(address: str) -> None:
    assert not any(verdicts([20] * 100, address))


@pytest.mark.parametrize("address", ["example.org:7700", "https://example.org/atoll", "10.0.0.1:7700,127.0.0.1:7700"])
def test_a_distant_site__is_remote_within_a_round(address: str) -> None:
    assert all(verdicts([20] * 100, address)[24:])
