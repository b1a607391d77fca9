"""The sites' total batch stays near the recipe's, however many come and go (R46)."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import pytest

from atoll.method.batch_share import SiteBatch
from atoll.monitor.analysis.diagnostics import summary_findings
from atoll.plan.shares import NEAR_FACTOR
from atoll.protocol.config import Length
from atoll.protocol.declared_recipe import BatchChoice, DeclaredRecipe
from atoll.protocol.reasons import ReasonCode
from atoll.protocol.recipe import Recipe
from atoll.storage.tape.records import FleetLine, SessionEndLine
from atoll.syncer.machine.learners.shares import ABSENCE_NS
from simulator.specs import LearnerSpec, S
from simulator.world import RESTART_NS
from tests.simulation.faults import FaultWorld
from tests.simulation.helpers import notices
from tests.simulation.plan import Fault, Plan
from tests.simulation.world import World
from tests.support.views import fold
from tests.support.world_tapes import tape_of

ROW_TOKENS = 100
BATCH_TOKENS = 24 * ROW_TOKENS
STEP_NS = 12 * S
"""Time that a site needs for the whole batch."""
SETTLE_NS = 3 * STEP_NS + 2 * RESTART_NS


def site(
    name: str, at_s: int = 0, *, elastic: bool = True, launched: bool = True, steps: int = 10_000, **batch: Any
) -> LearnerSpec:
    configured = SiteBatch(**{"row_tokens": ROW_TOKENS, "replicas": 1, "micro_rows": 1, **batch})
    whole = replace(configured, accumulation=BATCH_TOKENS // configured.tokens)
    choice = BatchChoice(configured, whole, elastic)
    recipe = DeclaredRecipe(steps * BATCH_TOKENS, BATCH_TOKENS, whole.tokens, 1, choice)
    script = Recipe(can_restart=launched)
    return LearnerSpec(
        name=name, joins_at_ns=at_s * S, tokens=BATCH_TOKENS, step_ns=STEP_NS, recipe=recipe, script=script
    )


def world_of(*sites: LearnerSpec, expected: int = 1, seed: int = 1) -> World:
    return World(seed=seed, learners=sites, expected=expected, steps=0, fragments=2, interval=6)


def wait(world: World, span_ns: int = SETTLE_NS) -> None:
    until_ns = world.clock.now_ns + span_ns
    world.run_until(lambda: world.clock.now_ns >= until_ns, limit_s=span_ns / S + 60)


def rows(world: World) -> dict[str, int]:
    """Return the rows in the present step of each site that trains."""
    training = [learner for learner in world.sessions if learner.alive and not learner.blocked]
    return {learner.session.name: learner.step_tokens // ROW_TOKENS for learner in training}


def counts(world: World) -> list[int]:
    """Return each number of shares that the run has had after the expected one."""
    numbers = [0, *(line.sites for line in world.records(FleetLine))]
    return [number for before, number in pairwise(numbers) if number != before]


def ends(world: World) -> list[tuple[str, ReasonCode, int]]:
    return [(line.session.name, line.reason.code, sum(line.lost)) for line in world.records(SessionEndLine)]


def test_elastic_sites__take_smaller_shares_without_a_restart__and_the_run_has_the_recipes_tokens() -> None:
    world = world_of(*(site(name, 100 * index, steps=200) for index, name in enumerate("abcd")))
    wait(world, 150 * S)
    assert rows(world) == {"a": 12, "b": 12}
    wait(world, 200 * S)
    assert rows(world) == dict.fromkeys("abcd", 6)
    assert [learner.machine.run_progress.batch_ratio for learner in world.sessions] == [4] * 4
    world.run()
    assert ends(world) == [(name, ReasonCode.FINISHED, 0) for name, _, _ in ends(world)]
    assert len(world.sessions) == 4
    assert sum(line.tokens for line in world.records(SessionEndLine)) == pytest.approx(200 * BATCH_TOKENS, rel=0.02)
    view = fold(tape_of(world))
    assert "the run has grown from 3 to 4 sites; each aims at 600 tokens per step" in view.site_changes
    assert not list(summary_findings(view, "run"))


def test_a_site_that_stores_its_accumulation__restarts_alone__after_its_upload() -> None:
    world = world_of(site("stores", elastic=False), site("elastic", 100))
    wait(world, 100 * S + SETTLE_NS)
    assert rows(world) == {"stores": 12, "elastic": 12}
    assert ends(world) == [("stores", ReasonCode.NEW_SHARE, 0)]
    assert counts(world) == [2]


def test_a_small_change_of_the_share__is_not_worth_a_restart() -> None:
    world = world_of(*(site(name, elastic=False) for name in "abc"), site("d", 100, elastic=False), expected=3)
    wait(world, 100 * S + SETTLE_NS)
    assert rows(world) == {"a": 8, "b": 8, "c": 8, "d": 6}
    assert not ends(world)


def test_an_elastic_site__restarts_if_its_micro_batch_must_shrink() -> None:
    batch = {"micro_rows": 24, "micro_rows_multiple": 4}
    world = world_of(site("a", **batch), site("b", 100, **batch))
    wait(world, 100 * S + SETTLE_NS)
    assert rows(world) == {"a": 12, "b": 12}
    assert ends(world) == [("a", ReasonCode.NEW_SHARE, 0)]


@pytest.mark.parametrize(
    ("first", "remedy"),
    [(site("a", replicas=24), "smaller micro-batch"), (site("a", elastic=False, launched=False), "elastic=True")],
)
def test_a_surplus_site__waits_as_a_spare__and_steps_in(first: LearnerSpec, remedy: str) -> None:
    world = world_of(first, site("b", 100))
    wait(world, 100 * S + SETTLE_NS)
    assert rows(world) == {"a": 24}
    assert notices(world).count("learner b is a spare until another site leaves") == 1
    assert remedy in notices(world)
    world.sessions[0].terminate()
    wait(world)
    assert rows(world) == {"b": 24}
    assert not counts(world)


@pytest.mark.parametrize("is_alive", [True, False])
def test_the_syncer__ends_only_once_it_has_sent_its_spares_away__or_they_are_gone(is_alive: bool) -> None:
    world = world_of(site("a", replicas=24, steps=12), replace(site("b", 20), latency_ns=S))
    world.run_until(lambda: not world.syncer.core.finish.joinable, limit_s=300)
    if not is_alive:
        world.crash("b")
    world.run()
    wait_until_ns = world.clock.now_ns + 2 * S
    while world.clock.now_ns < wait_until_ns and world.clock.run_next():
        pass
    assert not world.agents["b"].alive


def test_a_spare__waits_again__if_the_site_that_it_has_replaced_returns() -> None:
    world = world_of(site("a", replicas=24), site("b", 100, replicas=24))
    wait(world, 150 * S)
    world.agents["a"].sleep()
    wait(world, 2 * SETTLE_NS)
    assert "b" in rows(world)
    world.agents["a"].wake()
    wait(world, 2 * SETTLE_NS)
    assert rows(world) == {"a": 24}


@pytest.mark.parametrize("name", ["b", "another"])
def test_a_restart_or_a_short_absence__changes_no_share(name: str) -> None:
    world = world_of(site("a"), site("b"), site("c"))
    wait(world)
    world.crash("b")
    wait(world, ABSENCE_NS - 30 * S)
    world.join(site(name))
    wait(world)
    assert rows(world) == dict.fromkeys(("a", name, "c"), 8)
    assert counts(world) == [2, 3]


def test_shares__survive_a_restart_of_the_syncer() -> None:
    world = world_of(site("a"), site("b", 50), site("c", 100, elastic=False))
    wait(world, 200 * S)
    world.syncer.die(5 * S)
    wait(world, 2 * SETTLE_NS)
    assert rows(world) == dict.fromkeys("abc", 8)
    assert (counts(world), ends(world)) == ([2, 3], [])


def test_a_site_that_restarts_with_its_syncer__gets_its_share_at_once() -> None:
    world = world_of(site("a", elastic=False))
    wait(world, 100 * S)
    world.syncer.die(5 * S)
    world.crash("a")
    wait(world, 6 * S)
    world.join(site("a", elastic=False))
    wait(world, 4 * SETTLE_NS)
    assert rows(world) == {"a": 24}
    assert ReasonCode.NEW_SHARE not in [code for _, code, _ in ends(world)]


def test_no_site_restarts__while_the_syncer_needs_its_copy_of_the_model() -> None:
    sites = [replace(site(name, elastic=False), step_ns=2 * S, up_bytes_per_s=200_000) for name in "abcd"]
    world = World(seed=1, learners=sites[:2], expected=2, steps=0, fragments=2, fragment_values=150_000)
    wait(world, 90 * S)
    world.syncer.die(20 * S)
    for newcomer in sites[2:]:
        world.join(newcomer)
    wait(world, 2 * SETTLE_NS)
    assert "no merge is lost" in notices(world)
    assert sorted(ends(world)) == [(name, ReasonCode.NEW_SHARE, 0) for name in "ab"]
    assert (rows(world)["a"], rows(world)["b"]) == (6, 6)


@pytest.mark.parametrize("expected", [1, 3])
def test_shares__grow_after_a_long_absence(expected: int) -> None:
    world = world_of(site("a"), site("b", elastic=False), site("c"), expected=expected)
    wait(world, 2 * SETTLE_NS)
    world.crash("c")
    wait(world, ABSENCE_NS + SETTLE_NS)
    assert rows(world) == {"a": 12, "b": 12}
    assert "the run has shrunk from 3 to 2 sites" in notices(world)


def test_an_excluded_site__does_not_restart__when_the_others_take_its_share() -> None:
    sites = tuple(site(name, elastic=False) for name in "abc")
    disagrees = Fault(kind="disagrees", learner="c", at_ns=0, for_ns=2 * ABSENCE_NS)
    settings = {"learners": 3, "steps": 0, "fragments": 2, "interval": 6}
    world = FaultWorld(Plan(seed=1, settings=settings, learners=sites, faults=(disagrees,)))
    world.run_until(lambda: counts(world) == [2], limit_s=2 * ABSENCE_NS / S)
    wait(world, 2 * SETTLE_NS)
    assert sorted(name for name, _, _ in ends(world)) == ["a", "b"]
    assert rows(world) == {"a": 12, "b": 12, "c": 8}


def test_no_site_restarts__near_the_end() -> None:
    world = world_of(site("a", elastic=False, steps=100), site("b", 95 * STEP_NS // S, steps=100))
    world.run()
    assert ends(world) == [("a", ReasonCode.FINISHED, 0)]


def test_a_short_run_by_epochs__adapts_to_the_sites_that_come() -> None:
    script = Recipe(scales_lr=True, steps_per_epoch=400)
    sites = [LearnerSpec(name=name, length=Length(epochs=1), script=script, batches=400) for name in "abcd"]
    factors = []
    for expected in (1, 4):
        world = World(seed=1, learners=sites, expected=expected, steps=0)
        wait(world, 3 * S)
        factors.append([learner.machine.run_progress.lr_factor for learner in world.sessions])
    assert factors[0] == factors[1]
    assert min(factors[0]) > 1


def random_site(draw: random.Random, name: str) -> LearnerSpec:
    batch = {"replicas": draw.choice([1, 1, 2, 3, 12]), "micro_rows": draw.choice([1, 2])}
    return site(name, elastic=draw.random() < 0.5, launched=draw.random() < 0.8, **batch)


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(6, 150))])
def test_any_arrivals_and_departures__keep_the_total_batch_near_the_recipe(seed: int) -> None:
    draw = random.Random(seed)
    world = world_of(random_site(draw, "first"), seed=seed)
    for event in range(10):
        wait(world, draw.choice([2 * SETTLE_NS] * 5 + [ABSENCE_NS + 2 * SETTLE_NS]))
        training = rows(world)
        assert 0 < sum(training.values()) * ROW_TOKENS <= NEAR_FACTOR * BATCH_TOKENS, (event, training)
        name = draw.choice(sorted(training))
        changes = [partial(world.join, random_site(draw, f"s{event}"))] * 4
        changes += [partial(world.crash, name, back_after_ns=5 * S), partial(world.syncer.die, 3 * S)]
        if len(training) > 1:
            changes += [partial(world.crash, name), world.agents[name].learner.terminate]
        draw.choice(changes)()
    restarts = [name for name, code, _ in ends(world) if code is ReasonCode.NEW_SHARE]
    assert all(restarts.count(name) <= len(counts(world)) + 1 for name in restarts)
    assert not any(lost for _, code, lost in ends(world) if code is ReasonCode.NEW_SHARE)
