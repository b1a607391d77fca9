"""A site counts as remote only if all its round trips are long. Busy cores lengthen many of them."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from atoll.common.state_machine import Average
from atoll.learner.machine.slot_forecast import Forecast
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Pace

MS = 1_000_000


def verdicts(round_trips_ms: list[int]) -> list[bool]:
    config = RunConfig(run_id="r", steps=100, fragments=2, interval=2)
    forecast = Forecast(config, Mock(), Average(0.1))
    found = []
    for slot, round_trip_ms in enumerate(round_trips_ms, 1):
        forecast.receive_pace(Pace(slot, 0, 0, echo_ns=1), at_ns=1 + round_trip_ms * MS)
        found.append(forecast.is_remote)
    return found


@pytest.mark.parametrize("round_trips_ms", [[40] * 8 + [1] * 20, [1] + [20] * 100], ids=["busy start", "busy later"])
def test_a_busy_machine__is_never_remote(round_trips_ms: list[int]) -> None:
    assert not any(verdicts(round_trips_ms))


def test_a_distant_site__is_remote_within_a_round() -> None:
    assert all(verdicts([20] * 100)[24:])
