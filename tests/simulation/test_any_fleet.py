"""A run with a recipe trains the recipe's tokens, with the same factors and pace, whoever arrives first (R33, R46)."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import permutations
from typing import Any

import pytest

from atoll.common.endings import Ending
from atoll.monitor.analysis.diagnostics import summary_findings
from atoll.monitor.analysis.recipe_comparison import compare_with_recipe
from atoll.protocol.config import STRETCH_MAX
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import ProblemsLine, QuorumLine, SlotLine
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World as UncheckedWorld
from tests.simulation.helpers import notices
from tests.simulation.world import World
from tests.support.views import fold
from tests.support.world_tapes import tape_of

BATCH_TOKENS = 6400
RECIPE_TOKENS = 240 * BATCH_TOKENS


def recipe_world(sites: Sequence[LearnerSpec], seed: int = 1, kind: Any = World, **settings: Any) -> World:
    """Return a run whose sites declare a recipe of 240 steps."""
    learners = [replace(site, recipe=DeclaredRecipe(RECIPE_TOKENS, BATCH_TOKENS, site.tokens)) for site in sites]
    return kind(seed=seed, learners=learners, steps=0, start_wait_ns=S // 2, **settings)


def merged_tokens(world: World, slots: range = range(10**6)) -> float:
    """Count the tokens in the merged contributions, without the syncer's ledger."""
    lines = [line for line in world.records(SlotLine) if line.slot in slots]
    return sum(work.c_tokens for line in lines for work in line.merged) / world.config.fragments


def factors_and_pace(world: World) -> tuple[dict[str, tuple[float, int]], float]:
    """Return each learner's k and stride, and the run's steps per second, once all have arrived."""
    world.run_until(lambda: world.clock.now_ns > 14 * S, limit_s=20)
    ratios = {learner.session.name: learner.machine.run_progress.batch_ratio for learner in world.sessions}
    strides = {member.session.name: member.position.stride for member in world.syncer.core.roster}
    first, *_, last = (line for line in world.records(QuorumLine) if line.now_ns > 8 * S)
    steps_per_s = (last.steps - first.steps) * S / (last.now_ns - first.now_ns)
    return {name: (ratios[name], strides[name]) for name in ratios}, steps_per_s


@pytest.mark.parametrize("expected", [1, 3])
@pytest.mark.parametrize("is_declared", [True, False], ids=["program", "own loop"])
def test_factors_and_pace__do_not_depend_on_the_order_of_arrival(is_declared: bool, expected: int) -> None:
    sites = [
        LearnerSpec(name="large", tokens=5400, step_ns=150 * MS),
        LearnerSpec(name="medium", tokens=700),
        LearnerSpec(name="small", tokens=300, step_ns=80 * MS),
    ]
    results = []
    for arrivals_s in [(0, 0, 0), *permutations((0, 2, 4))]:
        fleet = [replace(site, joins_at_ns=at_s * S) for site, at_s in zip(sites, arrivals_s, strict=True)]
        if is_declared:
            world = recipe_world(fleet, expected=expected)
        else:
            world = World(seed=1, learners=fleet, expected=expected, start_wait_ns=S, recipe_batch_tokens=BATCH_TOKENS)
        results.append(factors_and_pace(world))
    factors, _ = results[0]
    assert {name: ratio for name, (ratio, _) in factors.items()} == {"large": 1.2, "medium": 9.1, "small": 21}
    assert results == [(factors, pytest.approx(1 / 0.15, rel=0.05))] * len(results)


def random_world(seed: int) -> World:
    """Return a run with random speeds, batches, links, arrivals and kills."""
    draw = random.Random(seed)
    expected = draw.randint(1, 4)
    sites = []
    for index in range(draw.randint(1, expected + 1)):
        site = LearnerSpec(
            name=f"l{index}",
            tokens=BATCH_TOKENS // expected * draw.choice([1, 1, 1, 2]),
            step_ns=draw.choice([100, 100, 130, 400, 1800]) * MS,
            joins_at_ns=draw.choice([0, 0, draw.randint(1, 20)]) * S,
            up_bytes_per_s=draw.choice([0, 0, 80_000]),
        )
        sites.append(site)
    # A syncer chooses this interval for so short a recipe (syncer/first_join.py).
    world = recipe_world(sites, seed, expected=expected, interval=6, fragments=6, stretch_max=4 * STRETCH_MAX)
    for site in draw.sample(sites, draw.randint(0, len(sites))):
        kill = partial(world.crash, site.name, back_after_ns=draw.randint(1, 8) * S)
        world.at(site.joins_at_ns + draw.randint(1000, 25_000) * MS, kill)
    return world


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 30))])
def test_any_fleet__trains_the_tokens_of_the_recipe(seed: int) -> None:
    world = random_world(seed)
    world.run()
    assert merged_tokens(world) == pytest.approx(RECIPE_TOKENS, rel=0.02)
    assert compare_with_recipe(fold(tape_of(world))).trained_tokens == pytest.approx(merged_tokens(world), abs=1)


