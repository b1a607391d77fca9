"""A run trains the same, however its length is given and whatever restarts. Most tests compare two random runs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from atoll.plan.proposals import unmet_requests
from atoll.protocol.config import Length
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.recipe import Recipe
from atoll.storage.tape.records import NoticeLine, SlotLine
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World
from tests.simulation.plan import Fault, Plan
from tests.simulation.search import run_plan
from tests.support.first_join import first_join
from tests.support.world_tapes import equal

FEW = settings(max_examples=settings.default.max_examples // 20, derandomize=True)
"""Each example simulates whole runs."""
LONG_BUDGET = 1500 * 3000
SHORT = {"steps": 0, "epochs": 1.0, "interval": 6, "fragments": 2, "stretch_max": 64}


@given(st.integers(1, 4000), st.integers(1, 64), st.integers(1, 64), st.integers(1, 10**10))
def test_unit_of_the_length__changes_no_setting(steps: int, learners: int, accumulation: int, values: int) -> None:
    script = Recipe(accumulation if steps > 768 else 1, steps_per_epoch=steps * learners)
    runs = [
        first_join(length, script, learners=learners, values=values) for length in (Length(steps), Length(epochs=1))
    ]
    runs.append(first_join(Length(tokens=8 * steps), script, learners=learners, values=values, recipe_batch_tokens=8))
    assert len({(config.interval, config.fragments, config.stretch_max) for config, _, _ in runs}) == 1


@pytest.mark.slow
def test_long_run_by_epochs__exchanges_like_one_by_steps() -> None:
    def merges(length: Length) -> list[tuple[Any, ...]]:
        script = Recipe(scales_lr=True, steps_per_epoch=3200)
        links = {"up_bytes_per_s": 3.3e6, "down_bytes_per_s": 3.3e6}
        learners = equal(2, batches=3200, script=script, **links)
        run = first_join(length, script, learners=2, values=1_200_000)
        world = World(seed=1, learners=learners, merge_ns=45 * MS, new_run=run)
        world.run()
        assert {learner.machine.run_progress.lr_factor for learner in world.sessions} == {1}
        # The ends differ: epochs are complete only with the second learner's last report, which opens one more slot.
        slots = 1600 // world.config.slot_steps
        lines = [line for line in world.records(SlotLine) if line.slot <= slots]
        assert len(lines) == slots
        return [(line.now_ns, line.bits, line.scale, line.merged) for line in lines]

    assert merges(Length(epochs=1)) == merges(Length(1600))


def interrupt(world: World, kind: str, for_ns: int) -> None:
    if kind == "store":
        world.syncer.disk.full = True
        world.clock.call_after(for_ns, lambda: setattr(world.syncer.disk, "full", False))
    else:
        world.syncer.die(for_ns)


@FEW
@given(st.sampled_from(["syncer", "store"]), st.integers(5, 160), st.integers(2, 4), st.sampled_from(Length._fields))
@example("syncer", 90, 4, "steps")
@example("store", 90, 4, "steps")
@example("syncer", 144, 3, "tokens")
@example("syncer", 160, 3, "tokens")
@example("store", 152, 4, "tokens")
def test_work_from_an_outage__counts_once(kind: str, at_step: int, count: int, unit: str) -> None:
    """The outage lasts for 200 of the run's 360 steps, so the latest one ends with the run."""
    learners = equal(count, step_ns=2 * S, batches=360 * count, up_bytes_per_s=250_000, down_bytes_per_s=250_000)
    length = {"steps": 0, unit: getattr(Length(360, 360_000 * count, 1.0), unit)}
    world = World(seed=at_step, learners=learners, fragments=8, fragment_values=150_000, **length)
    world.run_until(lambda: any(each.machine.ledger.steps >= at_step for each in world.sessions), limit_s=600)
    interrupt(world, kind, 400 * S)
    world.run_until(lambda: world.sessions[0].machine.ledger.steps >= at_step + 190, limit_s=600)
    assert unit != "steps" or world.sessions[0].machine.progress == pytest.approx((at_step + 190) / 360, abs=0.02)
    world.run()
    applied = defaultdict[int, float](float)
    for line in filter(lambda line: line.merged, world.records(SlotLine)):
        long = sum(each.weight for each in line.merged if each.c_steps > 150)
        applied[line.fragment] += line.scale * long / sum(each.weight for each in line.merged)
    assert list(applied.values()) == pytest.approx([1] * 8, abs=0.05)
    assert [each.machine.ledger.steps for each in world.sessions] == pytest.approx([360] * count, rel=0.03)


