"""A new session's checkpoints get numbers above all that any learner may have used (R52)."""

from __future__ import annotations

import pytest

from atoll.protocol.initial_weights import InitialWeights, WeightsOrigin
from atoll.protocol.messages import Refuse, Report, Welcome
from atoll.syncer.machine.events import StreamClosed
from tests.support.syncer_bench import Bench, restarted


def fleet_at(step: int, **settings: object) -> Bench:
    bench = Bench(learners=2, steps=400, **settings)
    for name, own_step in (("a", step), ("b", step - 50)):
        bench.join(name)
        bench.receive_from(name, Report(bench.counters(2), checkpoint_step=own_step))
    return bench


def first_number(bench: Bench, name: str) -> int:
    return bench.hello(name).progress.checkpoint_step


def test_the_first_learners__count_from_0__and_a_late_one_from_the_highest() -> None:
    bench = Bench(learners=2)
    bench.join("a")
    bench.feed(StreamClosed(bench.streams["a"]))
    assert first_number(bench, "b") == 0
    assert first_number(fleet_at(100), "c") == 100


@pytest.mark.parametrize("name", ["a", "another host"])
def test_after_a_kill__numbers_continue_above_the_steps_that_were_not_reported(name: str) -> None:
    bench = fleet_at(100)
    bench.feed(StreamClosed(bench.streams["a"]))
    assert first_number(bench, name) > 100 + bench.config.slot_steps


def test_a_kill__adds_nothing_once_the_others_have_trained_past_it() -> None:
    bench = fleet_at(100)
    bench.feed(StreamClosed(bench.streams["a"]))
    bench.receive_from("b", Report(bench.counters(200), checkpoint_step=248))
    assert first_number(bench, "a") == 248


def test_a_new_syncer__continues_above_the_numbers_on_the_tape() -> None:
    bench = fleet_at(100)
    restarted(bench)
    assert first_number(bench, "c") > 100 + bench.config.slot_steps


def answer_to_loop(bench: Bench, name: str, step: int) -> Welcome | Refuse:
    return bench.hello(name, resumed_step=step, weights=InitialWeights(WeightsOrigin.RESUMED, step=step))


@pytest.mark.parametrize("step", [50, 5000, 280_000_060], ids=["own", "of the parent", "of a fork of 0.10"])
def test_a_fork_of_version_0_10__takes_a_loop_with_any_number__also_after_a_crash(step: int) -> None:
    bench = fleet_at(100, first_run_id="parent")
    restarted(bench)
    assert isinstance(answer_to_loop(bench, "late", step), Welcome)


def test_a_fork__refuses_a_loop_that_would_save_in_its_parents_folder() -> None:
    bench = fleet_at(100, first_run_id="parent", parent_run_id="parent")
    restarted(bench)
    refusal = answer_to_loop(bench, "late", 5000)
    assert isinstance(refusal, Refuse)
    assert "atoll.checkpoint_folders" in refusal.message
    assert isinstance(bench.hello("with folders", resumed_step=5000), Welcome)
    assert isinstance(answer_to_loop(bench, "renamed", 100), Welcome)
    assert isinstance(answer_to_loop(bench, "a", 5000), Welcome), "it may have trained offline"
