"""A run pauses on request, and ends when all scripts have ended by themselves (R31)."""

from __future__ import annotations

import pytest

from atoll.protocol.messages import Leave, Timings
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import ClosedLine, QuorumLine, SessionEndLine, SlotLine
from atoll.syncer.machine.events import Notice, Paused, PauseRequested, RunOver, StopConfirmed, StreamClosed
from atoll.syncer.machine.lifecycle.early_end import JOIN_WAIT_NS, PAUSE_MAX_NS
from tests.support.syncer_bench import MS, Bench


def running(*names: str) -> Bench:
    """Slot 1 has its quorum, and waits for the contributions that are announced."""
    bench = Bench(learners=len(names), grace_factor=0.0)
    for name in names:
        bench.join(name)
    return bench


def count(bench: Bench, kind: type) -> int:
    return sum(isinstance(action, kind) for action in bench.actions)


def leave(bench: Bench, name: str, code: ReasonCode) -> None:
    bench.receive_from(name, Leave(Reason(code), bench.counters(2), Timings()))


def test_pause__the_slot_in_progress_is_merged_first__and_no_other_opens() -> None:
    bench = running("a")
    message = bench.announce("a", 1, 1, steps=2)
    bench.report("a", 2)
    bench.feed(PauseRequested())
    assert not count(bench, Paused)
    bench.report("a", 4)
    bench.arrive("a", message)
    assert count(bench, Paused) == 1
    assert [line.slot for line in bench.written(QuorumLine)] == [1]
    assert bench.core.finish.phase == "running", "another syncer continues the run"
    assert bench.feed(StreamClosed(bench.streams["a"])) == []


def test_pause__waits_only_so_long_for_bytes__and_not_at_all_without_a_slot() -> None:
    bench = running("a")
    bench.announce("a", 1, 1, steps=2)
    bench.report("a", 2)
    bench.feed(PauseRequested())
    bench.beat("a", 2, waiting=True)
    assert not count(bench, Paused)
    bench.pass_ns(PAUSE_MAX_NS)
    assert count(bench, Paused) == 1
    idle = running("a")
    idle.feed(PauseRequested())
    assert count(idle, Paused) == 1


def test_pause__what_learners_that_have_left_had_sent_for_later_slots_is_merged() -> None:
    bench = running("a", "b")
    sent = [bench.announce("a", number, number, steps=2) for number in (1, 2)]
    for message in sent:
        bench.arrive("a", message)
    leave(bench, "a", ReasonCode.INTERRUPTED)
    assert not bench.written(SessionEndLine)
    bench.feed(PauseRequested())
    assert count(bench, Paused) == 1
    assert [(line.slot, len(line.merged)) for line in bench.written(SlotLine)] == [(1, 1), (2, 1)]
    [end] = bench.written(SessionEndLine)
    assert (end.merged, end.lost) == ((200, 200), (0, 0))
    assert {line.reason.code for line in bench.written(ClosedLine)} == {ReasonCode.PAUSING}


def test_scripts_ended__the_run_ends_within_seconds__and_says_which_model_its_file_is() -> None:
    bench = running("a", "b")
    leave(bench, "a", ReasonCode.LEFT)
    bench.pass_ns(JOIN_WAIT_NS // 2)
    leave(bench, "b", ReasonCode.LEFT)
    bench.pass_ns(JOIN_WAIT_NS - MS)
    assert not count(bench, RunOver)
    bench.pass_ns(MS)
    assert count(bench, RunOver) == 1
    assert any("which may not be the best" in each.text for each in bench.actions if isinstance(each, Notice))


@pytest.mark.parametrize(
    ("how", "age", "ends"), [(ReasonCode.STOPPING, 0, 1), (ReasonCode.STOPPING, 1, 0), (ReasonCode.FAILED, 0, 0)]
)
def test_a_launcher__confirms_only_the_early_stop_of_the_newest_session(how: ReasonCode, age: int, ends: int) -> None:
    bench = running("a")
    leave(bench, "a", how)
    [end] = bench.written(SessionEndLine)
    bench.feed(StopConfirmed(end.session._replace(generation=end.session.generation - age)))
    bench.pass_ns(JOIN_WAIT_NS)
    assert count(bench, RunOver) == ends


def test_early_stopping__ends_a_chain_of_jobs_with_different_names() -> None:
    bench = running("a")
    leave(bench, "a", ReasonCode.JOB_ENDED)
    bench.join("b")
    leave(bench, "b", ReasonCode.LEFT)
    bench.pass_ns(JOIN_WAIT_NS)
    assert count(bench, RunOver) == 1


def test_scripts_ended__a_learner_that_joins_keeps_the_run_alive() -> None:
    bench = running("a")
    leave(bench, "a", ReasonCode.LEFT)
    bench.pass_ns(JOIN_WAIT_NS - MS)
    bench.join("c")
    bench.pass_ns(JOIN_WAIT_NS)
    assert not count(bench, RunOver)


@pytest.mark.parametrize(
    "how", [ReasonCode.INTERRUPTED, ReasonCode.FAILED, ReasonCode.JOB_ENDED, ReasonCode.STOPPING, None]
)
def test_a_learner_that_did_not_end_by_itself__is_waited_for_without_limit(how: ReasonCode | None) -> None:
    bench = running("a", "b")
    leave(bench, "a", ReasonCode.LEFT)
    if how is None:
        bench.feed(StreamClosed(bench.streams["b"]))
    else:
        leave(bench, "b", how)
    bench.pass_ns(100 * JOIN_WAIT_NS)
    assert not count(bench, RunOver)
