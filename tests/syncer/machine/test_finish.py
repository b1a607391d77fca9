"""The run as a whole: stops before the first slot and after it, and the last round (R22)."""

from __future__ import annotations

import pytest

from atoll.common.state_machine import Wake
from atoll.protocol.messages import Declare, FinalRound, Leave, LinkSpeed, Outcome, Report, Timings
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import OutcomeLine, SessionEndLine
from atoll.syncer.machine.events import ClockJumped, Discard, Notice, Received, StopRequested, StreamClosed
from tests.support.syncer_bench import Bench, S


def in_the_last_round() -> Bench:
    """Two learners; the only regular slot is merged, and both are asked for what they have left."""
    bench = Bench(learners=2, steps=2)
    bench.join("a")
    bench.join("b")
    for name in ("a", "b"):
        bench.arrive(name, bench.announce(name, 1, 1, steps=2))
        bench.report(name, 2)
    return bench


def test_overslept__a_syncer_that_stood_still_in_the_finish_gives_everyone_the_time_that_it_took() -> None:
    bench = in_the_last_round()
    assert bench.sent_to("a", FinalRound)
    bench.now_ns += 60 * S
    bench.feed(ClockJumped(60 * S))
    bench.pass_ns(1 * S)
    assert len(bench.core.roster.present()) == 2
    assert bench.core.finish.phase == "final"
    bench.now_ns += 60 * S
    bench.feed(Wake())
    assert bench.core.finish.phase == "over"


def test_stop__a_regular_announcement_that_comes_late_is_not_taken_for_one_of_the_last_round() -> None:
    """A stop makes slots N+1..N+P the last round; learners name them as regular ones until they hear of it."""
    bench = Bench(learners=2, fragments=2, interval=4, grace_factor=0.0)
    bench.join("a")
    bench.join("b")
    bench.report("a", 2)
    bench.report("b", 2)
    bench.feed(StopRequested())
    assert bench.core.finish.phase == "final"
    late = bench.announce("a", 1, 2, steps=3)
    assert late.slot > bench.core.slots.last
    assert [f.reason.code for f in bench.sent_to("a", Outcome)] == [ReasonCode.RUN_ENDING]


def test_stop__before_the_first_slot_the_books_of_all_are_closed__of_those_away_too() -> None:
    bench = Bench(learners=3)
    bench.join("a")
    bench.join("b")
    bench.report("b", 5)
    bench.feed(StreamClosed(bench.streams["b"]))
    bench.feed(StopRequested())
    assert {e.session.name for e in bench.written(SessionEndLine)} == {"a", "b"}


@pytest.mark.parametrize("how", ["left", "here", "away"])
@pytest.mark.parametrize("complete", [False, True])
def test_stop__before_the_first_slot_what_was_announced_gets_its_outcome_too(how: str, complete: bool) -> None:
    """Books close only once nothing is on its way: a learner that had left had no end on the tape."""
    bench = Bench(learners=3)
    bench.join("a")
    message = bench.announce("a", 1, 1, steps=2)
    if complete:
        bench.arrive("a", message)
    if how == "left":
        bench.receive_from("a", Leave(Reason(ReasonCode.INTERRUPTED), bench.counters(2), Timings()))
    if how == "away":
        bench.feed(StreamClosed(bench.streams["a"]))
    bench.feed(StopRequested())
    assert [(f.id.seq, f.outcome) for f in bench.written(OutcomeLine)] == [(1, "missed")]
    (end,) = bench.written(SessionEndLine)
    assert end.lost == (200, 200), "a token-fragment of each fragment"
    assert any(isinstance(a, Discard) for a in bench.actions), "its bytes are freed"


def test_finish__a_short_cut_in_the_last_round_is_no_death() -> None:
    bench = in_the_last_round()
    assert bench.sent_to("b", FinalRound)
    bench.feed(StreamClosed(bench.streams["b"]))
    bench.feed(Received(bench.streams["a"], Declare()))
    assert bench.core.finish.phase == "final", "b may yet come back"
    bench.now_ns += 6 * S
    bench.feed(Wake())
    assert bench.core.finish.phase in ("finished", "over")
    assert any("the run finishes without b" in a.text for a in bench.actions if isinstance(a, Notice))


def evaluating_at_the_end() -> Bench:
    bench = Bench(learners=2, steps=2, hang_timeout_ns=600 * S)
    for name in "ab":
        bench.join(name)
    for name in "ab":
        bench.arrive(name, bench.announce(name, 1, 1, steps=2))
        bench.report(name, 2)
    return bench


def phase_after(bench: Bench, seconds: int, *, busy: str, waiting: str = "") -> str:
    for _ in range(seconds):
        bench.pass_ns(S)
        for name in busy + waiting:
            bench.beat(name, 2, waiting=name in waiting)
    return bench.core.finish.phase


def test_long_evaluations__keep_the_last_work_and_the_final_model__up_to_the_limit_for_hangs() -> None:
    bench = evaluating_at_the_end()
    assert phase_after(bench, 90, busy="ab") == "final"
    bench.receive_from("a", Declare())
    assert phase_after(bench, 60, busy="b", waiting="a") == "final"
    assert phase_after(bench, 500, busy="b", waiting="a") == "finished"
    assert phase_after(bench, 200, busy="b") == "over"


def test_a_hung_learner__does_not_delay_the_final_model__and_a_dead_one_not_the_end() -> None:
    bench = evaluating_at_the_end()
    bench.receive_from("a", Declare())
    assert phase_after(bench, 8, busy="b", waiting="a") == "finished"
    assert phase_after(bench, 8, busy="") == "over"


@pytest.mark.parametrize(("queue_ns", "phase"), [(0, "finished"), (2 * S, "final")])
def test_straggler__gets_more_time_if_its_link_has_a_long_queue(queue_ns: int, phase: str) -> None:
    bench = Bench(learners=2, steps=2)
    for name in "ab":
        bench.join(name)
    announcements = {name: bench.announce(name, 1, 1, steps=2) for name in "ab"}
    bench.pass_ns(2 * S)
    for name in "ab":
        bench.arrive(name, announcements[name])
    bench.report("a", 2)
    bench.receive_from("b", Report(bench.counters(2), link=LinkSpeed(round_trip_ns=S // 10, queue_ns=queue_ns)))
    bench.receive_from("a", Declare())
    assert phase_after(bench, 9, busy="b", waiting="a") == phase
