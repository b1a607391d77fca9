"""Each learner translates the recipe to its own batch, whatever happens to the fleet (R46)."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.protocol.config import Length
from atoll.protocol.recipe import Recipe
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World as UncheckedWorld
from tests.simulation.helpers import notices
from tests.simulation.world import World
from tests.support.first_join import first_join


def world_of(*others: LearnerSpec, **settings: Any) -> World:
    """Learner a has an eighth of the recipe's batch."""
    learners = [LearnerSpec(name="a", tokens=1000), *others]
    return World(seed=1, learners=learners, **{"recipe_batch_tokens": 8000, "steps": 0, "tokens": 480_000} | settings)


def ratios(world: World) -> set[float]:
    world.run()
    return {each.machine.run_progress.batch_ratio for each in world.sessions}


@pytest.mark.parametrize("mode", ["decoupled", "streaming"])
def test_the_console__says_it_once(mode: str) -> None:
    world = world_of(LearnerSpec(name="b"), mode=mode)
    assert ratios(world) == {8}
    assert notices(world).count("the learning rate by 0.5 and the decoupled weight decay by 2,") == 1


def test_learners_that_come_and_go_and_a_new_syncer__change_nothing() -> None:
    world = world_of(LearnerSpec(name="late", tokens=4000, joins_at_ns=3 * S), expected=1)
    world.at(6 * S, lambda: world.crash("a", back_after_ns=6 * S))
    world.at(9 * S, lambda: world.syncer.die(500 * MS))
    world.run()
    factors = {(learner.session.name, learner.machine.run_progress.batch_ratio) for learner in world.sessions}
    assert factors == {("a", 8), ("late", 2)}
    assert notices(world).count("a site with 4,000") == 1


@pytest.mark.parametrize(("tokens", "is_announced"), [(900, False), (500, True)])
def test_a_first_batch_that_is_not_typical__is_corrected__in_silence_if_close(tokens: int, is_announced: bool) -> None:
    # The checkers assume a constant batch.
    world = UncheckedWorld(seed=1, learners=[LearnerSpec(name="a")], steps=30, recipe_batch_tokens=8000)
    world.at(500 * MS, lambda: object.__setattr__(world.learners[0], "tokens", tokens))
    assert ratios(world) == {round(8000 / tokens, 1)}
    assert (notices(world).count("for a site with") > 1) == is_announced


def test_more_sites_than_expected__do_not_lengthen_the_run() -> None:
    world = world_of(LearnerSpec(name="b"), expected=1)
    world.run()
    assert [learner.machine.ledger.steps for learner in world.sessions] == pytest.approx([240, 240], abs=4)


def test_the_first_step__expects_equal_parts() -> None:
    world = world_of(LearnerSpec(name="b"))
    world.run_until(lambda: any(member.pace.reported_steps for member in world.syncer.core.roster), limit_s=10)
    assert {each.machine.run_progress.batch_ratio for each in world.sessions} == {2}


@pytest.mark.parametrize(
    ("tokens", "ratio", "text"), [(0, 1, ""), (500, 1, "a loop must pass batch_tokens="), (400_000, 128, "not rows")]
)
def test_no_option_and_unlikely_batches(tokens: int, ratio: float, text: str) -> None:
    world = world_of(LearnerSpec(name="b", tokens=1000), recipe_batch_tokens=tokens)
    assert ratios(world) == {ratio}
    assert text in notices(world)
    assert ("the recipe has" in notices(world)) == bool(tokens)


@pytest.mark.parametrize(("tokens", "has_muon", "power"), [(8000, True, 0), (8000, False, 1), (0, True, 1)])
def test_a_translated_recipe_with_muon__is_not_orthogonalized_again(tokens: int, has_muon: bool, power: int) -> None:
    config, _, _ = first_join(Length(steps=9), Recipe(has_muon=has_muon), recipe_batch_tokens=tokens)
    assert config.keeps_adam_rate == (not power)
    assert config.spectral_power == power


def test_a_late_learner__gets_its_own_factors_after_its_first_report__not_at_the_next_slot() -> None:
    late = LearnerSpec(name="late", tokens=100, step_ns=10 * MS, joins_at_ns=7 * S)
    world = World(seed=1, learners=[LearnerSpec(name="a", step_ns=S), late], expected=1, recipe_batch_tokens=8000)
    world.run_until(lambda: len(world.sessions) == 2 and world.sessions[1].machine.ledger.steps > 5, limit_s=9)
    assert world.sessions[1].machine.run_progress.batch_ratio == 80
