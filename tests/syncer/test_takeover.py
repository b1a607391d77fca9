"""When a syncer counts as gone, and when a standby takes its run (R13)."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

from atoll.errors import RunError
from atoll.storage import terms
from atoll.syncer.persistence import takeover
from tests.storage.fake_run import FakeRun


class Clock:
    """Replaces the module `time`. Calls `on_sleep`, and ends a wait of over a minute."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.on_sleep: Callable[[], object] = lambda: None

    def monotonic(self) -> float:
        return self.now_s

    time = monotonic

    def sleep(self, _: float) -> None:
        self.now_s += 1
        if self.now_s > 60:
            raise RunError("still waiting")
        self.on_sleep()


@pytest.fixture
def clock(monkeypatch) -> Clock:
    monkeypatch.setattr(takeover, "time", Clock())
    return takeover.time


@pytest.fixture
def run(tmp_path):
    run = FakeRun(tmp_path / "run")
    yield run
    run.tape.close()


def stand_by(run: FakeRun, *, over: bool = False) -> int | None:
    return takeover.stand_by(run.path, lambda: over, print)


def test_silent_syncer__is_replaced_after_the_quiet_time(run, clock) -> None:
    assert (stand_by(run), clock.now_s) == (1, takeover.QUIET_S)


def test_dead_syncer_of_this_machine__is_replaced_at_once(run, clock) -> None:
    run.tape.close()
    assert (stand_by(run), takeover.wait_for_last_syncer(run.path, print), clock.now_s) == (1, 1, 0)


def test_idle_syncer__keeps_its_run(run, clock) -> None:
    clock.on_sleep = lambda: terms.os.utime(run.path / "terms/0000000001", (clock.now_s + 1, clock.now_s + 1))
    with pytest.raises(RunError, match="is alive: its syncer is on"):
        takeover.wait_for_last_syncer(run.path, print)
    with pytest.raises(RunError, match="still waiting"):
        stand_by(run)


def test_paused_finished_or_missing_run__is_not_taken(run, clock, tmp_path) -> None:
    terms.release(run.path, terms.Term(1))
    assert stand_by(run, over=True) is None
    for path in (run.path, tmp_path / "none"):
        run.path, clock.now_s = path, 0
        with pytest.raises(RunError, match="still waiting"):
            stand_by(run)


def test_unreachable_store__does_not_count_as_silence(run, clock, monkeypatch) -> None:
    def newest_term(path):
        if 1 < clock.now_s < 30:
            raise OSError(errno.EAGAIN, "the store does not answer")
        return terms.newest_term(path)

    monkeypatch.setattr(takeover, "newest_term", newest_term)
    assert (stand_by(run), clock.now_s) == (1, 30 + takeover.QUIET_S)