@pytest.mark.parametrize("kind", ["syncer", "store"])
@pytest.mark.parametrize("unit", Length._fields)
def test_a_long_outage__is_reported__with_the_length_that_makes_up_for_it(kind: str, unit: str) -> None:
    length = getattr(Length(720, 2 * 720_000, 1.0), unit)
    world = World(seed=1, learners=equal(2, step_ns=S, batches=2 * 720), fragments=2, **{"steps": 0, unit: length})
    for at_s, for_s in ((30, 100), (200, 360)):
        world.at(at_s * S, lambda for_s=for_s: interrupt(world, kind, for_s * S))
    world.run()
    [text] = [line.text for line in world.records(NoticeLine) if "without merges" in line.text]
    assert float(text.partition(f"atoll set RUN {unit}=")[2].strip("`")) == pytest.approx(1.5 * length, rel=0.05)


@pytest.mark.parametrize("kind", ["syncer", "store"])
@pytest.mark.parametrize("private", [False, True])
@pytest.mark.slow
def test_after_a_very_long_outage__the_run_takes_one_model__unless_data_is_private(kind: str, private: bool) -> None:
    learners = equal(3, step_ns=S, private=private, up_bytes_per_s=250_000, down_bytes_per_s=250_000)
    world = World(seed=1, learners=learners, fragments=4, fragment_values=150_000, steps=2040)
    world.at(50 * S, lambda: interrupt(world, kind, 1600 * S))
    world.run()
    taken = defaultdict[tuple[str, int], float](float)
    for line in filter(lambda line: line.adopted, world.records(SlotLine)):
        assert (line.lr, line.momentum) == (1, 0)
        for each in (each for each in line.merged if each.c_steps > 1500):
            taken[each.id.session.name, line.fragment] += each.weight / line.backlog_weight
    whole = [name for (name, _), share in taken.items() if share > 0.999]
    assert (len(whole), len(set(whole)), round(sum(taken.values()), 3)) == ((0, 0, 0) if private else (4, 1, 4))
    assert not any(line.adopted for line in world.records(SlotLine)[-20:])


def slow_reader(world: World, from_ns: int, message_ns: int) -> Callable[[int, object], None]:
    """Return an input for the syncer that reads nothing before `from_ns`, and then takes `message_ns` per message."""
    read = world.syncer.received
    free_ns = from_ns

    def received(stream: int, message: object) -> None:
        nonlocal free_ns
        free_ns = max(free_ns, world.clock.now_ns) + message_ns
        world.clock.call_at(free_ns, lambda: read(stream, message))

    return received


