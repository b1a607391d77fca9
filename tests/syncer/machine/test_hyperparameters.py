"""A site whose config states other hyperparameters than the run's waits until the owner allows that (R53)."""

from dataclasses import replace

import pytest

from atoll.protocol.hyperparameters import stated_values
from atoll.protocol.messages import RefusalKind, Report, Welcome
from atoll.syncer.machine.events import StreamClosed
from tests.support.syncer_bench import Bench, restarted


def stating(**values: float):
    return stated_values(values.items())


def run_with(hyperparameters, **settings) -> Bench:
    bench = Bench(learners=2, **settings)
    bench.core._ctx.plan = replace(bench.plan, hyperparameters=hyperparameters)
    return bench


def test_a_site_with_another_value__is_refused__also_when_it_is_alone() -> None:
    refusal = run_with(stating(lr=0.004, eps=1e-8)).hello("a", hyperparameters=stating(lr=0.002, eps=1e-8))
    assert refusal.kind is RefusalKind.OTHER_PLAN
    assert refusal.message.startswith("this site states lr=0.002, but the run has 0.004; correct its config")


def test_without_values_in_the_plan__the_first_site_states_them() -> None:
    bench = run_with(())
    assert isinstance(bench.hello("a", hyperparameters=stating(lr=0.004)), Welcome)
    assert "but the run has 0.004" in bench.hello("b", hyperparameters=stating(lr=0.002)).message


@pytest.mark.parametrize("was_merged", [False, True])
def test_a_lone_site__may_correct_its_values_only_before_its_first_merge(was_merged: bool) -> None:
    bench = Bench()
    bench.hello("a", hyperparameters=stating(lr=0.004))
    bench.report("a", 0)
    if was_merged:
        announce = bench.announce("a", 1, 1, steps=2)
        bench.report("a", 2)
        bench.arrive("a", announce)
    bench.feed(StreamClosed(bench.streams["a"]))
    restarted(bench)
    assert isinstance(bench.hello("a", hyperparameters=stating(lr=0.002)), Welcome) != was_merged
    assert isinstance(bench.hello("b", hyperparameters=stating(lr=0.004)), Welcome) == was_merged


@pytest.mark.parametrize("stated", [(), stating(lr=0.004, momentum=0.9)])
def test_values_that_only_one_side_states__are_no_difference(stated) -> None:
    assert isinstance(run_with(stating(lr=0.004, eps=1e-8)).hello("a", hyperparameters=stated), Welcome)


def test_the_owner__may_allow_other_values() -> None:
    bench = run_with(stating(lr=0.004), mixed_hyperparameters=1)
    assert isinstance(bench.hello("a", hyperparameters=stating(lr=0.002)), Welcome)


def test_samples_of_a_schedule__are_never_compared() -> None:
    bench = run_with(stating(lr=0.004), steps=400)
    for name in "ab":
        bench.join(name)
    for step in range(2, 80, 2):
        bench.receive_from("a", Report(bench.counters(step), lr=0.004))
        bench.receive_from("b", Report(bench.counters(step), lr=0.001))
    assert len(bench.core.roster.ready()) == 2
