"""Warnings about learners whose work would be wasted, or would harm the model."""

from __future__ import annotations

from itertools import permutations

import pytest

from atoll.protocol.messages import LOCAL_STATE, WASTED, Counters, Refuse, Report
from atoll.storage.tape.records import FleetLine
from atoll.syncer.machine.events import Notice
from tests.support.syncer_bench import Bench


@pytest.mark.parametrize(("tokens", "told"), [(64, 0), (100 * 101, 1), (100 * 8, 0), (1, 0)])
def test_units__a_learner_far_from_the_runs_batch_is_named_once(tokens: int, told: int) -> None:
    bench = Bench(learners=2)
    for name in ("a", "b", "c"):
        bench.join(name)
    for steps in (8, 10, 12):
        bench.report("a", steps)
        bench.report("b", steps)
        zeros = (0,) * bench.config.fragments
        bench.receive_from("c", Report(Counters(steps, steps * tokens, 0.0, zeros, zeros)))
    said = [a.text for a in bench.actions if isinstance(a, Notice) and "tokens per step" in a.text]
    assert len(said) == told
    assert all(f"learner c reports {tokens:,} tokens per step, but the run's batch is 100" in text for text in said)


@pytest.mark.parametrize("order", list(permutations([("a", 100), ("b", 400), ("c", 25)])))
def test_the_runs_batch__is_the_largest_of_the_expected_sites__and_then_final(order) -> None:
    bench = Bench(learners=3)
    zeros = (0,) * bench.config.fragments
    for name, tokens in (*order, ("unexpected", 900)):
        bench.join(name)
        for steps in (4, 8):
            bench.receive_from(name, Report(Counters(steps, steps * tokens, 0.0, zeros, zeros)))
    assert (bench.written(FleetLine)[-1].batch_tokens, bench.written(FleetLine)[-1].is_measured) == (400, True)


def test_a_long_first_batch__does_not_stay_the_runs() -> None:
    """A Trainer that groups by length begins with its longest batch."""
    bench = Bench()
    bench.join("a")
    for steps, tokens in ((1, 1000), (4, 1600), (8, 2400)):
        bench.receive_from("a", Report(Counters(steps, tokens)))
    assert bench.written(FleetLine)[-1].batch_tokens == 400


@pytest.mark.parametrize("announced", [False, True])
@pytest.mark.parametrize("counters", [Counters(0, 10**9), Counters(10**9, 1), Counters(2, 200, data_weight=-1.0)])
def test_impossible_counters__evict_a_learner_before_they_define_the_run(counters: Counters, announced: bool) -> None:
    bench = Bench(steps=0, tokens=1000)
    bench.join("a")
    if announced:
        bench.announce("a", 1, 1, steps=2, counters=counters)
    else:
        bench.receive_from("a", Report(counters))
    assert [refusal.kind for refusal in bench.sent_to("a", Refuse)] == ["evicted"]
    assert not bench.written(FleetLine)


def test_an_evicted_learner__does_not_leave_its_batch_behind() -> None:
    bench = Bench()
    bench.join("a")
    for steps in (2, 1):
        bench.receive_from("a", Report(Counters(steps, 1000 * steps)))
    bench.join("b")
    bench.report("b", 2)
    assert [line.batch_tokens for line in bench.written(FleetLine) if line.batch_tokens] == [1000, 100]


def test_notes__are_shown_once__and_waste_once_for_each_learner() -> None:
    bench = Bench(learners=2)
    notes = ((LOCAL_STATE, "frozen"), (WASTED, "broken"))
    for name in ("a", "b"):
        bench.join(name)
    for steps, known in ((2, notes[:1]), (4, notes), (6, notes), (8, ()), (10, ((WASTED, "other"), (WASTED, "text")))):
        for name in ("a", "b"):
            bench.receive_from(name, Report(bench.counters(steps), notes=known))
    said = [action.text for action in bench.actions if isinstance(action, Notice) and "reports:" in action.text]
    assert said == ["learner a reports: frozen", "learner a reports: broken", "learner b reports: broken"]