@pytest.mark.parametrize(("step_ms", "message_ms"), [(20, 1), (20, 4), (100, 52)])
def test_outage__counts_in_full__even_if_its_queued_reports_take_long_to_read(
    step_ms: int, message_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(seed=1, learners=equal(2, step_ns=step_ms * MS), fragments=8, steps=2400)
    world.run_until(lambda: len(world.records(SlotLine)) >= 16, limit_s=600)
    awake_ns = world.clock.now_ns + 1200 * step_ms * MS
    world.syncer.sleep()
    monkeypatch.setattr(world.syncer, "received", slow_reader(world, awake_ns, message_ms * MS))
    world.at(awake_ns, world.syncer.wake)
    world.run()
    [text] = [line.text for line in world.records(NoticeLine) if "without merges" in line.text]
    assert int(text.split()[3].replace(",", "")) >= 1200
    assert any(line.adopted for line in world.records(SlotLine))


def test_reports__that_stay_later_than_before__vote_again(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(seed=1, learners=equal(2, step_ns=100 * MS), fragments=8, steps=600)
    world.run_until(lambda: len(world.records(SlotLine)) >= 16, limit_s=600)
    read = world.syncer.received
    monkeypatch.setattr(world.syncer, "received", lambda *args: world.clock.call_after(2 * S, lambda: read(*args)))
    world.run_until(lambda: len(world.records(SlotLine)) >= 32, limit_s=30)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.slow
def test_adopted_model__is_of_a_fast_learner__in_all_fragments__even_if_the_syncer_restarts(restarts: bool) -> None:
    slow = LearnerSpec(name="slow", step_ns=10 * S, up_bytes_per_s=250_000, down_bytes_per_s=250_000)
    fast = equal(3, step_ns=S, up_bytes_per_s=60_000, down_bytes_per_s=250_000)
    world = World(seed=1, learners=[*fast, slow], fragments=4, fragment_values=150_000, steps=1500)

    def taken() -> list[tuple[str, int]]:
        long = [(line, each) for line in world.records(SlotLine) for each in line.merged if each.c_steps > 100]
        return [(e.id.session.name, line.fragment) for line, e in long if e.weight > 0.9 * line.backlog_weight > 0]

    world.at(50 * S, lambda: world.syncer.die(1100 * S))
    world.run_until(lambda: bool(taken()), limit_s=3000)
    if restarts:
        world.syncer.die(5 * S)
    world.run()
    [name] = {name for name, _ in taken()}
    assert name != "slow"
    assert {fragment for _, fragment in taken()} == {0, 1, 2, 3}


def disturbed(learners: list[LearnerSpec], steps: int, *faults: tuple[str, str, int, int]) -> World:
    """Run with these faults: (kind, learner, at_s, for_s)."""
    planned = tuple(Fault(kind=kind, learner=who, at_ns=at * S, for_ns=span * S) for kind, who, at, span in faults)
    run = {"steps": steps, "fragments": 4, "interval": 12}
    return run_plan(Plan(seed=1, settings=run, learners=tuple(learners), faults=planned))


def shares_of_long_work(world: World, name: str) -> list[float]:
    merges = ((line, each) for line in world.records(SlotLine) for each in line.merged)
    long = [(line, each) for line, each in merges if each.id.session.name == name and each.c_steps > 100]
    return [line.scale * each.weight / sum(other.weight for other in line.merged) for line, each in long]


def test_brief_partitions__do_not_shorten_the_run() -> None:
    world = disturbed(equal(4), 240, ("partition", "l0", 4, 4), ("partition up", "l0", 12, 4))
    assert [each.machine.ledger.steps for each in world.sessions] == pytest.approx([240] * 4, rel=0.03)


def test_fast_site__does_not_use_the_run_up_while_the_others_merge_without_it() -> None:
    learners = [LearnerSpec(name="fast"), *equal(2, step_ns=300 * MS)]
    world = disturbed(learners, 300, ("cut control", "fast", 3, 24))
    assert len(world.records(SlotLine)) >= world.slots


@pytest.mark.parametrize("restart_s", [3, 28])
def test_restart__does_not_make_old_work_fresh(restart_s: int) -> None:
    world = disturbed(equal(2), 400, ("cut bulk", "l1", 3, 26), ("syncer dies", "", restart_s, 1))
    assert max(shares_of_long_work(world, "l1")) < 0.15


def test_private_site__that_returns_late_from_an_outage__keeps_its_share() -> None:
    world = disturbed(equal(2, private=True), 300, ("cut control", "l0", 3, 12), ("cut control", "l1", 3, 16))
    assert [*shares_of_long_work(world, "l0"), *shares_of_long_work(world, "l1")] == pytest.approx([0.5] * 8)


@FEW
@given(st.integers(1, 25))
def test_late_learner__finds_the_same_run__declared_or_not(late_s: int) -> None:
    def merges(expected: int, waited_s: int) -> list[int]:
        """Return the number of merges, the steps of the longest contribution, and each learner's steps."""
        first, late = equal(2, batches=360, jitter=0)
        learners = [first, replace(late, joins_at_ns=(waited_s + late_s) * S + 50 * MS)]
        (world := World(seed=1, learners=learners, expected=expected, **SHORT)).run()
        longest = max(each.c_steps for line in world.records(SlotLine) for each in line.merged)
        return [len(world.records(SlotLine)), longest, *(each.machine.ledger.steps for each in world.sessions)]

    assert merges(expected=2, waited_s=30) == pytest.approx(merges(expected=1, waited_s=0), abs=2)


@pytest.mark.parametrize(
    ("asked", "tiny_steps", "remedy"),
    [
        (Length(epochs=5), False, "`atoll set RUN epochs=5`"),
        (Length(epochs=2), False, "--new-recipe` with --epochs 2"),
        (Length(steps=900), False, "start a new run"),
        (Length(epochs=3), True, "start a new run with --init"),
    ],
)
def test_request_that_the_run_ignores__gets_a_remedy(asked: Length, tiny_steps: bool, remedy: str) -> None:
    config, plan, _ = first_join(Length(epochs=3))
    [text] = unmet_requests(config, plan, asked, Recipe(tiny_steps=tiny_steps))
    assert remedy in text


def with_long_outage(kind: str, *, private: bool = False, steps_ms: tuple[int, ...] = (1000, 1000, 1000)) -> World:
    """Return a run of a recipe, whose sites train 1,100 steps of its 1,500 without a merge."""
    recipe = DeclaredRecipe(LONG_BUDGET, 3000, 1000, 3)
    learners = [
        LearnerSpec(name=f"l{index}", step_ns=step_ms * MS, tokens=1000, recipe=recipe, private=private)
        for index, step_ms in enumerate(steps_ms)
    ]
    rare_heartbeats = {"heartbeat_interval_ns": 4 * S, "liveness_timeout_ns": 16 * S}
    # A budget ends with a slot. With four fragments, that is 0.4% of this run.
    world = World(seed=1, learners=learners, expected=3, fragments=4, steps=0, **rare_heartbeats)
    world.at(50 * S, lambda: interrupt(world, kind, 1100 * S))
    return world


def kept_tokens(world: World) -> float:
    lines = world.records(SlotLine)
    kept = [each.c_tokens for line in lines for each in line.merged if line.adopted in (None, each.id.session)]
    return sum(kept) / world.config.fragments


@pytest.mark.parametrize(
    ("kind", "steps_ms", "restarts_again"),
    [
        ("syncer", (1000, 1000, 1000), True),
        pytest.param("syncer", (1000, 1000, 1000), False, marks=pytest.mark.slow),
        pytest.param("store", (1000, 1000, 1000), False, marks=pytest.mark.slow),
        pytest.param("syncer", (1000, 1000, 2000), False, marks=pytest.mark.slow),
    ],
)
def test_dropped_work__is_trained_again__and_schedules_follow(
    kind: str, steps_ms: tuple[int, ...], restarts_again: bool
) -> None:
    world = with_long_outage(kind, steps_ms=steps_ms)
    world.run_until(lambda: world.clock.now_ns >= 1140 * S, limit_s=1200)
    assert [each.machine.may_lose_work for each in world.sessions] == [step_ms == 1000 for step_ms in steps_ms]
    world.run_until(lambda: world.clock.now_ns >= 1300 * S, limit_s=200)
    done = world.syncer.core.slots.progress.done
    assert 0 <= done * LONG_BUDGET - kept_tokens(world) <= 2 * world.config.interval * 3000, "two rounds are unmerged"
    assert [each.machine.progress for each in world.sessions] == pytest.approx([done] * 3, abs=0.01)
    assert not any(each.machine.may_lose_work for each in world.sessions)
    if restarts_again:
        world.syncer.die(S)
    world.run()
    assert any(line.adopted for line in world.records(SlotLine))
    assert kept_tokens(world) == pytest.approx(LONG_BUDGET, rel=0.005)


@pytest.mark.slow
def test_private_data__drops_no_work__so_all_of_it_counts() -> None:
    world = with_long_outage("syncer", private=True)
    world.run_until(lambda: world.clock.now_ns >= 1140 * S, limit_s=1200)
    assert not any(each.machine.may_lose_work for each in world.sessions)
    world.run()
    assert sum(each.machine.ledger.tokens for each in world.sessions) == pytest.approx(LONG_BUDGET, rel=0.01)