@pytest.mark.parametrize("step_ms", [300, 900])
def test_a_slow_site_that_copies_in_the_background__is_merged_throughout_the_run(step_ms: int) -> None:
    slow = LearnerSpec(name="slow", tokens=3200, step_ns=step_ms * MS, copy_ns=step_ms * MS // 2)
    world = recipe_world([LearnerSpec(name="fast", tokens=3200), slow], expected=2, interval=6, fragments=6)
    world.run()
    *regular, _ = (line for line in world.records(SlotLine) if line.fragment == 0)
    assert sum(len(line.merged) == 2 for line in regular) >= 5
    assert merged_tokens(world) == pytest.approx(RECIPE_TOKENS, rel=0.02)


def test_tokens_that_a_rollback_discards__are_trained_again() -> None:
    world = recipe_world([LearnerSpec(name=name, tokens=3200, step_ns=S) for name in "ab"], kind=UncheckedWorld)
    world.run_until(lambda: world.syncer.core.slots.progress.done > 0.8, limit_s=300)
    target = next(saved for saved in world.syncer.snapshot().committed.checkpoints if 0.1 < saved.progress < 0.7)
    last_slot = world.records(QuorumLine)[-1].slot
    assert world.syncer.roll_back(target, ReasonCode.ROLLED_BACK)
    world.run()
    kept_tokens = merged_tokens(world) - merged_tokens(world, range(target.slot + 1, last_slot + 1))
    assert kept_tokens == pytest.approx(RECIPE_TOKENS, rel=0.02)
    assert compare_with_recipe(fold(tape_of(world))).trained_tokens == pytest.approx(kept_tokens, rel=0.005)


@pytest.mark.parametrize(("sites", "advice"), [(1, None), (2, None), (4, "2.0 times the recipe's")])
def test_the_summary__says_if_the_batch_of_the_fleet_is_far_from_the_recipe(sites: int, advice: str | None) -> None:
    world = recipe_world([LearnerSpec(name=f"l{index}", tokens=3200) for index in range(sites)])
    world.run()
    found = summary_findings(fold(tape_of(world)), "run")
    assert [advice in finding.text for finding in found] == ([] if advice is None else [True])
    line = "the recipe has 240 steps of 6,400 tokens; for a site with 3,200 tokens per step, Atoll multiplies the"
    assert notices(world).count(f"{line} learning rate by 0.79 and the decoupled weight decay by 1.3") == 1
    assert ("stop some sites" in notices(world)) == (sites == 4)


def test_a_batch_that_is_too_large__is_healed_by_stopping_sites() -> None:
    world = recipe_world([LearnerSpec(name=name, tokens=3200) for name in "abcd"])
    world.run_until(lambda: "stop some sites" in notices(world), limit_s=30)
    for learner in world.sessions[2:]:
        learner.terminate()
    world.run_until(lambda: not world.records(ProblemsLine)[-1].problems, limit_s=60)
    assert world.syncer.core.slots.progress.done < 0.9


def test_the_schedule__keeps_its_speed_while_the_syncer_is_down() -> None:
    world = recipe_world([LearnerSpec(name=name, tokens=1600) for name in "abcd"])
    world.at(18 * S, lambda: world.syncer.die(5 * S))
    world.run_until(lambda: world.clock.now_ns > 22.5 * S, limit_s=30)
    for learner in world.sessions:
        assert learner.machine.progress == pytest.approx(learner.machine.ledger.steps / 240, abs=0.02)
    world.run()


@pytest.mark.parametrize("joins_at_ns", [0, 2 * S])
def test_a_loop_that_miscounts_its_tokens__cannot_use_up_the_budget(joins_at_ns: int) -> None:
    sites = [
        LearnerSpec(name="right", tokens=3200, joins_at_ns=2 * S - joins_at_ns),
        LearnerSpec(name="wrong", tokens=3200 * 2048, joins_at_ns=joins_at_ns),
    ]
    settings = {"tokens": RECIPE_TOKENS, "recipe_batch_tokens": BATCH_TOKENS, "start_wait_ns": S}
    world = UncheckedWorld(seed=1, learners=sites, steps=0, **settings)
    world.run()
    ends = {learner.session.name: learner.machine.ended for learner in world.sessions}
    assert ends["right"].has_final_model
    assert ends["wrong"].ending is Ending.REFUSED
    assert world.agents["right"].learner.machine.ledger.steps == pytest.approx(480, rel=0.02)
    assert "learner wrong reports 6,553,600 tokens per step" in notices(world)
