"""The learner machine, by hand."""

from __future__ import annotations

import pytest

from atoll.common.endings import Ending
from atoll.common.state_machine import Wake
from atoll.learner.machine.events import (
    AgentRestarted,
    ApplyUpdate,
    Capture,
    Captured,
    End,
    Free,
    Revert,
    SendMessage,
    UpdateApplied,
)
from atoll.method.late_work import kept_share
from atoll.protocol.messages import (
    Announce,
    FinalRound,
    Finished,
    Finishing,
    Leave,
    Merged,
    Outcome,
    Pace,
    Refuse,
    Report,
    Version,
    Welcome,
)
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.site_link.agent_messages import StreamLost, UpdateArrived
from tests.support.learner_bench import MS, LearnerBench, P, S, captures, only


def test_birth__waits_for_all_fragments_then_reports_that_it_is_ready() -> None:
    hand = LearnerBench(adopt=False)
    assert hand.core.waiting == "parameters"
    assert only(hand.update(0, 0), ApplyUpdate) == [ApplyUpdate(0, Version(1, 0), 0, "adopt", False)]
    assert hand.core.waiting == "parameters"
    actions = hand.update(1, 0)
    [send] = only(actions, SendMessage)
    assert isinstance(send.message, Report)
    assert send.message.counters.steps == 0
    assert hand.core.waiting is None


def test_report__every_s_steps_after_the_captures_of_that_boundary() -> None:
    hand = LearnerBench()
    assert only(hand.step(), SendMessage) == []
    actions = hand.step()
    assert [type(a) for a in actions] == [Capture, SendMessage, SendMessage], "announced before the clock moves"
    assert captures(actions) == [(1, 1)]


@pytest.mark.parametrize(("seq", "contains"), [(1, True), (0, False)])
def test_take__rebase_subtracts_what_was_sent_only_if_the_update_contains_it(seq: int, contains: bool) -> None:
    hand = LearnerBench()
    hand.step()
    hand.step()
    hand.update(1, 1, seq=seq, slot=1)
    [take] = only(hand.step(), ApplyUpdate)
    assert (take.mode, take.subtract_sent) == ("rebase", contains)
    ledger = hand.core.ledger.fragments[1]
    assert (ledger.merged, ledger.in_flight_tokens) == ((200, 0) if contains else (0, 200))


def test_take__a_seq_of_another_session_is_not_mine() -> None:
    hand = LearnerBench()
    hand.step()
    hand.step()
    hand.feed(UpdateArrived(1, Version(1, 1), 1, 0, Merged(6, 99)))
    [take] = only(hand.step(), ApplyUpdate)
    assert not take.subtract_sent


def test_take__what_is_not_newer_is_freed_and_updates_coalesce() -> None:
    hand = LearnerBench()
    assert hand.update(0, 0) == []
    assert hand.step() == [Free(0)]
    hand.update(0, 1)
    assert hand.update(0, 2) == [Free(1)]
    assert [a.version.n for a in only(hand.step(), ApplyUpdate)] == [2]


def test_unsettled__a_fragment_is_not_captured_again_until_the_update_that_contains_it_is_taken() -> None:
    """An earlier capture would merge the same work twice."""
    hand = LearnerBench()
    hand.step()
    hand.step()
    for slot in (1, 2, 3):
        hand.receive(Pace(slot, 200 * MS, 0))
        actions = [a for _ in range(2) for a in hand.step()]
        assert all(fragment != 1 for fragment, _ in captures(actions))
    hand.update(1, 1, seq=1, slot=1)
    actions = [a for _ in range(4) for a in hand.step()]
    assert 1 in [fragment for fragment, _ in captures(actions)]


def test_missed__the_work_is_local_again_and_goes_with_the_next_one() -> None:
    hand = LearnerBench()
    hand.step()
    hand.step()
    hand.receive(Outcome(1, 1, 1, "missed", Reason(ReasonCode.SLOT_CLOSED)))
    hand.step()
    assert hand.core.ledger.fragments[1].pending == 300
    assert hand.core.fragments[1].unsettled is None


