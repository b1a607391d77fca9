"""Fixtures for the tests of the learner."""

from types import SimpleNamespace

import pytest

from atoll.learner.data import leases


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The time of the code that leases data."""
    now = SimpleNamespace(s=1.0, monotonic=lambda: now.s, monotonic_ns=lambda: int(now.s * 1e9))
    monkeypatch.setattr(leases, "time", now)
    return now
