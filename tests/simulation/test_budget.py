"""An outage or a slow syncer may delay the end, but changes neither the budget nor the schedule (R33)."""

from __future__ import annotations

import re
from itertools import product

import pytest

from atoll.protocol.config import Length
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.problems import ProblemKind
from atoll.storage.tape.records import NoticeLine, ProblemsLine, SlotLine
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World as PlainWorld
from tests.simulation.world import World
from tests.support.world_tapes import equal

STEPS = 400
BATCH = 3000
SEEDS = [1, 2, 3]
OUTAGES = ["store", "syncer", "frozen"]
UNITS = ["recipe", *Length._fields]


def cases(combinations, *, quick) -> list:
    return [pytest.param(*case, marks=() if case in quick else pytest.mark.slow) for case in combinations]


def run_of(unit: str, seed: int = 1, *, steps: int = STEPS, steps_ms=(100, 100, 100), **settings) -> World:
    """Return a run whose length is this many steps of three sites."""
    recipe = DeclaredRecipe(steps * BATCH, BATCH, 1000, 3) if unit == "recipe" else None
    learners = [
        LearnerSpec(name=f"l{index}", step_ns=step_ms * MS, tokens=1000, recipe=recipe, batches=3 * steps)
        for index, step_ms in enumerate(steps_ms)
    ]
    length = {} if recipe else {unit: getattr(Length(steps, steps * BATCH, 1.0), unit)}
    return World(seed=seed, learners=learners, expected=3, fragments=8, **({"steps": 0} | length | settings))


def train_to(world: World, progress: float) -> None:
    world.run_until(lambda: any(each.machine.progress >= progress for each in world.sessions), limit_s=900)


def interrupt(world: World, kind: str, for_s: int) -> None:
    if kind == "store":
        world.syncer.disk.full = True
        world.clock.call_after(for_s * S, lambda: setattr(world.syncer.disk, "full", False))
    elif kind == "frozen":
        world.syncer.sleep()
        world.clock.call_after(for_s * S, world.syncer.wake)
    else:
        world.syncer.die(for_s * S)


def pass_time(world: World, span_s: float) -> None:
    until_ns = world.clock.now_ns + span_s * S
    world.run_until(lambda: world.clock.now_ns >= until_ns, limit_s=span_s + 10)


def trained_share(world: World) -> float:
    return sum(each.machine.ledger.tokens for each in world.sessions) / (STEPS * BATCH)


def kept_share(world: World, steps: int = STEPS) -> float:
    lines = world.records(SlotLine)
    kept = [each.c_tokens for line in lines for each in line.merged if line.adopted in (None, each.id.session)]
    return sum(kept) / world.config.fragments / (steps * BATCH)


@pytest.mark.parametrize(
    ("unit", "kind", "seed"),
    cases(product(UNITS, OUTAGES, SEEDS), quick=[("recipe", "store", 1), ("epochs", "syncer", 1)]),
)
def test_outage_beyond_the_end__keeps_the_schedule__and_sites_wait(unit: str, kind: str, seed: int) -> None:
    world = run_of(unit, seed)
    train_to(world, 0.6)
    interrupt(world, kind, 90)
    pass_time(world, 8)
    assert [each.machine.progress for each in world.sessions] == pytest.approx([trained_share(world)] * 3, abs=0.02)
    pass_time(world, 80)
    assert [(each.cause, each.blocked) for each in world.sessions] == [("budget", True)] * 3
    world.run()
    assert kept_share(world) == pytest.approx(1, abs=0.02)
    assert trained_share(world) == pytest.approx(1, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["store", "syncer"])