def test_refused__theta_goes_back_and_the_step_in_progress_is_booked_as_lost_too() -> None:
    hand = LearnerBench()
    hand.step()
    hand.step()
    assert only(hand.receive(Outcome(1, 1, 1, "refused", Reason(ReasonCode.NOT_FINITE))), Revert) == [], (
        "not in mid-step"
    )
    actions = hand.step()
    assert only(actions, Revert) == [Revert(1)]
    assert hand.core.ledger.fragments[1].lost == 300


def test_without_a_syncer__it_trains_on_and_captures_nothing() -> None:
    hand = LearnerBench()
    hand.feed(StreamLost("reset"))
    actions = [a for _ in range(10) for a in hand.step()]
    assert captures(actions) == []
    assert hand.core.waiting is None
    again = Welcome(7, 1, True, (), 0, 0, "running", (Merged(), Merged()))
    hand.receive(again)
    assert captures(hand.step()) != []


def test_without_a_syncer__it_waits_at_the_end_of_the_run__and_then_says_so() -> None:
    hand = LearnerBench(steps=6, offline_timeout_ns=3600 * S)
    hand.feed(StreamLost("reset"))
    for _ in range(6):
        assert hand.core.waiting is None
        hand.step()
    assert hand.core.waiting == "budget"
    hand.now_ns += 3500 * S
    assert only(hand.feed(Wake()), End) == [], "a syncer may still return, and would need this learner's values"
    assert hand.core.must_save(hand.now_ns)
    hand.now_ns += 100 * S
    [end] = only(hand.feed(Wake()), End)
    assert end.ending is Ending.SYNCER_ABSENT_AT_END
    assert "has reached the end of the run" in end.reason
    assert "may have finished without it; 6 steps that this learner trained meanwhile are not merged" in end.reason


def test_with_a_syncer_that_never_merges__it_reports_its_wait__and_gives_up_in_time() -> None:
    hand = LearnerBench(steps=6, offline_timeout_ns=3600 * S)
    actions = [a for _ in range(6) for a in hand.step()]
    hand.now_ns += 3599 * S
    actions += hand.feed(Wake())
    reports = [a.message for a in only(actions, SendMessage) if isinstance(a.message, Report)]
    assert [(each.counters.steps, each.is_waiting) for each in reports[-2:]] == [(6, True), (6, True)]
    hand.now_ns += S
    [end] = only(hand.feed(Wake()), End)
    assert "the syncer has merged nothing for 3600 s" in end.reason


def test_without_a_syncer__nobody_waits_longer_than_its_timeout() -> None:
    hand = LearnerBench(offline_timeout_ns=2 * S)
    hand.feed(StreamLost("reset"))
    actions = [a for _ in range(19) for a in hand.step()]
    assert only(actions, End) == []
    [end] = only(hand.step(), End)
    assert "away for 2 s (offline_timeout_s)" in end.reason


def test_progress__goes_on_without_a_syncer__and_returns_to_the_true_position() -> None:
    """R22: a schedule that follows it froze at its rate for the rest of the run."""
    hand = LearnerBench()
    hand.step()
    hand.feed(StreamLost("reset"))
    seen = []
    for _ in range(39):
        hand.step()
        seen.append(hand.core.progress)
    assert seen[20] == 22 / 40
    assert seen == sorted(seen)
    assert seen[-1] == 1.0
    hand = LearnerBench(steps=100)
    hand.feed(StreamLost("reset"))
    for _ in range(51):
        hand.step()
    alone = round(hand.core.progress * hand.length.steps)
    assert alone == 51
    hand.receive(Welcome(7, 1, True, (), 24, 0, "running", (Merged(), Merged())))
    hand.step()
    assert hand.core.progress == 0.51, "it stands still while the run is less than a round behind"
    hand = LearnerBench(steps=100)
    hand.feed(StreamLost("reset"))
    for _ in range(51):
        hand.step()
    hand.receive(Welcome(7, 1, True, (), 3, 0, "running", (Merged(), Merged())))
    hand.step()
    assert hand.core.progress == 0.07


