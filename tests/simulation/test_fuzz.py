"""A short search in random worlds; `python -m tests.simulation fuzz` is the long one."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.storage.tape.records import ReopenedLine
from tests.simulation.plan import Plan
from tests.simulation.random_plans import SPENDING_SEEDS, STAGE_SEEDS, draw
from tests.simulation.search import run_plan


def test_short_search() -> None:
    for seed in range(100_000, 100_006):
        plan = draw(seed)
        try:
            run_plan(plan)
        except BaseException:
            print("\n".join(plan.describe()))
            raise


@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 150), marks=pytest.mark.slow)], ids=str)
def test_search__with_merges_that_queue_like_a_large_models(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("atoll.syncer.machine.slots.merging.UNCOMMITTED_VALUES_MIN", 0)
    for seed in seeds:
        run_plan(draw(seed))


@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 120), marks=pytest.mark.slow)], ids=str)
def test_search__with_new_recipes_and_forks(seeds: range) -> None:
    tapes = [run_plan(draw(STAGE_SEEDS[seed])).syncer.tape for seed in seeds]
    stages = [line.stage for tape in tapes for line in tape if isinstance(line, ReopenedLine) and line.stage]
    assert any("the owner changed the plan" in stage.text for stage in stages)


def test_saved_plans__load_unchanged(tmp_path: Path) -> None:
    for plan in map(draw, range(999_950, 1_000_050)):
        plan.save(tmp_path / "plan.json")
        assert Plan.load(tmp_path / "plan.json") == plan


@pytest.mark.parametrize("seeds", [range(13, 14), pytest.param(range(60), marks=pytest.mark.slow)], ids=str)
def test_search__with_outages_and_pauses__keeps_the_budget(seeds: range) -> None:
    for seed in seeds:
        run_plan(draw(SPENDING_SEEDS[seed]))


@pytest.mark.parametrize("seed", [1_799_600_017, 1_799_600_173])
def test_schedule__goes_back_only_with_a_new_reading(seed: int) -> None:
    run_plan(draw(seed))


def test_a_seed_draws_the_same_again() -> None:
    assert draw(5) == draw(5)
    assert draw(5) != draw(6)


@pytest.mark.slow
def test_runs_of_a_seed_give_equal_traces() -> None:
    def trace() -> list[object]:
        return list(run_plan(draw(12)).syncer.tape)

    assert trace() == trace() == trace()


def test_new_session__while_lost_files_are_recovered_after_the_last_slot__learns_that_the_run_ends() -> None:
    run_plan(draw(1_000_774))


def test_syncer_that_checks_uploads_for_longer_than_half_an_interval__still_merges() -> None:
    run_plan(draw(1_798_501_674))


def test_wait_for_the_start__does_not_count_as_a_slow_first_step() -> None:
    run_plan(draw(187))


def test_syncer_that_pauses_after_a_standby_has_deposed_it__leaves_the_run_to_that_standby() -> None:
    run_plan(draw(1_798_605_937))


@pytest.mark.parametrize("seed", [1_798_945_100, 1_798_945_272])
def test_stranger_during_a_pause__is_refused_or_made_to_wait(seed: int) -> None:
    run_plan(draw(seed))


def test_backlog_that_expires_near_the_end__opens_no_slot_early() -> None:
    run_plan(draw(1_798_949_015))
