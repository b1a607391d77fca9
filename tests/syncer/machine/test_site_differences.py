"""Sites that keep differing in their data or their learning rate are reported, once."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from atoll.protocol.messages import Report
from atoll.protocol.problems import ProblemKind
from atoll.storage.tape.records import NoticeLine, ProblemsLine
from atoll.syncer.machine.events import Write
from atoll.syncer.machine.learners.differences import Differences
from atoll.syncer.machine.learners.problems import ProblemPublisher
from tests.support.syncer_bench import Bench, S, back, restarted, two


def notices(lrs: Callable[[int], tuple[float, float]], rounds_with_other_data: int = 0) -> list[str]:
    core = two().core
    differences = Differences(core._ctx, core.roster)
    publisher = ProblemPublisher(core._ctx, core.roster)
    fragments = core._ctx.config.fragments
    for slot in range(60 * fragments):
        for index, member in enumerate(core.roster):
            member.data.identity = index * (slot < rounds_with_other_data * fragments)
            differences.record_report(member, lrs(slot)[index], slot)
        publisher.publish_changes()
    lines = (each.record for each in core._ctx.take_actions() if isinstance(each, Write))
    return [line.text for line in lines if isinstance(line, NoticeLine)]


@pytest.mark.parametrize(
    "schedule",
    [lambda slot: (slot + 1) * 1e-5, lambda slot: 0.5**slot, lambda slot: 1e-3 if slot < 17 else 1e-4],
    ids=["warm-up", "decay", "step"],
)
def test_a_learner_that_lags_in_the_schedule__is_not_reported(schedule: Callable[[int], float]) -> None:
    assert notices(lambda slot: (schedule(slot + 1), schedule(slot))) == []


@pytest.mark.parametrize("warmup_slots", [20, 2000])
def test_a_learner_that_returns_with_its_own_warm_up__is_not_reported(warmup_slots: int) -> None:
    assert notices(lambda slot: (0.004, 0.004 * min(1, (slot - 30) / warmup_slots if slot > 30 else 1))) == []


@pytest.mark.parametrize("schedule", [lambda slot: slot + 1, lambda slot: 1000 - slot], ids=["warm-up", "decay"])
def test_half_the_learning_rate__is_reported__in_any_phase(schedule: Callable[[int], float]) -> None:
    assert len(notices(lambda slot: (2e-6 * schedule(slot), 1e-6 * schedule(slot)))) == 1


def test_a_resumed_learning_rate__is_reported() -> None:
    [text] = notices(lambda _: (0.004, 0.002))
    assert text.startswith("learner a has a learning rate of 0.004, but learner b has 0.002")


@pytest.mark.parametrize(("rounds", "count"), [(15, 0), (60, 1)])
def test_other_data__is_reported_after_a_grace_period(rounds: int, count: int) -> None:
    assert ["has read other data" in each for each in notices(lambda _: (0, 0), rounds)] == [True] * count


def test_another_learning_rate__stays_a_problem_through_a_restart__until_it_is_corrected() -> None:
    bench = Bench(learners=2, steps=400, grace_factor=0.0)

    def train(steps: range, lr_of_b: float) -> list[ProblemKind]:
        for step in steps:
            bench.pass_ns(S)
            bench.say("a", Report(bench.counters(step), lr=0.004))
            bench.say("b", Report(bench.counters(step), lr=lr_of_b))
        return [problem.kind for problem in bench.written(ProblemsLine)[-1].problems]

    for name in "ab":
        bench.join(name)
    assert train(range(2, 40, 2), 0.002) == [ProblemKind.LEARNING_RATE]
    restarted(bench)
    for name in "ab":
        back(bench, name)
    train(range(40, 80, 2), 0.002)
    assert [len(line.problems) for line in bench.written(ProblemsLine)] == [1]
    assert train(range(80, 120, 2), 0.004) == []