def test_new_agent__is_told_what_is_unsettled_and_which_places_are_free() -> None:
    hand = LearnerBench()
    told = [a for _ in range(3) for a in hand.step()]
    before = [a.announce for a in only(told, Capture)]
    assert before
    hand.feed(UpdateArrived(1, Version(1, 1), 1, 2, Merged()))
    past = hand.core.agent_history()
    assert past.generation == 7
    assert dict(past.held) == {0: Version(1, 0), 1: Version(1, 1)}
    assert past.inboxes == (0, 1, 3)
    hand.feed(StreamLost("the agent ended"))
    hand.step()
    again = [a.message for a in only(hand.feed(AgentRestarted()), SendMessage)]
    announced = [m for m in again if isinstance(m, Announce)]
    assert [(m.seq, m.fragment, m.c_tokens) for m in announced] == [(m.seq, m.fragment, m.c_tokens) for m in before]
    assert all(m.counters.steps == 4 for m in announced), "older counters would run backwards"
    assert isinstance(again[-1], Report)


def test_session_in_place__trains_on_and_counts_from_its_first_parameters() -> None:
    """R28: the syncer did not know the session any more. Nobody waits, and no work is counted twice."""
    hand = LearnerBench(adopt=False, is_rejoining=True)
    assert hand.core.waiting is None
    assert not hand.core.counts_steps
    hand.step()
    assert hand.core.ledger.steps == 0
    hand.feed(UpdateArrived(0, Version(1, 3), 6, 0, Merged()))
    [take] = only(hand.step(), ApplyUpdate)
    assert take.mode == "adopt"
    hand.feed(UpdateArrived(1, Version(1, 4), 7, 1, Merged()))
    told = hand.step()
    assert any(isinstance(a.message, Report) for a in only(told, SendMessage))
    assert hand.core.counts_steps
    hand.step()
    assert hand.core.ledger.steps == 1


def test_finish__takes_all_sends_each_fragment_once_and_leaves_with_the_final_version() -> None:
    hand = LearnerBench()
    hand.step()
    hand.receive(Finishing(1))
    hand.step()
    assert hand.core.waiting == "finish"
    actions = hand.receive(FinalRound((Version(1, 0), Version(1, 0))))
    assert captures(actions) == [(0, 2), (1, 3)], "slots N+1..N+P in this order"
    hand.receive(Finished((Version(1, 1), Version(1, 1))))
    hand.update(0, 1, seq=1, slot=2)
    actions = hand.update(1, 1, seq=2, slot=3)
    leave = only(actions, SendMessage)[-1].message
    assert isinstance(leave, Leave)
    assert only(actions, Revert) == [Revert(0), Revert(1)], "the codec's rounding goes too"
    assert hand.core.ended == End(Ending.RUN_OVER, "finished", has_final_model=True)
    assert [b.merged for b in hand.core.ledger.fragments] == [200, 200]


def test_finish__missed_work_is_lost_and_said_to_the_syncer() -> None:
    hand = LearnerBench()
    hand.step()
    hand.receive(Finishing(1))
    hand.step()
    hand.receive(FinalRound((Version(1, 0), Version(1, 0))))
    hand.receive(Outcome(0, 1, 2, "missed", Reason(ReasonCode.SLOT_CLOSED)))
    hand.receive(Outcome(1, 2, 3, "missed", Reason(ReasonCode.SLOT_CLOSED)))
    actions = hand.receive(Finished((Version(1, 0), Version(1, 0))))
    [leave] = [a.message for a in only(actions, SendMessage)]
    assert leave.counters.lost == (200, 200)


def test_lock_mode__waits_at_capture_plus_overlap_and_no_longer_than_its_slot() -> None:
    hand = LearnerBench(mode="streaming", overlap=1)
    hand.step()
    assert captures(hand.step()) == [(1, 1)]
    assert hand.core.waiting is None
    hand.update(1, 1, seq=1, slot=1)
    assert only(hand.step(), ApplyUpdate) == [ApplyUpdate(1, Version(1, 1), 1, "rebase", True)]
    hand.step()
    hand.step()
    assert hand.core.waiting == "lock"
    hand.receive(Outcome(0, 2, 2, "missed", Reason(ReasonCode.SLOT_CLOSED)))
    assert hand.core.waiting is None


