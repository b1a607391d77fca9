"""A new session's checkpoints get numbers above all that any learner may have used (R52), also in a fork (R54)."""

from __future__ import annotations

import pytest

from atoll.protocol.messages import Refuse, Report, Welcome
from atoll.syncer.machine.events import StreamClosed
from tests.support.syncer_bench import Bench, restarted

OFFSET = 10_000_000


def fleet_at(step: int) -> Bench:
    bench = Bench(learners=2, steps=400)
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


def new_fork() -> Bench:
    return Bench(learners=2, steps=400, first_run_id="parent", checkpoint_offset=OFFSET)


def fork_after(steps: int) -> Bench:
    """Return a fork whose learner "a" has made these steps, before it and the syncer have crashed."""
    bench = new_fork()
    bench.join("a")
    bench.receive_from("a", Report(bench.counters(2), checkpoint_step=OFFSET + steps))
    restarted(bench)
    return bench


def test_a_fork__counts_from_its_offset() -> None:
    assert first_number(new_fork(), "a") == OFFSET
    assert first_number(fork_after(0), "b") == OFFSET
    assert first_number(fork_after(100), "b") > OFFSET + 100


@pytest.mark.parametrize("name", ["a", "late"])
@pytest.mark.parametrize("parents_step", [1, 50, 5000, OFFSET - 1])
def test_a_fork__refuses_its_parents_folder__whatever_it_has_trained(name: str, parents_step: int) -> None:
    refusal = fork_after(100).hello(name, resumed_step=parents_step)
    assert isinstance(refusal, Refuse)
    assert "give the script an empty folder" in refusal.message


def test_a_new_fork__refuses_the_folder_of_another_fork() -> None:
    assert isinstance(new_fork().hello("a", resumed_step=OFFSET + 100), Refuse)


def test_a_fork__takes_a_renamed_site__that_has_trained_on_while_offline() -> None:
    assert isinstance(fork_after(100).hello("renamed", resumed_step=OFFSET + 5000), Welcome)
