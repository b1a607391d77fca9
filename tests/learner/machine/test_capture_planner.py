"""The planner chooses which fragments to capture, and for which slot."""

from __future__ import annotations

from typing import Any

from atoll.learner.machine.capture import CapturePlanner
from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.slot_forecast import Horizon
from atoll.protocol.config import RunConfig
from tests.support.planned_fragments import fragment_state

MS = 1_000_000


def planner(fragments: list[LearnerFragment], **kw: Any) -> CapturePlanner:
    config = RunConfig(run_id="r", fragments=len(fragments), interval=3 * len(fragments), stale_max=1)
    base = {
        "now_ns": 10_000 * MS,
        "step_ns": 100 * MS,
        "closed": 40,
        "closed_at_ns": 10_000 * MS,
        "slot_interval_ns": 300 * MS,
        "slack_ns": 0,
        "delay_ns": 2 * MS,
        "prediction_error_ns": 0,
        "own_steps": 0,
        "last_slot": 3000,
        "joined_slot": 0,
    }
    return CapturePlanner(config, Horizon(**{**base, **kw}), fragments, [100] * len(fragments))


def test_plan__nothing_is_captured_long_before_its_slot_closes() -> None:
    assert planner([fragment_state() for _ in range(8)]).plan([], None) == []


def test_plan__the_next_slot_is_captured_at_the_last_boundary_before_it_closes() -> None:
    late = planner([fragment_state() for _ in range(8)], now_ns=10_200 * MS, own_steps=2)
    assert late.plan([], None) == [(1, 41)]
    waits = planner([fragment_state() for _ in range(8)], now_ns=10_200 * MS, own_steps=2, slack_ns=80 * MS)
    assert waits.plan([], None) == [], "the slot will wait for the next boundary"


def test_plan__a_slow_step_covers_all_slots_that_close_within_it() -> None:
    plan = planner([fragment_state() for _ in range(8)], step_ns=1000 * MS).plan([], 1e9)
    assert plan == [(1, 41), (2, 42), (3, 43)]


def test_plan__a_fragment_that_missed_its_turn_goes_first_longest_unmerged_first() -> None:
    fragments = [fragment_state() for _ in range(8)]
    fragments[3] = fragment_state(last_target_slot=0, last_merged_slot=20)
    fragments[5] = fragment_state(last_target_slot=0, last_merged_slot=10)
    assert planner(fragments).plan([], 100 / 0.3) == [(5, 45), (3, 43)]


def test_plan__a_fragment_that_missed_its_turn_waits_for_the_next__if_the_uplink_keeps_up() -> None:
    fragments = [fragment_state() for _ in range(8)]
    fragments[2] = fragment_state(last_target_slot=0, last_merged_slot=26)
    assert planner(fragments).plan([], 1e9) == []
    assert planner(fragments, step_ns=600 * MS).plan([], 1e9) == [(2, 42), (1, 41)]


def test_plan__bytes_aim_for_the_closing__not_for_the_end_of_the_syncers_wait() -> None:
    """Slot 41 closes in 300 ms, and a step takes 100 ms."""
    fragments = [fragment_state() for _ in range(8)]
    assert planner(fragments).plan([], 100 / 0.18) == []
    assert planner(fragments).plan([], 100 / 0.21) == [(1, 41)]
    assert planner(fragments, copy_ns=30 * MS).plan([], 100 / 0.18) == [(1, 41)]


def test_plan__the_uplink_is_kept_free_for_a_fragment_that_waits_twice_as_long_as_any_other() -> None:
    """It was just overwritten and has nothing to send at this boundary; at the next it has."""
    others = [fragment_state(last_target_slot=0, last_merged_slot=20) for _ in range(7)]
    starved = fragment_state(worked=False, last_target_slot=0, last_merged_slot=-1)
    assert planner([*others, starved]).plan([], 100 / 0.3) == []
    assert (
        planner([*others, fragment_state(worked=False, last_target_slot=0, last_merged_slot=1)]).plan([], 100 / 0.3)
        != []
    )
    [first, *_] = planner([*others, fragment_state(last_target_slot=0, last_merged_slot=-1)]).plan([], 100 / 0.3)
    assert first[0] == 7