@pytest.mark.parametrize("unit", ["tokens", "epochs"])
def test_unequal_sites__stop_together(unit: str, kind: str) -> None:
    world = run_of(unit, steps_ms=(50, 100, 400))
    train_to(world, 0.5)
    interrupt(world, kind, 40)
    world.run()
    assert kept_share(world) == pytest.approx(1, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("stretch_max", [1, 16])
@pytest.mark.parametrize("unit", UNITS)
def test_two_seconds_for_each_write__overspend_nothing(unit: str, seed: int, stretch_max: int) -> None:
    world = run_of(unit, seed, steps=1500, steps_ms=(10, 10, 10), commit_ns=2 * S, stretch_max=stretch_max)
    world.run()
    assert kept_share(world, 1500) == pytest.approx(1, abs=0.02)


def test_stretched_interval__stays_a_problem__with_its_cause() -> None:
    world = run_of("recipe", steps=800, steps_ms=(20, 20, 20), commit_ns=500 * MS, stretch_max=16)
    world.run()
    [problem] = [each for each in world.records(ProblemsLine)[-1].problems if each.kind is ProblemKind.INTERVAL]
    assert re.search(r"grew to \d+ steps instead of 24, .* the store needs 0\.\d+ s for each write$", problem.cause)


@pytest.mark.parametrize(
    ("unit", "kind"), cases(product(["recipe", "tokens", "epochs"], ["store", "syncer"]), quick=[("tokens", "store")])
)
def test_peers_that_die_in_an_outage__set_the_schedule_back(unit: str, kind: str) -> None:
    world = run_of(unit)
    train_to(world, 0.6)
    interrupt(world, kind, 30)
    pass_time(world, 5)
    world.crash("l1")
    world.crash("l2")
    survivor = world.sessions[0].machine
    world.run_until(lambda: survivor.progress == 1, limit_s=30)
    world.run_until(lambda: survivor.progress < 1, limit_s=60)
    pass_time(world, 0.5)
    progress = survivor.progress
    steps_before = survivor.ledger.steps
    world.run()
    rest = (survivor.ledger.steps - steps_before) * 1000 / (STEPS * BATCH)
    # A failing store may hold back the merges of a round of the dead sites' work, which count once they are stored.
    held_back = 2 * world.config.interval * 1000 / (STEPS * BATCH) if kind == "store" else 0
    assert 0.1 < 1 - progress - held_back - 0.02 <= rest <= 1 - progress + 0.02
    if unit != "epochs":  # Rows that a dead site has read still count.
        assert kept_share(world) == pytest.approx(1, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("for_s", [120, 600])
@pytest.mark.parametrize("kind", ["store", "syncer"])
@pytest.mark.parametrize("unit", UNITS)
def test_dropped_work__is_trained_again__for_every_kind_of_length(unit: str, kind: str, for_s: int) -> None:
    world = run_of(unit, steps=1500)
    train_to(world, 0.05)
    interrupt(world, kind, for_s)
    world.run()
    assert any(line.adopted for line in world.records(SlotLine))
    assert kept_share(world, 1500) == pytest.approx(1, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("unit", UNITS)
def test_peers_that_die_in_a_very_long_outage__make_the_schedule_skip_nothing(unit: str) -> None:
    world = run_of(unit, steps=1500)
    train_to(world, 0.05)
    interrupt(world, "syncer", 130)
    world.crash("l1")
    world.crash("l2")
    pass_time(world, 129)
    survivor = world.sessions[0].machine
    before = survivor.progress
    pass_time(world, 12)
    assert world.syncer.core.slots.progress.done == pytest.approx(before, abs=0.08)
    assert survivor.progress == pytest.approx(before, abs=0.08)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize(
    "length", [{"steps": 48}, {"steps": 0, "tokens": 48_000}, {"steps": 0, "epochs": 1.0}], ids=str
)
def test_learners_that_stop_at_the_end__still_give_every_fragment_an_exact_update(length: dict, count: int) -> None:
    world = World(seed=1, learners=equal(count, batches=48), fragments=3, interval=12, **length)
    world.run()
    assert {line.fragment for line in world.records(SlotLine) if line.exact and line.merged} == {0, 1, 2}


@pytest.mark.parametrize("progress", [0.999, 1.0])
def test_run_that_begins_within_its_last_slot__ends(progress: float) -> None:
    world = PlainWorld(seed=1, learners=equal(2), steps=600, fragments=2, interval=12)
    world.run_until(lambda: world.syncer.core.fragments.seeded, limit_s=10)
    world.syncer.core.slots.begin_at(progress)
    for member in world.syncer.core.roster:
        world.syncer.core.slots.send_pace(member)
    world.run_until(lambda: world.syncer.over, limit_s=30)
    assert all(each.machine.ledger.steps <= 12 for each in world.sessions)


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["recipe", "epochs"])
def test_advice_after_a_restart__covers_the_work_of_all_sites(unit: str) -> None:
    world = run_of(unit, interval=8)
    train_to(world, 0.2)
    interrupt(world, "syncer", 20)
    world.run()
    [text] = [line.text for line in world.records(NoticeLine) if "without merges" in line.text]
    steps = int(text.split()[3])
    advised = float(text.rpartition("=")[2].strip("`"))
    assert advised / world.length.amount == pytest.approx(1 + steps / STEPS, abs=0.01)
