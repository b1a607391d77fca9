"""When slots close and what they record, and which learners the syncer waits for."""

from __future__ import annotations

import math

import pytest

from atoll.common.state_machine import Average
from atoll.protocol.messages import (
    FinalRound,
    Outcome,
    Pace,
    UpdateReady,
    Version,
)
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import (
    ClosedLine,
    MemberLine,
    QuorumLine,
    SlotLine,
)
from atoll.syncer.machine.events import (
    BulkProgress,
    ClockJumped,
    Merge,
    MergeDone,
    Notice,
    StreamClosed,
)
from tests.support.syncer_bench import MS, Bench, S


@pytest.mark.parametrize("weighting", ["paper", "auto"])
def test_learners_that_take_turns__share_the_outer_rate(weighting: str) -> None:
    bench = Bench(learners=2, grace_factor=0.0, quorum=1, weighting=weighting)
    for name in ("a", "b"):
        bench.join(name)
    for turn, names in enumerate(("a", "b", "a", "b", "a", "ab")):
        for name in names:
            sent = bench.announce(name, turn + 1, 2 * turn + 1, steps=4 * turn + 1, c_steps=1, anchor=Version(1, turn))
            bench.arrive(name, sent)
        bench.report("a", 4 * turn + 2)
        bench.report("a", 4 * turn + 4)
    scales = [line.scale for line in bench.written(SlotLine) if line.merged]
    assert scales[0] == 1, "at first, nobody knows of b"
    assert scales[3:] == [0.5, 0.5, 1]
    assert scales == [action.rates.scale for action in bench.actions if isinstance(action, Merge)]


def test_slot__empty_is_recorded_and_makes_no_version() -> None:
    """An empty slot must not advance the version."""
    bench = Bench()
    bench.join("a")
    bench.report("a", 2)
    [slot] = bench.written(SlotLine)
    assert slot.merged == ()
    assert slot.version == slot.base == (1, 0)


def test_slot__commits_of_one_fragment_happen_in_slot_order() -> None:
    bench = Bench(auto=False, fragments=1, interval=2)
    bench.join("a")
    for slot in (1, 2):
        message = bench.announce("a", slot, slot, steps=2 * slot)
        bench.arrive("a", message)
        bench.report("a", 2 * slot)
        if slot == 1:
            merges = [a for a in bench.actions if isinstance(a, Merge)]
            assert [m.slot for m in merges] == [1]
            bench.feed(MergeDone(1, True, "u", 20, 1.0))
            bench.core.roster.by_name("a").open.clear()
    assert [m.slot for m in (a for a in bench.actions if isinstance(a, Merge))] == [1]


def test_slot__a_merge_that_is_not_finite_changes_nothing() -> None:
    bench = Bench(auto=False)
    bench.join("a")
    message = bench.announce("a", 1, 1, steps=2)
    bench.arrive("a", message)
    bench.report("a", 2)
    bench.feed(MergeDone(1, False, "", 0, math.inf))
    [slot] = bench.written(SlotLine)
    assert slot.merged == ()
    assert [f.outcome for f in bench.sent_to("a", Outcome)] == ["refused"], "sent again it would be so again, for ever"