def test_refusal_ends_it_with_the_syncers_words() -> None:
    hand = LearnerBench(adopt=False)
    [end] = hand.receive(Refuse("replaced", "another learner joined as 'a'"))
    assert end == End(Ending.EVICTED, "another learner joined as 'a'")
    [end] = LearnerBench().receive(Refuse("finished", "the run is over"))
    assert end == End(Ending.RUN_OVER, "the run is over")


def test_progress_is_global() -> None:
    """Otherwise a late learner would train at warm-up rates, or for a whole interval at rate 0."""
    hand = LearnerBench(adopt=False)
    hand.receive(Welcome(7, 1, True, (), 10, 0, "running", (Merged(), Merged())))
    for fragment in range(P):
        hand.update(fragment, 0)
    assert hand.core.progress == 0.5
    for expected in (21, 22, 23):
        hand.step()
        assert hand.core.progress == expected / 40


def test_delay__the_way_to_the_syncer_and_back_is_measured() -> None:
    """It stayed at the first guess of 2 ms: who was 80 ms away announced too late for slot after slot."""
    hand = LearnerBench()
    hand.now_ns = 191_001_000
    hand.receive(Pace(1, 400 * MS, 0, echo_ns=1_000, echo_age_ns=30 * MS))
    assert hand.core._planner()._horizon.delay_ns == 161 * MS


def test_joining__parameters_that_come_in_the_finish_are_not_trained_on() -> None:
    hand = LearnerBench(adopt=False)
    hand.receive(Finishing(4))
    for fragment in range(P):
        hand.update(fragment, 0)
    assert hand.core.waiting == "finish"
    assert hand.core.ledger.steps == 0


def test_lock__what_is_heard_in_the_middle_of_a_step_does_not_begin_the_finish() -> None:
    """The step in progress is booked first; an assert forbade it after the finish had begun."""
    hand = LearnerBench(mode="streaming", interval=2, overlap=1)
    hand.step()
    assert hand.core.waiting is None
    hand.feed(StreamLost("cut"))
    hand.step()
    assert hand.core.waiting is None, "without a stream it trains on"
    hand.receive(Finishing(1))
    hand.receive(Welcome(7, 1, True, (), 1, 0, "running", (Merged(), Merged())))
    assert hand.core.state == "training"
    hand.step()
    assert hand.core.state == "finishing"


def test_background_copies__leave_the_fragment_alone_until_they_are_done() -> None:
    """On an accelerator: neither captured, taken nor reverted meanwhile, and announced only when it can be sent."""
    hand = LearnerBench(adopt=False, async_copies=True)
    for fragment in range(P):
        assert only(hand.update(fragment, 0), ApplyUpdate)
        assert hand.core.waiting == "parameters"
        assert only(hand.feed(UpdateApplied(fragment)), Free) == [Free(0)]
    assert hand.core.waiting is None
    told = hand.step() + hand.step()
    [(fragment, _)] = captures(told)
    assert not [a for a in only(told, SendMessage) if isinstance(a.message, Announce)]
    hand.update(fragment, 1, slot=2)
    hand.receive(Outcome(fragment, 1, 2, "refused", Reason(ReasonCode.NOT_FINITE)))
    during = hand.step()
    assert not only(during, ApplyUpdate)
    assert not only(during, Revert)
    after = hand.feed(Captured(fragment))
    [announced] = only(after, SendMessage)
    assert announced.message.seq == 1
    assert [a.fragment for a in only(after, ApplyUpdate)] == [fragment]
    assert not only(after, Revert), "a capture may end in the middle of a step"
    assert only(hand.step(applied=(fragment,)), Revert) == [Revert(fragment)]


