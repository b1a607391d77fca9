"""SIGTERM: the last upload of a learner, decided by the machine, and the signal itself."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from atoll.errors import ConfigError
from atoll.learner.machine.events import Captured, End, ShutdownRequested, UpdateApplied
from atoll.learner.process.signals import SHUTDOWN_TIMEOUT, Termination
from atoll.protocol.agent_messages import StreamLost, UploadConfirmed
from atoll.protocol.messages import Finishing, Leave, Outcome
from atoll.protocol.reasons import Reason, ReasonCode
from tests.learner.test_learner import Hand, S, captures, only


def terminated(**settings: Any) -> tuple[Hand, list[Any]]:
    """A learner that received SIGTERM in its first step, and what it does at the end of that step."""
    hand = Hand(**settings)
    assert hand.feed(ShutdownRequested(hand.now_ns + 8 * S)) == [], "nothing happens in the middle of a step"
    return hand, hand.step()


def test_sigterm__everything_is_captured_for_its_next_slot__and_it_leaves_once_the_bytes_are_confirmed() -> None:
    hand, actions = terminated()
    assert captures(actions) == [(1, 1), (0, 2)]
    assert hand.core.waiting == "shutdown"
    assert hand.feed(UploadConfirmed(1, 1)) == []
    leave, end = hand.feed(UploadConfirmed(0, 2))
    assert leave.message.reason == Reason(ReasonCode.INTERRUPTED)
    assert end == End(True, "terminated by SIGTERM", "terminated")


def test_sigterm__a_contribution_that_missed_its_slot_is_captured_again() -> None:
    hand, _ = terminated()
    actions = hand.receive(Outcome(1, 1, 1, "missed", Reason(ReasonCode.SLOT_CLOSED)))
    assert captures(actions) == [(1, 3)]


def test_sigterm__it_leaves_at_the_deadline__and_at_once_without_a_syncer() -> None:
    hand, _ = terminated()
    hand.now_ns += 8 * S
    assert only(hand.feed(UploadConfirmed(1, 1)), End)
    hand, _ = terminated()
    assert only(hand.feed(StreamLost("gone")), End)


def test_sigterm__no_slot_beyond_the_last_one_is_named() -> None:
    _, actions = terminated(steps=2)
    assert captures(actions) == [(1, 1)]


def test_sigterm__at_the_end_of_the_run_it_takes_part_in_the_final_round() -> None:
    hand = Hand()
    hand.receive(Finishing(1))
    hand.feed(ShutdownRequested(hand.now_ns + 8 * S))
    hand.step()
    assert hand.core.waiting == "finish"
    hand.now_ns += 8 * S
    assert [type(a.message) for a in hand.feed(StreamLost("gone"))[:1]] == [Leave]


def test_sigterm__background_copies_are_announced_first() -> None:
    hand = Hand(async_copies=True, adopt=False)
    for fragment in range(2):
        hand.update(fragment, 0)
    for fragment in range(2):
        hand.feed(UpdateApplied(fragment))
    hand.feed(ShutdownRequested(hand.now_ns + 8 * S))
    assert len(captures(hand.step())) == 2
    hand.feed(Captured(0))
    hand.feed(Captured(1))
    hand.feed(UploadConfirmed(0, 1))
    assert hand.core.waiting == "shutdown"


# ---------------------------------------------------------------- the signal


@pytest.fixture
def handler() -> Iterator[list[int]]:
    """A script's own handler, and the signals that it has received."""
    received: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, frame: received.append(number))
    yield received
    signal.signal(signal.SIGTERM, before)


def test_the_handler_of_the_script__is_called__and_back_in_place_after_the_end(handler: list[int]) -> None:
    own = signal.getsignal(signal.SIGTERM)
    termination = Termination()
    termination.watch()
    assert termination.deadline_ns is None
    signal.raise_signal(signal.SIGTERM)
    assert termination.deadline_ns is not None
    assert handler == [signal.SIGTERM]
    termination.close()
    assert signal.getsignal(signal.SIGTERM) is own


def test_an_ignored_sigterm__stays_ignored(handler: list[int]) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    termination = Termination()
    termination.watch()
    signal.raise_signal(signal.SIGTERM)
    assert termination.deadline_ns is None


def test_notice__that_is_no_number__is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SHUTDOWN_TIMEOUT, "soon")
    with pytest.raises(ConfigError, match="ATOLL_SHUTDOWN_TIMEOUT='soon' must be a number"):
        Termination()


HANGS = """
import signal, time
from atoll.learner.process.signals import Termination
termination = Termination()
termination.watch()
print("ready", flush=True)
while True:
    time.sleep(60)
"""


def test_no_step_boundary_within_the_notice__the_process_ends_by_sigterm() -> None:
    process = subprocess.Popen(
        [sys.executable, "-c", HANGS], stdout=subprocess.PIPE, env={**os.environ, SHUTDOWN_TIMEOUT: "0.2"}
    )
    assert process.stdout is not None
    with process.stdout as lines:
        assert lines.readline() == b"ready\n"
    process.terminate()
    assert process.wait(60) == -signal.SIGTERM
