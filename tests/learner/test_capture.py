"""The planner of captures over all that a learner may know of time (R4)."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import example, given
from hypothesis import strategies as st

from atoll.learner.machine.capture import CapturePlanner
from atoll.learner.machine.slot_forecast import Horizon
from atoll.protocol.config import Length, RunConfig
from tests.support.planned_fragments import fragment_state

MS = 1_000_000
P = 8
T = 80
"""Fragments; slots that have closed."""
CONFIG = RunConfig(run_id="r", fragments=P, interval=24)


def ms(most: int, least: float = 0.0) -> st.SearchStrategy[int]:
    return st.floats(least, most).map(lambda value: int(value * MS))


@st.composite
def horizons(draw: st.DrawFn) -> Horizon:
    """The boundary at which T was heard to have closed, in the middle of a run."""
    interval_ns = draw(ms(20_000, least=1.0))
    received_ns = 1000 * MS
    return Horizon(
        now_ns=received_ns,
        step_ns=draw(ms(10_000, least=0.1)),
        closed=T,
        closed_at_ns=received_ns,
        slot_interval_ns=interval_ns,
        slack_ns=draw(ms(3000)),
        delay_ns=draw(ms(4000)),
        prediction_error_ns=draw(ms(3000)),
        own_steps=0,
        last_slot=CONFIG.slots_in(Length(steps=2400)),
        joined_slot=0,
        announce_margin_ns=draw(st.floats(0, 0.5)) * P * interval_ns,
        bytes_margin_ns=draw(st.floats(0, 0.5)) * P * interval_ns,
    )


def named(at: Horizon) -> set[int]:
    """What is captured at this boundary where the link is idle and each fragment was merged in its last turn."""
    last_turns = [CONFIG.next_slot_of(p, T) - P for p in range(P)]
    fragments = [
        fragment_state(
            anchor_n=10, newest_n=10, newest_slot=slot, last_target_slot=slot, last_merged_slot=slot, passed_slot=slot
        )
        for slot in last_turns
    ]
    return {slot for _, slot in CapturePlanner(CONFIG, at, fragments, [1000] * P).plan([], None)}


def early_enough_ns(at: Horizon, slot: int) -> float:
    """Until when announcement and bytes of `slot` are in time by all that is known and by experience."""
    closing_ns = at.closed_at_ns + (slot - T) * at.slot_interval_ns - at.delay_ns
    overlap_ns = CONFIG.overlap * at.slot_interval_ns / CONFIG.slot_steps
    return min(closing_ns - at.announce_margin_ns, closing_ns + overlap_ns - at.bytes_margin_ns)


SLACK_ABOVE_OVERLAP = Horizon(
    now_ns=1000 * MS,
    step_ns=MS,
    closed=T,
    closed_at_ns=1000 * MS,
    slot_interval_ns=MS,
    slack_ns=MS,
    delay_ns=0,
    prediction_error_ns=0,
    own_steps=0,
    last_slot=10 * T,
    joined_slot=0,
    bytes_margin_ns=4 * MS,
)


@given(horizons())
@example(SLACK_ABOVE_OVERLAP)
def test_each_coming_slot_is_named_at_the_last_boundary_that_is_early_enough(at: Horizon) -> None:
    """Of a round of which nothing is heard meanwhile. What is late at one boundary had its chance at the one before."""
    in_time = {slot for slot in range(T + 1, T + P + 1) if early_enough_ns(at, slot) > at.now_ns}
    seen: set[int] = set()
    for step in range(3 * CONFIG.interval):
        seen |= named(replace(at, now_ns=at.now_ns + step * at.step_ns, own_steps=step))
    assert in_time <= seen
