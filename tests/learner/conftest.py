"""Fixtures for the tests of the learner."""

import time
from types import SimpleNamespace

import pytest

from atoll.learner.data import rank_data, site_data


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The time of the code that leases data."""
    now = SimpleNamespace(s=1.0, monotonic=lambda: now.s, monotonic_ns=lambda: int(now.s * 1e9))
    now.sleep = time.sleep
    for module in (rank_data, site_data):
        monkeypatch.setattr(module, "time", now)
    return now
