"""A run changes its plan, is forked, or adopts plain training, at the same token count (R53 to R55)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.errors import ConfigError
from atoll.learner.initial_weights import half_trained, loaded_weights, missing_weights
from atoll.monitor.analysis.recipe_comparison import compare_with_recipe
from atoll.monitor.view.run_view import RunView
from atoll.plan.adoption import adopted_position
from atoll.plan.stages import next_plan, plan_with_options
from atoll.protocol.config import Length, RunConfig
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.messages import RefusalKind
from atoll.protocol.plan import NO_OPTIONS, Plan, PlanOptions
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.data_ledger import Position
from atoll.storage.tape.records import Checkpoint, ProblemsLine, SlotLine, StageLine, StartLine
from atoll.syncer.machine.events import SettingsRequested
from atoll.syncer.persistence.bootstrap import run_line
from simulator.agent import SimAgent
from simulator.specs import LearnerSpec, S
from simulator.world import World
from tests.simulation.stages import for_training

BATCH = 2000
TOKENS = 600 * BATCH


def site(name: str, tokens: int = TOKENS, batch: int = BATCH, learners: int = 2) -> LearnerSpec:
    own = batch // learners
    return LearnerSpec(name=name, tokens=own, recipe=DeclaredRecipe(tokens, batch, own, learners))


def new_world(*learners: LearnerSpec, **settings: int) -> World:
    sites = learners or (site("a"), site("b"))
    return World(seed=1, learners=sites, expected=2, fragments=4, steps=0, dataset_rows=10**5, **settings)


def wait(world: World, seconds: float) -> None:
    until_ns = world.clock.now_ns + int(seconds * S)
    world.at(until_ns, lambda: None)
    world.run_until(lambda: world.clock.now_ns >= until_ns, limit_s=seconds + 1)


def train_to(world: World, progress: float) -> None:
    world.run_until(lambda: world.syncer.core.slots.progress.done >= progress, limit_s=200)


def newest_checkpoint(world: World) -> Checkpoint:
    return world.syncer.snapshot().committed.ancestors()[-1]


def change_plan(world: World, edited: LearnerSpec | None, given: PlanOptions = NO_OPTIONS) -> Checkpoint:
    """Confirm the proposal of an edited site, or only options. Return the checkpoint at the boundary."""
    target = newest_checkpoint(world)
    present = world.syncer.core.plan
    plan = plan_with_options(present, given) if edited is None else next_plan(present, edited.hello(()).proposal, given)
    assert world.syncer.reopen(target, lambda reopening: reopening.change_plan(plan))
    wait(world, 3)
    return target


def refusals_of(world: World, spec: LearnerSpec) -> list[RefusalKind]:
    agent = world.join(spec)
    wait(world, 1)
    return agent.refusals


def has_ended(agent: SimAgent, words: str) -> bool:
    assert agent.learner is not None
    end = agent.learner.machine.ended
    return end is not None and words in end.reason


def tokens_in_the_model(world: World) -> float:
    return sum(fragment.tokens for fragment in newest_checkpoint(world).fragments) / world.config.fragments


def view_of(world: World) -> RunView:
    view = RunView()
    for line in (run_line(world.config, world.first_plan, world.layout), *world.syncer.tape):
        view.feed(line)
    return view


@pytest.fixture
def world() -> World:
    """A run at about half of its recipe."""
    world = new_world()
    train_to(world, 0.5)
    return world


@pytest.mark.parametrize(
    ("tokens", "batch"), [(TOKENS, 2 * BATCH), (TOKENS, BATCH // 2), (TOKENS * 2 // 3, BATCH), (2 * TOKENS, 4 * BATCH)]
)
def test_edited_recipe__continues_at_the_same_tokens__and_lasts_for_its_own(world, tokens, batch) -> None:
    old_agents = list(world.agents.values())
    boundary = change_plan(world, site("a", tokens, batch))
    assert all(has_ended(agent, "Restart this site with the run's config") for agent in old_agents)
    first_new_line = len(world.syncer.tape)
    agents = [world.join(site(name, tokens, batch)) for name in "ab"]
    world.run_until(lambda: agents[0].learner is not None, limit_s=5)
    wait(world, 0.05)
    assert agents[0].learner.machine.progress == pytest.approx(boundary.tokens / tokens, abs=0.01)
    world.run()
    assert tokens_in_the_model(world) == pytest.approx(tokens, rel=0.02)
    later = [line for line in world.syncer.tape[first_new_line:] if isinstance(line, SlotLine)]
    assert {work.c_tokens // work.c_steps for line in later for work in line.merged} == {batch // 2}
    assert agents[0].learner.machine.run_progress.batch_ratio == 2
    comparison = compare_with_recipe(view_of(world))
    assert comparison.trained_tokens == pytest.approx(tokens, rel=0.02)
    assert comparison.fleet_batch_tokens == pytest.approx(batch, rel=0.1)


def test_another_recipe__is_refused_without_the_command(world) -> None:
    assert refusals_of(world, site("c", batch=2 * BATCH)) == [RefusalKind.OTHER_PLAN]
    assert not world.records(StageLine)


def test_a_stale_site__changes_nothing__even_after_an_edit_of_only_the_optimizer(world) -> None:
    """In 0.10, this site reverted the plan, evicted the others, and ended the run at half its tokens."""
    edited = [site(name, 2 * TOKENS, 2 * BATCH) for name in "ab"]
    change_plan(world, edited[0])
    change_plan(world, edited[0])
    assert refusals_of(world, site("stale")) == [RefusalKind.OTHER_PLAN]
    agents = [world.join(spec) for spec in edited]
    wait(world, 2)
    assert refusals_of(world, site("stale")) == [RefusalKind.OTHER_PLAN]
    world.run()
    assert [agent.learner.machine.ended.has_final_model for agent in agents] == [True] * 2
    assert tokens_in_the_model(world) == pytest.approx(2 * TOKENS, rel=0.02)


def test_an_unchanged_config__does_not_shorten_an_extended_run(world) -> None:
    for times in (2, 3):
        world.syncer.feed(SettingsRequested(str(times), (("tokens", times * TOKENS),)))
    change_plan(world, site("a", 2 * TOKENS))
    assert refusals_of(world, site("a", 2 * TOKENS)) == []
    assert world.syncer.core.plan.length == Length(tokens=3 * TOKENS)


def test_site_that_was_offline_during_the_change__is_never_merged_again(world) -> None:
    away = world.agents["a"]
    away.cut_control()
    change_plan(world, site("b"))
    world.join(site("b"))
    wait(world, 1)
    assert world.syncer.die(S)
    away.mend_control()
    wait(world, 5)
    assert has_ended(away, "Restart this site")


def test_length_below_the_position__is_no_plan(world) -> None:
    with pytest.raises(ConfigError, match="leaves nothing to train"):
        change_plan(world, site("a", TOKENS // 4))


def test_other_number_of_learners__gives_other_shares(world) -> None:
    change_plan(world, None, PlanOptions(sites=1))
    assert world.syncer.core.recipe_options.learners == 1
    agent = world.join(site("a", learners=1))
    world.run()
    assert agent.learner.machine.run_progress.batch_ratio == 1
    assert tokens_in_the_model(world) == pytest.approx(TOKENS, rel=0.02)


def test_length_of_the_command__wins_over_the_scripts(world) -> None:
    change_plan(world, None, PlanOptions(Length(tokens=TOKENS * 3 // 4)))
    world.join(site("a", 2 * TOKENS))
    world.run()
    assert tokens_in_the_model(world) == pytest.approx(TOKENS * 3 / 4, rel=0.02)


def test_length_in_both_the_command_and_the_config(world) -> None:
    change_plan(world, site("a", TOKENS * 3 // 4), PlanOptions(Length(tokens=TOKENS * 3 // 4)))
    assert refusals_of(world, site("a", TOKENS * 3 // 4)) == []
    assert refusals_of(world, site("b")) == [RefusalKind.OTHER_PLAN]


def test_rollback__restores_the_earlier_recipe__also_after_many_checkpoints(world) -> None:
    boundary = change_plan(world, site("a", 2 * TOKENS, 2 * BATCH))
    edited = [world.join(site(name, 2 * TOKENS, 2 * BATCH)) for name in "ab"]
    train_to(world, 0.9)
    [target] = (each for each in world.syncer.snapshot().committed.checkpoints if each.name == boundary.name)
    world.syncer.roll_back(target, ReasonCode.ROLLED_BACK)
    wait(world, 3)
    assert all(has_ended(agent, "600 steps of 2,000 tokens") for agent in edited)
    assert refusals_of(world, site("a", 2 * TOKENS, 2 * BATCH)) == [RefusalKind.OTHER_PLAN]
    world.join(site("a"))
    world.run()
    assert tokens_in_the_model(world) == pytest.approx(TOKENS, rel=0.02)


def test_correction_of_a_change__keeps_the_checkpoint_from_before_the_mistake(world) -> None:
    boundary = change_plan(world, site("a", 2 * TOKENS, 2 * BATCH))
    world.join(site("a", 2 * TOKENS, 2 * BATCH))
    train_to(world, 0.4)
    change_plan(world, site("b", 3 * TOKENS))
    world.join(site("b", 3 * TOKENS))
    train_to(world, 0.7)
    assert boundary.name in [checkpoint.name for checkpoint in world.syncer.snapshot().committed.checkpoints]


def test_loss_of_everything_after_a_change__keeps_the_new_recipe(world) -> None:
    edited = site("a", TOKENS * 3 // 4, 2 * BATCH)
    boundary = change_plan(world, edited)
    world.join(edited)
    world.run_until(lambda: world.syncer.snapshot().committed.merges_since(boundary) > 0, limit_s=5)
    assert newest_checkpoint(world).name == boundary.name
    world.crash("a", back_after_ns=S)
    world.syncer.die(S)
    world.run()
    assert any("returns to the checkpoint" in text for text in world.syncer.notices)
    assert tokens_in_the_model(world) == pytest.approx(TOKENS * 3 / 4, rel=0.02)


def test_fork__cools_down_on_unread_rows() -> None:
    world = new_world()
    train_to(world, 0.5)
    target = newest_checkpoint(world)
    [position] = target.data.positions
    for name in "ab":
        world.crash(name)
    assert world.syncer.continue_as_fork(target, S)
    assert (world.config.run_id, world.config.order_id) == ("sim-1-fork", "sim-1")
    wait(world, 2)
    assert world.syncer.core._ctx.data.position(position.source) == Position.of(position)
    assert refusals_of(world, site("a", TOKENS * 2 // 3)) == [RefusalKind.OTHER_PLAN], "no site changes a fork either"
    change_plan(world, site("a", TOKENS * 2 // 3))
    for name in "ab":
        world.join(site(name, TOKENS * 2 // 3))
    world.run()
    assert tokens_in_the_model(world) == pytest.approx(TOKENS * 2 / 3, rel=0.02)
    assert compare_with_recipe(view_of(world)).trained_tokens == pytest.approx(TOKENS * 2 / 3, rel=0.02)


def test_fork_at_the_end__waits_for_a_longer_recipe(world) -> None:
    train_to(world, 1)
    world.run_until(lambda: newest_checkpoint(world).progress == 1, limit_s=20)
    final = newest_checkpoint(world)
    for name in "ab":
        world.crash(name)
    assert world.syncer.continue_as_fork(for_training(final), S)
    wait(world, 60)
    assert refusals_of(world, site("a")) == [RefusalKind.OTHER_PLAN]
    change_plan(world, None, PlanOptions(sites=1))
    assert refusals_of(world, site("a", learners=1)) == [RefusalKind.OTHER_PLAN]
    longer = site("a", TOKENS * 3 // 2, learners=1)
    change_plan(world, longer)
    world.join(longer)
    world.run()
    assert tokens_in_the_model(world) == pytest.approx(TOKENS * 3 / 2, rel=0.02)


@pytest.mark.parametrize("dies_at_s", [None, 40.004, 41.0])
def test_adopting_run__waits_for_the_checkpoint__and_trains_the_rest(dies_at_s: float | None) -> None:
    resumed = half_trained(loaded_weights("step-400"), 400, 600, "")
    unloaded = replace(site("c"), weights=half_trained(missing_weights("step-400", ""), 400, 600, ""))
    world = new_world(site("a"), unloaded, replace(site("b"), weights=resumed, joins_at_ns=40 * S), adopt=1)
    wait(world, 39)
    assert (world.syncer.core.fragments.seeded, world.syncer.core.recipe_options.awaits_checkpoint) == (False, True)
    world.crash("c")
    if dies_at_s is not None:
        world.at(int(dies_at_s * S), lambda: world.syncer.die(S, machine=True))
    world.run_until(lambda: bool(world.records(StartLine)), limit_s=60)
    wait(world, 0.15)
    assert [world.agents[name].learner.machine.progress for name in "ab"] == pytest.approx([2 / 3] * 2, abs=0.01)
    world.run()
    assert tokens_in_the_model(world) == pytest.approx(TOKENS / 3, abs=0.02 * TOKENS)
    assert compare_with_recipe(view_of(world)).trained_tokens == pytest.approx(TOKENS, rel=0.02)


def site_at(name: str, step: int, joins_at_s: int = 0) -> LearnerSpec:
    """Return a site that has resumed plain training at `step`."""
    weights = half_trained(loaded_weights(f"step-{step}"), step, 600, "")
    return replace(site(name), weights=weights, joins_at_ns=joins_at_s * S)


@pytest.mark.parametrize("steps", [(100, 400), (400, 100)])
@pytest.mark.parametrize("second_joins_at_s", [0, 100])
def test_adopting_run__waits_for_all_sites__and_takes_the_newest_checkpoint(steps, second_joins_at_s: int) -> None:
    world = new_world(site_at("a", steps[0]), site_at("b", steps[1], second_joins_at_s), adopt=1)
    world.run_until(lambda: bool(world.records(StageLine)), limit_s=200)
    [adopted] = world.records(StageLine)
    assert adopted.progress == pytest.approx(2 / 3)


def test_adopting_run__names_a_newer_checkpoint_that_comes_too_late() -> None:
    late_sites = site_at("c", 100, joins_at_s=5), site_at("d", 400, joins_at_s=6)
    sites = (site_at("a", 100), site("b"), *late_sites)
    small_share = site("any", learners=4)
    world = new_world(*(replace(spec, tokens=small_share.tokens, recipe=small_share.recipe) for spec in sites), adopt=1)
    wait(world, 5.5)
    assert "is not used" not in str(world.records(ProblemsLine))
    wait(world, 2)
    assert "checkpoint step-400 of learner d is not used" in str(world.records(ProblemsLine))


def test_half_finished_training__is_refused_by_a_run_that_does_not_adopt() -> None:
    world = new_world(site("a"))
    resumed = half_trained(loaded_weights("step-400"), 400, 600, "")
    assert refusals_of(world, replace(site("b"), weights=resumed)) == [RefusalKind.CHECKPOINT]
    assert refusals_of(world, replace(site("b"), weights=loaded_weights("step-400"))) == []


def script(name: str, steps: int, step: int = 0) -> LearnerSpec:
    """Return a site that states its length but no batch, and may have resumed plain training at `step`."""
    spec = LearnerSpec(name=name, length=Length(steps=steps))
    return replace(spec, weights=half_trained(loaded_weights("plain"), step, steps, "")) if step else spec


def world_in_steps(*learners: LearnerSpec, steps: int = 0, **settings: int) -> World:
    return World(seed=1, learners=learners, expected=2, fragments=4, steps=steps, **settings)


def test_script_without_a_batch__is_refused_with_its_old_length__but_only_after_a_change() -> None:
    world = world_in_steps(script("a", 600), script("b", 500))
    train_to(world, 0.5)
    assert world.agents["b"].refusals == []
    change_plan(world, script("a", 400))
    assert refusals_of(world, script("a", 400)) == []
    assert refusals_of(world, script("b", 600)) == [RefusalKind.OTHER_PLAN]
    assert refusals_of(world, script("c", 400)) == []


@pytest.mark.parametrize(("steps", "progress"), [(600, 2 / 3), (1200, 1 / 3), (480, 5 / 6)])
def test_adopted_steps__count_toward_the_runs_length(steps: int, progress: float) -> None:
    world = world_in_steps(script("a", 600, step=400), script("b", 600), steps=steps, adopt=1)
    world.run_until(lambda: bool(world.records(StageLine)), limit_s=60)
    assert world.records(StageLine)[0].progress == pytest.approx(progress)


@pytest.mark.parametrize("given", [PlanOptions(Length(tokens=TOKENS)), PlanOptions(batch_tokens=BATCH)])
def test_run_that_adopted_steps_of_an_unknown_batch__never_counts_in_tokens(given: PlanOptions) -> None:
    world = world_in_steps(script("a", 600, step=400), script("b", 600), adopt=1)
    train_to(world, 0.75)
    assert refusals_of(world, site("c")) == [RefusalKind.OTHER_PLAN]
    with pytest.raises(ConfigError, match="keep its length in steps"):
        change_plan(world, None, given)


def test_adopted_steps__count_with_the_stated_batch() -> None:
    config = RunConfig(run_id="r", fragments=8, interval=24)
    plan = Plan(length=Length(tokens=2 * TOKENS), batch_tokens=BATCH)
    assert adopted_position(config, plan, script("a", 600, step=400).weights).progress == pytest.approx(1 / 3)