def test_grace__waits_for_late_ones_but_never_a_whole_step_and_is_cut_short() -> None:
    bench = Bench(learners=2, quorum=1, interval=8, steps=400)
    bench.join("a")
    bench.join("b")
    for turn in range(1, 6):
        for name in ("a", "b"):
            message = bench.announce(name, turn, turn, steps=4 * turn, anchor=Version(1, (turn - 1) // 2))
            bench.arrive(name, message)
        bench.now_ns += 400 * MS
        bench.report("a", 4 * turn)
        bench.now_ns += 1 * MS
        bench.report("b", 4 * turn)
    closed = bench.written(ClosedLine)
    quorums = bench.written(QuorumLine)
    assert all(c.reason.code == ReasonCode.ALL_ANNOUNCED for c in closed)
    assert any(q.grace_ns > 0 for q in quorums)
    assert all(q.grace_ns < 101 * MS for q in quorums)


@pytest.mark.parametrize("steps", [8, 400], ids=["last slot", "other slot"])
def test_grace__of_a_slow_learner__ends_when_a_fast_one_has_trained_another_slot(steps: int) -> None:
    bench = Bench(learners=1, quorum=1, interval=8, steps=steps)
    bench.join("slow")
    for step in range(1, 9):
        bench.now_ns += 1000 * MS
        bench.report("slow", step)
    assert bench.written(QuorumLine)[-1].grace_ns > 500 * MS
    bench.join("fast")
    for step in range(1, 5):
        assert 2 not in [line.slot for line in bench.written(ClosedLine)]
        bench.now_ns += 10 * MS
        bench.report("fast", step)
    [closed] = (line for line in bench.written(ClosedLine) if line.slot == 2)
    assert closed.reason.code == ReasonCode.NEXT_QUORUM


def test_collecting__ends_when_a_participant_is_gone() -> None:
    bench = Bench(learners=2, quorum=1)
    bench.join("a")
    bench.join("b")
    whole = bench.announce("a", 1, 1, steps=2)
    bench.announce("b", 1, 1, steps=2)
    bench.arrive("a", whole)
    bench.now_ns += 200 * MS
    bench.report("a", 2)
    assert not bench.written(SlotLine)
    bench.feed(StreamClosed(bench.streams["b"]))
    [slot] = bench.written(SlotLine)
    assert [m.id.session.name for m in slot.merged] == ["a"]


def test_liveness__bulk_progress_counts_as_session_and_a_hang_is_idle_not_away() -> None:
    bench = Bench()
    bench.join("a")
    for _ in range(20):
        bench.now_ns += 1 * S
        bench.feed(BulkProgress(bench.sessions["a"]))
    states = [m.state for m in bench.written(MemberLine)]
    assert states == ["ready", "idle"]
    bench.beat("a", 5)
    assert bench.core.roster.by_name("a").ready


def test_liveness__a_short_pause_of_fast_steps_is_no_hang() -> None:
    """R10's floor: 4 steps of 10 ms are over sooner than a busy machine gives the processor back."""
    bench = Bench()
    bench.join("a")
    for steps in range(2, 40, 2):
        bench.now_ns += 20 * MS
        bench.report("a", steps)
    timeout_ns = bench.config.liveness_timeout_ns
    member = bench.core.roster.by_name("a")
    assert member is not None
    paused_ns = bench.now_ns
    while bench.now_ns < paused_ns + timeout_ns - 100 * MS:
        bench.now_ns += 100 * MS
        bench.beat("a", 38)
    assert member.ready
    bench.now_ns += 200 * MS
    bench.beat("a", 38)
    assert member.state == "idle"


def test_liveness__one_that_waits_by_r9_is_ready() -> None:
    bench = Bench()
    bench.join("a")
    for _ in range(20):
        bench.now_ns += 1 * S
        bench.beat("a", 0, waiting=True)
    assert [m.state for m in bench.written(MemberLine)] == ["ready"]


def test_warning__the_same_single_learner_fills_slot_after_slot() -> None:
    bench = Bench(learners=2, quorum=1)
    bench.join("a")
    bench.join("b")
    for slot in range(1, 8):
        message = bench.announce("a", slot, slot, steps=2 * slot, anchor=bench.core.fragments.version(slot % 2))
        bench.arrive("a", message)
        bench.now_ns += 100 * MS
        bench.report("a", 2 * slot)
        bench.beat("b", slot)
        bench.pass_ns(200 * MS)
    assert any("alone filled" in a.text for a in bench.actions if isinstance(a, Notice))


def test_step_average__a_tiny_first_sample_does_not_hold_it_down() -> None:
    """A learner of 2 s steps whose first sample was 0 was taken for idle at every step."""
    bench = Bench(learners=1, fragments=1, interval=1)
    bench.join("a")
    bench.report("a", 1)
    for step in range(2, 12):
        for _ in range(4):
            bench.now_ns += S // 2
            bench.beat("a", step - 1)
        bench.report("a", step)
    assert [m.state for m in bench.written(MemberLine)] == ["ready"]
    assert bench.core.roster.by_name("a").pace.step_ns.get() > 1 * S


def test_liveness__one_that_was_silent_on_an_open_stream_is_told_what_it_missed() -> None:
    """Messages go to those who are present; without this a learner that woke in the finish never heard of it."""
    bench = Bench(learners=2, fragments=1, interval=1, steps=1, grace_factor=0.0)
    bench.join("a")
    bench.join("b")
    for _ in range(12):
        bench.now_ns += S // 2
        bench.beat("b", 0)
    assert bench.core.roster.by_name("a").state == "away"
    bench.report("b", 1)
    assert bench.sent_to("a", FinalRound) == []
    bench.beat("a", 0)
    assert bench.sent_to("a", Pace)[-1].slot == 1
    assert bench.sent_to("a", FinalRound)
    assert bench.sent_to("a", UpdateReady)


def test_liveness__one_that_was_silent_on_a_stream_that_holds_is_told_what_it_missed() -> None:
    """Packets are lost for a liveness timeout: no stream closes, and no new Welcome is sent."""
    bench = Bench(auto=False, learners=2)
    bench.join("a")
    bench.join("b")
    for name in ("a", "b"):
        bench.arrive(name, bench.announce(name, 1, 1, steps=2))
        bench.report(name, 2)
    bench.feed(MergeDone(1, True, "u", 20, 1.0))
    bench.pass_ns(9 * S)
    assert not bench.core.roster.present()
    bench.commit_done(1)
    bench.sent.clear()
    bench.beat("a", 2, waiting=True)
    assert Version(1, 1) in {m.version for m in bench.sent_to("a", UpdateReady)}
    assert bench.sent_to("a", Pace)[-1].slot == 1


@pytest.mark.parametrize("gap_ns", [3 * S, 9 * S])
def test_pace__reports_that_queued_up_while_the_syncer_stood_still_make_no_burst_of_slots(gap_ns: int) -> None:
    """The streams stay open, so all reports from the outage arrive within a millisecond."""
    bench = Bench(learners=2, steps=400)
    bench.join("a")
    bench.join("b")
    for steps in range(2, 22, 2):
        bench.now_ns += 200 * MS
        for name in ("a", "b"):
            bench.report(name, steps)
    before = len(bench.written(QuorumLine))
    assert before == 10
    step_ns = bench.written(QuorumLine)[-1].step_ns
    bench.now_ns += gap_ns
    bench.feed(ClockJumped(gap_ns))
    for steps in range(22, 102, 2):
        for name in ("a", "b"):
            bench.report(name, steps)
    assert len(bench.written(QuorumLine)) == before
    for steps in range(102, 122, 2):
        bench.now_ns += 200 * MS
        for name in ("a", "b"):
            bench.report(name, steps)
    after = bench.written(QuorumLine)[before:]
    assert 6 <= len(after) <= 9
    assert after[-1].step_ns == pytest.approx(step_ns, rel=0.05), "the burst says nothing of anybody's speed"


def test_pace__an_outage_is_not_taken_for_a_new_pace() -> None:
    """A full disk for minutes held the grace at 0 and predicted closings far too late for 80 slots."""
    average = Average(0.1)
    for _ in range(20):
        average.add_steady(500.0)
    average.add_steady(120_000.0)
    assert average.get() < 700
    average = Average(0.1)
    for _ in range(20):
        average.add_steady(0.0, 100.0)
    average.add_steady(1000.0, 100.0)
    assert average.get() == pytest.approx(10.0), "an average of zero can grow"
