"""R11, R13, R16: a syncer that goes on with what the tape of another says, event by event."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.protocol.messages import (
    AnchorQuery,
    AnchorRequest,
    Anchors,
    Finishing,
    Merged,
    Outcome,
    Pace,
    Refuse,
    Report,
    UpdateReady,
    Version,
    Welcome,
)
from atoll.storage.tape.records import (
    HeadLine,
    OutcomeLine,
    QuorumLine,
    RecoveredLine,
    SessionEndLine,
    SlotLine,
    StopLine,
)
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.syncer.machine.events import Accept, Publish, StopRequested, ValuesArrived
from tests.simulation.faults import FaultWorld, NoProgress
from tests.simulation.random_plans import draw
from tests.support.syncer_bench import Bench, S, back, restarted


def running(**kw: Any) -> Bench:
    """Two learners; slot 1 is merged with both, slot 2 is closed and its bytes are on their way."""
    bench = Bench(learners=2, quorum=2, **kw)
    for name in ("a", "b"):
        bench.join(name)
    first = {name: bench.announce(name, 1, 1, steps=2) for name in ("a", "b")}
    for name, message in first.items():
        bench.arrive(name, message)
        bench.report(name, 2)
    for name in ("a", "b"):
        bench.announce(name, 2, 2, steps=4)
        bench.report(name, 4)
    assert (bench.core.fragments.version(1).n, bench.core.slots.live[2].state) == (1, "collecting")
    return bench


def test_restart__what_is_committed_stays__what_was_begun_is_empty__no_number_is_used_twice() -> None:
    bench = running()
    restarted(bench)
    published = [(a.fragment, a.version) for a in bench.actions if isinstance(a, Publish)]
    assert published == [(0, Version(1, 0))], "the checkpoint lacks the merge of the other"
    assert [(line.slot, line.merged) for line in bench.written(SlotLine)] == [(2, ())]
    for name in ("a", "b"):
        welcome = back(bench, name)
        assert (welcome.resumed, welcome.term, welcome.slot) == (True, 2, 2)
        assert bench.sent_to(name, UpdateReady)[-1].merged == Merged(bench.sessions[name].generation, 1)
    again = bench.announce("a", 2, 2, steps=4)
    assert [str(each.reason) for each in bench.sent_to("a", Outcome)] == ["it came too late for the merge (slot 2)"]
    for name, seq in (("a", 3), ("b", 3)):
        message = bench.announce(name, seq, 3, steps=6, c_steps=4, anchor=Version(1, 1))
        bench.arrive(name, message)
        bench.report(name, 6)
    assert again.c_tokens < message.c_tokens
    merged = [line for line in bench.written(SlotLine) if line.merged]
    assert [(line.slot, line.version) for line in merged] == [(3, Version(2, 2))], "of this syncer's term"


def test_restart__no_slot_begins_before_all_are_back__or_have_timed_out() -> None:
    bench = running()
    restarted(bench)
    back(bench, "a")
    bench.report("a", 50)
    assert not bench.written(QuorumLine)
    for _ in range(11):
        bench.pass_ns(S // 2)
        bench.beat("a", 50)
    bench.report("a", 60)
    assert [line.slot for line in bench.written(QuorumLine)] == [3], "one, however much it did meanwhile (R2)"


def test_restart__the_time_since_the_boot_is_not_taken_for_a_pace() -> None:
    bench = running()
    bench.now_ns += 1000 * S
    restarted(bench)
    for name in ("a", "b"):
        back(bench, name)
    for steps in (6, 8):
        for name in ("a", "b"):
            bench.arrive(name, bench.announce(name, steps, steps // 2, steps=steps))
            bench.report(name, steps)
        bench.pass_ns(S // 2)
    assert [pace.slot for pace in bench.sent_to("a", Pace)] == [3, 4]
    assert all(pace.slot_interval_ns < 2 * S for pace in bench.sent_to("a", Pace))


def test_restart__a_new_process_takes_its_name_at_once__the_old_session_is_told_if_it_wakes() -> None:
    bench = running()
    restarted(bench)
    old = bench.sessions["a"]
    assert isinstance(bench.hello("a"), Welcome)
    assert [line.session for line in bench.written(SessionEndLine)] == [old]
    answer = bench.hello("a", generation=old.generation)
    assert isinstance(answer, Refuse)
    assert answer.kind == "replaced"


def test_restart__a_stop_is_not_forgotten() -> None:
    bench = running()
    bench.feed(StopRequested())
    assert [line.slot for line in bench.written(StopLine)] == [2]
    restarted(bench)
    back(bench, "a")
    assert bench.core.finish.phase == "final"
    assert set(bench.sent_to("a", Finishing)) == {Finishing(2)}


def test_restart__counters_that_came_with_a_merge_are_known() -> None:
    """Its report may never have come: an end without it must not lose less than nothing."""
    bench = running()
    message = bench.announce("a", 3, 3, steps=5, anchor=Version(1, 1), c_steps=2)
    assert message.counters.steps == 5
    restarted(bench)
    back(bench, "a")
    bench.receive_from("a", Report(bench.counters(5)))
    assert bench.core.roster.by_name("a").account.received.steps == 5


@pytest.mark.slow
@given(st.integers(0, 10**6))
@settings(max_examples=6, deadline=None)
def test_standing__of_a_head_is_that_of_all_lines_before_it(seed: int) -> None:
    """A syncer that begins again reads the newest file alone."""
    world = FaultWorld(draw(seed))
    try:
        world.run_plan()
    except NoProgress:
        return
    tape = world.syncer.disk.read("tape")
    for cut in (len(tape) // 3, len(tape) // 2):
        whole = RunSnapshot(world.config.norm_steps_max)
        rest = RunSnapshot(world.config.norm_steps_max)
        for record in tape[:cut]:
            whole.feed(record)
        rest.feed(
            HeadLine(2, 0, 1, "", (), whole.committed.fragments(), whole.run_state(), whole.committed.checkpoints)
        )
        for record in tape[cut:]:
            whole.feed(record)
            rest.feed(record)
        assert rest.run_state() == whole.run_state()
        assert rest.committed.fragments() == whole.committed.fragments()


def test_restart__work_that_was_refused__gets_no_second_outcome() -> None:
    bench = running()
    message = bench.announce("a", 3, 3, steps=6, anchor=Version(1, 1))
    bench.arrive("a", message, finite=False)
    restarted(bench)
    back(bench, "a")
    bench.receive_from("a", message)
    assert [each.seq for each in bench.sent_to("a", Outcome)][-1:] == [3]
    assert not bench.written(OutcomeLine)
    assert not [action for action in bench.actions if isinstance(action, Accept)]


def test_restart__an_undone_merge__returns_work_only_to_learners_that_never_applied_it() -> None:
    bench = running()
    restarted(bench)
    for name, version in (("a", Version(1, 1)), ("b", Version(1, 0))):
        bench.hello(name, generation=bench.sessions[name].generation)
        bench.receive_from(name, Anchors(bench.sent_to(name, AnchorQuery)[-1].turn, (Version(1, 0), version)))
    [request] = bench.sent_to("a", AnchorRequest)
    bench.answer(ValuesArrived(request.fragment, request.turn, True, "damaged"))
    [line] = [line for line in bench.written(RecoveredLine) if line.undone_merges]
    assert [each.id.session.name for each in line.returned] == ["b"]
