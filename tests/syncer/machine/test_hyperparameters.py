"""A site whose config states other hyperparameters than the run's waits until the owner allows that (R53)."""

from dataclasses import replace

import pytest

from atoll.protocol.hyperparameters import stated_values
from atoll.protocol.messages import RefusalKind, Report, Welcome
from tests.support.syncer_bench import Bench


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


def test_without_values_in_the_plan__sites_are_compared_with_each_other() -> None:
    bench = run_with(())
    assert isinstance(bench.hello("a", hyperparameters=stating(lr=0.004)), Welcome)
    assert "but learner a has 0.004" in bench.hello("b", hyperparameters=stating(lr=0.002)).message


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