def test_plan__unsettled_or_too_old_anchors_are_left_alone() -> None:
    fragments = [fragment_state(settled=False), fragment_state(anchor_n=1, newest_n=3, newest_slot=33)]
    assert planner(fragments, step_ns=1000 * MS).plan([], 1e9) == []


def test_plan__rounds_that_made_no_version_do_not_make_an_anchor_old() -> None:
    fragments = [fragment_state(anchor_n=0, newest_n=0, newest_slot=0), fragment_state()]
    assert planner(fragments, closed=400, step_ns=1000 * MS).plan([], 1e9) != []


def test_plan__the_uplink_holds_at_most_one_more_at_the_next_boundary() -> None:
    fragments = [fragment_state(last_target_slot=0) for _ in range(8)]
    slow_link = planner(fragments).plan([], 100 / 0.3)
    assert len(slow_link) == 2
    assert planner(fragments).plan([100, 100], 100 / 0.3) == []
    assert len(planner(fragments, step_ns=2400 * MS).plan([], 1e9)) == 8


def test_plan__a_transfer_that_cannot_arrive_in_time_names_the_round_after() -> None:
    fragments = [fragment_state() for _ in range(8)]
    fragments[1] = fragment_state(last_target_slot=0, anchor_n=5, newest_n=5, newest_slot=33)
    [(fragment, slot)] = planner(fragments).plan([], 100 / 1.5)
    assert (fragment, slot) == (1, 49)


def test_plan__a_slot_that_closes_while_the_announcement_is_on_its_way_is_left_out() -> None:
    """80 ms away: the slot that closes in 50 ms is lost; one whose time is long past is late, and open."""
    fragments = [fragment_state() for _ in range(4)]
    fragments[1] = fragment_state(last_target_slot=0, newest_slot=37)
    far: dict[str, Any] = {"delay_ns": 160 * MS, "slot_interval_ns": 50 * MS, "closed_at_ns": 10_080 * MS}
    assert (1, 45) in planner(fragments, now_ns=10_000 * MS, **far).plan([], None)
    late = planner(fragments, now_ns=10_400 * MS, **far).plan([], None)
    assert (1, 41) in late


def test_plan__an_idle_link_that_looked_bad_is_tried_with_one_fragment() -> None:
    fragments = [fragment_state(last_target_slot=0, newest_slot=40) for _ in range(8)]
    hopeless = 100 / 3600
    assert planner(fragments).plan([], hopeless) == []
    [(fragment, slot)] = planner(fragments, probe=True).plan([], hopeless)
    assert slot == 40 + 8 + (fragment - 40) % 8, "the round after next gives it the most time"
    assert planner([fragment_state(settled=False) for _ in range(8)], probe=True).plan([], hopeless) == []


def test_plan__bytes_are_waited_for_at_most_half_a_round() -> None:
    """overlap 2 of H = 3: collecting ends after 1.5 steps."""
    one = [fragment_state(last_target_slot=0, newest_slot=40)]
    assert planner(one, own_steps=0).plan([], 100 / 0.24) == [(0, 41)]
    assert planner(one, own_steps=0).plan([], 100 / 0.47) != [(0, 41)]


def test_plan__the_way_of_the_last_byte_is_part_of_a_transfer() -> None:
    """Of 200 ms to the syncer and back."""
    one = [fragment_state(last_target_slot=0, newest_slot=40)]
    assert planner(one, delay_ns=200 * MS, slack_ns=500 * MS).plan([], 100 / 0.24) == [(0, 41)]
    assert planner(one, delay_ns=200 * MS, slack_ns=500 * MS).plan([], 100 / 0.26) != [(0, 41)]