def test_streaming__reconnect_in_the_middle_of_a_step__begins_no_wait_before_its_end() -> None:
    """Only a boundary applies outcomes and updates, so nothing could end that wait."""
    hand = LearnerBench(mode="streaming", overlap=1)
    hand.feed(StreamLost("the agent was killed"))
    for _ in range(4):
        hand.step()
    hand.receive(Welcome(7, 1, False, (), 0, 0, "running", (Merged(), Merged())))
    assert hand.core.waiting is None
    hand.step()
    assert hand.core.waiting == "lock"


def bench_with_background_copies(**settings: object) -> LearnerBench:
    """Return a learner that has captured fragment 1 for slot 1, and announced it."""
    hand = LearnerBench(adopt=False, async_copies=True, **settings)
    for fragment in range(P):
        hand.update(fragment, 0)
        hand.feed(UpdateApplied(fragment))
    assert captures(hand.step() + hand.step()) == [(1, 1)]
    hand.feed(Captured(1))
    return hand


def test_background_copies__begin_an_update_in_the_middle_of_a_step__and_count_it_after_that_step() -> None:
    hand = bench_with_background_copies(apply="overwrite")
    assert only(hand.update(1, 1, seq=1, slot=1), ApplyUpdate)
    assert only(hand.step(applied=(1,)), Free) == [Free(1)]
    ledger = hand.core.ledger.fragments[1]
    assert (ledger.merged, ledger.overwritten, ledger.pending) == (200, 100, 0)


def test_background_copies__of_the_synchronous_modes__begin_only_at_a_boundary() -> None:
    hand = bench_with_background_copies(mode="streaming", overlap=0)
    hand.update(1, 1, seq=1, slot=1)
    hand.feed(UpdateApplied(1))
    assert hand.core.waiting is None
    assert not hand.update(0, 1, slot=2)


def test_a_slow_learner__captures_a_fragment_before_its_next_update_begins() -> None:
    hand = bench_with_background_copies()
    hand.update(0, 1, slot=0)
    hand.update(0, 2, slot=0)
    hand.receive(Pace(1, 50 * MS, 0))
    actions = hand.step(applied=(0,))
    assert [fragment for fragment, _ in captures(actions)] == [0]
    assert not only(actions, ApplyUpdate)
    assert [action.version.n for action in only(hand.feed(Captured(0)), ApplyUpdate)] == [2]


@pytest.mark.parametrize(
    ("seq", "slot", "unmerged_steps"),
    [(1, 1, 2), (0, 1, 4), (0, 0, 0)],
    ids=["merged", "missed", "still on its way"],
)
def test_rebase__keeps_a_share_of_all_work_that_the_update_lacks(seq: int, slot: int, unmerged_steps: int) -> None:
    """A contribution that is still on its way must stay whole, because a later update subtracts it."""
    hand = bench_with_background_copies()
    hand.step()
    [update] = only(hand.update(1, 1, seq=seq, slot=slot), ApplyUpdate)
    assert update.kept_share == kept_share(unmerged_steps, round_steps=4)


@pytest.mark.parametrize("keeps_late_work", [False, True])
def test_late_update__costs_no_work_if_it_brings_nothing_new(keeps_late_work: bool) -> None:
    hand = bench_with_background_copies()
    hand.step()
    hand.receive(Pace(1, 50 * MS, 0, keeps_late_work=keeps_late_work))
    [update] = only(hand.update(1, 1, seq=1, slot=1), ApplyUpdate)
    assert (update.kept_share == 1) == keeps_late_work


def test_background_copies__first_parameters_that_are_newer_already_are_waited_for() -> None:
    """Found by search: training began, and then what it had trained was adopted away."""
    hand = LearnerBench(adopt=False, async_copies=True)
    hand.update(0, 0)
    hand.feed(UpdateApplied(0))
    assert only(hand.update(0, 1, slot=2), ApplyUpdate), "a newer one has come"
    hand.update(1, 0)
    hand.feed(UpdateApplied(1))
    assert hand.core.waiting == "parameters"
    hand.feed(UpdateApplied(0))
    assert hand.core.waiting is None
