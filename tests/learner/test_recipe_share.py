"""A program's config is the recipe: each site's share of it, and what happens if sites or options disagree."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.common.script_state import PRIVATE_DATA
from atoll.errors import ConfigError, RefusedError, SyncerGoneError
from atoll.learner import recipe_share
from atoll.learner.recipe_share import ConfigRecipe, compute_share, fetch_share
from atoll.method.batch_share import SiteBatch, nearest_batch
from atoll.protocol.config import Length, RunConfig
from atoll.protocol.declared_recipe import DeclaredRecipe, RecipeOptions, recipe_conflict, recipe_options_of
from atoll.protocol.recipe import Recipe, adapt_to_recipe
from atoll.tensors.layout import TensorSpec
from atoll.testing.waiting import wait_for

SITE = SiteBatch(row_tokens=16, replicas=2, micro_rows=4)
RECIPE = ConfigRecipe(site_batch=SITE, batch_tokens=1024, length=Length(steps=240))
DECLARED = DeclaredRecipe(240 * 1024, 1024, 512, learners=2)


def config_of(**settings: Any) -> RunConfig:
    return RunConfig(**{"run_id": "r", "steps": 0, "fragments": 8, "interval": 24} | settings)


@pytest.mark.parametrize(
    ("learners", "accumulation", "micro_rows"), [(1, 8, 4), (2, 4, 4), (8, 1, 4), (16, 1, 2), (64, 1, 1), (5, 2, 3)]
)
def test_the_accumulation__falls_before_the_micro_batch(learners: int, accumulation: int, micro_rows: int) -> None:
    batch, recipe = compute_share(RECIPE, RecipeOptions(True, learners))
    assert (batch.accumulation, batch.micro_rows) == (accumulation, micro_rows)
    assert recipe == DECLARED._replace(own_batch_tokens=accumulation * micro_rows * 32, learners=learners)


@given(st.floats(1, 3000), st.integers(1, 5), st.integers(1, 4), st.integers(1, 3), st.integers(1, 3))
def test_a_share__is_possible__and_about_the_nearest(
    share_tokens: float, replicas: int, parts: int, rows_multiple: int, accumulation_multiple: int
) -> None:
    site = replace(SITE, replicas=replicas, micro_rows=parts * rows_multiple)
    site = replace(site, micro_rows_multiple=rows_multiple, accumulation_multiple=accumulation_multiple)
    choices = product(range(1, parts + 1), range(1, 200))
    possible = {(part * rows_multiple, repeats * accumulation_multiple) for part, repeats in choices}
    least_error = min(abs(16 * replicas * rows * accumulation - share_tokens) for rows, accumulation in possible)
    batch = nearest_batch(site, share_tokens)
    assert (batch.micro_rows, batch.accumulation) in possible
    assert abs(batch.tokens - share_tokens) <= least_error + 0.1001 * share_tokens


def test_a_site_that_cannot_accumulate__keeps_its_batch() -> None:
    assert nearest_batch(replace(SITE, can_accumulate=False), 1024).tokens == 128


@pytest.mark.parametrize("stated_tokens", [512, 1024, None])
def test_the_option__overrides_the_config__so_that_nothing_is_divided_twice(stated_tokens: int | None) -> None:
    assert compute_share(replace(RECIPE, batch_tokens=stated_tokens), RecipeOptions(True, 2, 1024)).recipe == DECLARED


def test_a_length_in_samples__does_not_grow_with_the_option() -> None:
    assert (
        compute_share(replace(RECIPE, length=Length(tokens=15_360)), RecipeOptions(True, 2, 2048)).recipe.tokens
        == 15_360
    )


def test_a_batch_per_device__is_the_recipe_only_for_one_learner() -> None:
    per_device = replace(RECIPE, batch_tokens=None)
    assert compute_share(per_device, RecipeOptions(True, 1)) == (SITE, (240 * 128, 128, 128, 1))
    with pytest.raises(ConfigError, match="among 2 learners; start the run with --recipe-batch-tokens"):
        compute_share(per_device, RecipeOptions(True, 2))


@pytest.mark.parametrize("tokens", [4, 4 * 10**9])
@pytest.mark.parametrize("stated_tokens", [2**22, None])
def test_an_option_in_the_wrong_unit__is_refused(tokens: int, stated_tokens: int | None) -> None:
    large = replace(RECIPE, site_batch=replace(SITE, row_tokens=8192), batch_tokens=stated_tokens)
    with pytest.raises(ConfigError, match="--recipe-batch-tokens"):
        compute_share(large, RecipeOptions(True, 2, tokens))


@pytest.mark.parametrize(
    ("settings", "divides"), [({"steps": 9}, True), ({"steps": 9, "keep_recipe": 1}, False), ({"epochs": 1}, False)]
)
def test_keep_recipe_and_epochs__keep_the_batch(settings: dict[str, int], divides: bool) -> None:
    assert recipe_options_of(config_of(**settings)).divides == divides


@pytest.mark.parametrize(
    ("length", "changes", "conflict"),
    [
        ({"tokens": 240 * 1024}, {"own_batch_tokens": 64}, None),
        ({"steps": 24}, {}, None),
        ({"tokens": 240 * 1024}, {"batch_tokens": 512}, "1,024 tokens in the run and 512 in the learner"),
        ({"tokens": 240 * 1024}, {"tokens": 100 * 1024}, "100 steps of 1,024 tokens in the learner"),
        ({"tokens": 240 * 1024}, {"tokens": 500 * 1024}, "atoll resume RUN --new-recipe"),
        ({"tokens": 500 * 1024}, {"tokens": 500 * 1024}, None),
        ({"tokens": 520_000}, {"tokens": 500 * 1024}, None),
        ({"steps": 500}, {"tokens": 500 * 1024}, None),
    ],
)
def test_recipes__must_agree__unless_the_run_was_extended(length: dict, changes: dict, conflict: str | None) -> None:
    config = config_of(**length, declared_tokens=DECLARED.tokens, declared_batch_tokens=1024)
    text = recipe_conflict(config, DECLARED._replace(**changes))
    assert text is None if conflict is None else conflict in text


def test_a_divided_batch__cannot_join_a_run_that_would_not_translate_it() -> None:
    assert "the run began without a recipe" in recipe_conflict(config_of(steps=240), DECLARED)


@pytest.mark.parametrize("is_from_scratch", [True, False])
def test_a_short_recipe__merges_more_often__and_a_checkpoint_keeps_the_gate(is_from_scratch: bool) -> None:
    config = adapt_to_recipe(
        config_of(steps=1, fragments=1, learners=2),
        Length(tokens=DECLARED.tokens),
        Recipe(declared=DECLARED),
        [TensorSpec("w", (10,), "float32")],
        keeps_interval=False,
        is_from_scratch=is_from_scratch,
    )
    assert (config.interval, config.tuned_batch_tokens, config.update_ratio_gate) == (6, 1024, not is_from_scratch)
    assert config.saves_traffic == is_from_scratch


def test_all_ranks__get_the_answer_of_a_real_syncer(start_atoll, tmp_path: Path, monkeypatch) -> None:
    sent = []

    def all_gather(data: bytes) -> list[bytes]:
        sent.append(data)
        assert len(data) == len(sent[0])
        return sent

    syncer = start_atoll("syncer", "--run", "run", "--listen", "127.0.0.1:0", "--expected-learners", "2")
    wait_for((tmp_path / "run/ticket").exists, "the ticket", of=syncer)
    monkeypatch.setenv("ATOLL_JOIN", (tmp_path / "run/ticket").read_text())
    assert fetch_share(RECIPE, 0, all_gather).recipe == DECLARED
    syncer.kill()
    syncer.wait()
    assert fetch_share(RECIPE, 1, all_gather).recipe == DECLARED

    sent.clear()
    monkeypatch.setattr(recipe_share, "QUERY_TIMEOUT_S", 0.2)
    for rank in (0, 1):
        with pytest.raises(SyncerGoneError):
            fetch_share(RECIPE, rank, all_gather)
    monkeypatch.setenv("ATOLL_JOIN", "atoll1:damaged")
    with pytest.raises(RefusedError, match="ticket"):
        fetch_share(RECIPE, 0, lambda data: [data])
    monkeypatch.setenv(PRIVATE_DATA, "1")
    assert fetch_share(RECIPE, 0, all_gather) is None
