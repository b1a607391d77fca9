"""Sites that keep differing in their hyperparameters are reported, once."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from atoll.protocol.messages import Counters, Report
from atoll.protocol.problems import ProblemKind
from atoll.storage.tape.records import NoticeLine, ProblemsLine
from atoll.syncer.machine.events import Write
from atoll.syncer.machine.findings.differences import Differences
from atoll.syncer.machine.findings.problems import ProblemPublisher
from tests.support.syncer_bench import Bench, S, back, restarted, two


def notices(
    lrs: Callable[[int], tuple[float, float]],
    groups: Callable[[int], Any] = lambda _: ((), ()),
) -> list[str]:
    core = two().core
    differences = Differences(core._ctx, core.roster)
    publisher = ProblemPublisher(core._ctx, core.roster)
    fragments = core._ctx.config.fragments
    for slot in range(60 * fragments):
        for index, member in enumerate(core.roster):
            differences.record_report(
                member, Report(Counters(), lr=lrs(slot)[index], hyperparameters=groups(slot)[index]), slot
            )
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
    assert "may have missed an edit, and run `atoll resume RUN --new-recipe`" in text


def test_another_learning_rate__stays_a_problem_through_a_restart__until_it_is_corrected() -> None:
    bench = Bench(learners=2, steps=400, grace_factor=0.0)

    def train(steps: range, lr_of_b: float) -> list[ProblemKind]:
        for step in steps:
            bench.pass_ns(S)
            bench.receive_from("a", Report(bench.counters(step), lr=0.004))
            bench.receive_from("b", Report(bench.counters(step), lr=lr_of_b))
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


def differences(name: str, values: Callable[[int], tuple[Any, Any]]) -> list[str]:
    """Return the notices about two sites that agree except in one hyperparameter, which both their groups have."""

    def groups(slot: int) -> list[Any]:
        return [[(group, (("eps", 1e-8), (name, own))) for group in ("embed", "head")] for own in values(slot)]

    return notices(lambda _: (0.01, 0.01), groups=groups)


@pytest.mark.parametrize(
    ("name", "a", "b"),
    [
        ("betas[1]", 0.999, 0.95),
        ("betas[0]", 0.91, 0.9),
        ("weight_decay", 0.1, 0.0),
        ("initial_lr", 0.0033, 0.003),
        ("ns_steps", 6.0, 5.0),
        ("nesterov", "True", "False"),
        ("optimizer", "Muon", "Adam"),
        ("clip", 1.0, "None"),
    ],
)
def test_any_constant_hyperparameter__is_named_once__with_both_values(name: str, a: Any, b: Any) -> None:
    [text] = differences(name, lambda _: (a, b))
    shown = [value if isinstance(value, str) else f"{value:g}" for value in (a, b)]
    assert text.startswith(f"learner a has {name}={shown[0]}, but learner b has {shown[1]} (in the group of embed);")


def test_a_constant_learning_rate__is_compared_exactly() -> None:
    [text] = notices(lambda _: (0.0033, 0.003))
    assert "a learning rate of 0.0033, but learner b has 0.003" in text


@pytest.mark.parametrize("scalar_lr", [0.001, 0.2, 0.5], ids=["lowest", "highest at one site", "highest at both"])
def test_a_difference_in_one_group__is_quoted_with_that_groups_rates(scalar_lr: float) -> None:
    sites = [{"embed": 0.32, "head": 0.011, "scalars": scalar_lr}, {"embed": 0.08, "head": 0.01, "scalars": scalar_lr}]
    groups = [[(group, (("lr", lr),)) for group, lr in rates.items()] for rates in sites]
    [text] = notices(lambda _: [max(rates.values()) for rates in sites], groups=lambda _: groups)
    assert text.startswith("learner a has a learning rate of 0.32, but learner b has 0.08 (in the group of embed);")


def test_a_scheduled_decay__is_named_if_it_is_far_off() -> None:
    assert len(differences("weight_decay", lambda slot: (2e-4 * (999 - slot), 1e-4 * (999 - slot)))) == 1


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("weight_decay", lambda slot: (1e-4 * (999 - slot), 1e-4 * (998 - slot))),
        ("momentum", lambda slot: (0.95, min(0.95, 0.85 + slot / 1000))),
        ("momentum", lambda slot: (0.9 if slot < 17 else 0.5, 0.9 if slot < 19 else 0.5)),
        ("beta2", lambda _: (0.95, 0.949999988079071)),
    ],
    ids=["lag", "own warm-up", "step", "fp32"],
)
def test_values_that_move_or_round__are_not_named(name: str, values: Callable[[int], Any]) -> None:
    assert differences(name, values) == []
