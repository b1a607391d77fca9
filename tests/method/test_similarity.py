"""Directions and sizes of contributions are compared with those of the other sites (R42)."""

from __future__ import annotations

from itertools import combinations
from statistics import fmean

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.method.similarity import (
    Comparison,
    Direction,
    RoundSummary,
    Similarity,
    Size,
    clip_factor,
    norm_ratios,
    similarities,
    summarize_round,
)
from atoll.protocol.sites import voter_of
from atoll.syncer.shard.arrivals import InspectedRange, inspect_range, sketch_of
from atoll.tensors import kernels
from atoll.tensors.layout import Layout, TensorSpec, make_layout
from atoll.tensors.ranges import Grid
from atoll.tensors.sketches import SKETCH_VALUES, read_sketch, sketch_size

X, Y = np.eye(2)


@given(st.lists(st.sampled_from("abcde"), min_size=1, max_size=8), st.integers(0, 2**32))
def test_similarities__are_mean_cosines_with_one_vote_per_site(voters: list[str], seed: int) -> None:
    units = [each / np.linalg.norm(each) for each in np.random.default_rng(seed).standard_normal((len(voters), 5))]
    directions = [Direction(voter, unit, 100) for voter, unit in zip(voters, units, strict=True)]
    votes = {voter: np.mean([each.unit for each in directions if each.voter == voter], axis=0) for voter in voters}
    for each, found in zip(directions, similarities(directions), strict=True):
        others = [vote for voter, vote in votes.items() if voter != each.voter]
        among = fmean(a @ b for a, b in combinations(others, 2)) if len(others) > 1 else None
        assert found == (pytest.approx((fmean(each.unit @ vote for vote in others), among)) if others else None)


def test_an_excluded_learner__is_measured__but_has_no_vote() -> None:
    found = similarities([Direction("a", X, 1), Direction("b", X, 1), Direction("c", -X, 1, votes=False)])
    assert found == [(1, None), (1, None), (-1, 1)]


@pytest.mark.parametrize("tokens", [100, 25_600])
def test_a_learner_with_other_tokens__is_expected_to_agree_less(tokens: int) -> None:
    found = similarities([Direction("a", X, 1600), Direction("b", X, 1600), Direction("c", Y, tokens)])
    assert found[2] == (0, 0.25)


def test_learners_of_a_site__share_a_vote__but_those_of_the_owner_do_not() -> None:
    assert len({voter_of(name) for name in ("l1@lab", "l2@lab", "l1", "lab", "l1@home")}) == 4


def summary(*by_fragment: tuple[float, float], lengths: tuple[float, ...] = (1.0,) * 6) -> RoundSummary:
    pairs = enumerate(zip(by_fragment, lengths, strict=False))
    return summarize_round([Comparison(index, 100, Similarity(*found), length) for index, (found, length) in pairs])


@pytest.mark.parametrize("others", [1, 2, 5])
@pytest.mark.parametrize("output_layer", [(0.04, 0.89), (0.0, 0.1)], ids=["an old site", "a new site"])
def test_one_fragment__cannot_make_a_site_disagree(output_layer: tuple[float, float], others: int) -> None:
    found = summary(output_layer, *[(0.1, 0.1)] * others)
    assert (found.own, found.expected) == pytest.approx((0.1, 0.1))


def test_one_fragment__cannot_hide_a_fault() -> None:
    found = summary((0.84, 0.85), *[(0.0, 0.4)] * 5)
    assert (found.own, found.expected, found.noise) == pytest.approx((0.0, 0.4, 0.05))


def test_one_fragment__cannot_make_a_site_too_long() -> None:
    assert summary((0.1, 0.1), (0.1, 0.1), lengths=(1.0, 8.0)).norm_ratio == 1


def test_a_model_of_one_fragment__is_judged_by_it() -> None:
    assert summary((0.0, 0.5)) == pytest.approx((0.0, 0.5, 0.1, 1.0))


def sketches_with(name: str, layout: Layout) -> set[int]:
    """Return the fragments whose sketch depends on the tensors whose names begin with `name`."""
    found = set()
    for fragment in layout.fragments:
        parts = [np.full(tensor.size, tensor.name.startswith(name), np.float32) for tensor in fragment.tensors]
        payload = np.concatenate(parts).view(np.uint8)
        grid = Grid(fragment, "fp32")
        sketch = sketch_of([inspect_range(payload, grid, index, "fp32") for index in range(len(grid))])
        if read_sketch([sketch]) is not None:
            found.add(fragment.index)
    return found


@pytest.mark.parametrize(("fragments", "hidden_rows"), [(5, 256), (2, 16), (4, 16)])
def test_a_sliced_output_layer__spoils_at_most_one_sketch__and_never_the_only_one(
    fragments: int, hidden_rows: int
) -> None:
    shapes = {"hidden": (hidden_rows, 256), "output": (8192, 32), "output_bias": (8192,)}
    layout = make_layout([TensorSpec(name, shape, "float32") for name, shape in shapes.items()], fragments)
    with_output = sketches_with("output", layout)
    with_hidden = sketches_with("hidden", layout)
    assert len(with_output) <= 1
    assert with_hidden - with_output
    assert {fragment.index for fragment in layout.fragments if sketch_size(fragment)} == with_output | with_hidden


def clips(*sizes: tuple[str, float, int], batches: tuple[int, ...] = (64,) * 11) -> list[float]:
    sized = [Size(*each, each[2] * batch) for each, batch in zip(sizes, batches, strict=False)]
    return list(map(clip_factor, norm_ratios(sized)))


def test_a_delta_that_is_too_long__gets_the_length_of_the_others() -> None:
    assert clips(("a", 1, 24), ("b", 1, 24), ("c", 5, 24)) == pytest.approx([1, 1, 0.2])
    assert clips(("a", 2, 24), ("b", 2, 24), ("slow", 5, 6)) == pytest.approx([1, 1, 0.2])
    assert clips(("a", 1, 24), ("b", 1, 24), *[("c", 5, 24)] * 9) == pytest.approx([1, 1, *[0.2] * 9])


@pytest.mark.parametrize("growth", [0.5, 1.0, 2.0])
@pytest.mark.parametrize("steps", [(24, 1, 1, 1), (24, 24, 24, 1), (24, 6, 6), (24, 24, 2400)])
def test_learners_of_any_speed__are_not_cut(growth: float, steps: tuple[int, ...]) -> None:
    assert set(clips(*((str(i), count**growth, count) for i, count in enumerate(steps)))) == {1}


def test_a_small_batch__may_have_the_noise_of_sgd() -> None:
    assert set(clips(("a", 1, 24), ("b", 1, 24), ("small", 4, 24), batches=(64, 64, 4))) == {1}


def test_nobody_is_cut__by_one_other_site__or_by_idle_ones() -> None:
    assert set(clips(("a", 1, 24), ("a", 1, 24), ("b", 5, 24))) == {1}
    assert set(clips(("a", 1, 24), ("b", 1, 24), ("idle", 1e-9, 24))) == {1}
    assert set(clips(("a", 1, 24), ("b", 0, 24), ("c", 0, 24))) == {1}


@pytest.mark.parametrize("value", [0.0, np.inf, np.nan, 3e38])
def test_a_sketch_that_is_zero_or_overflows__has_no_direction(value: float) -> None:
    part = np.full(SKETCH_VALUES, value, dtype=np.float32).tobytes()
    assert read_sketch([part, part, b"", b"odd"]) is None


def test_sketch_of_many_ranges__does_not_amplify_what_they_share() -> None:
    chance = np.random.default_rng(0)
    common = 0.1 * chance.standard_normal(8192, np.float32)  # the true cosine is 0.01

    def sketch() -> np.ndarray:
        ranges = (kernels.sketch(common + chance.standard_normal(8192, np.float32)) for _ in range(278))
        return read_sketch([sketch_of([InspectedRange(b"", (), each) for each in ranges])]).unit

    assert abs(sketch() @ sketch()) < 0.1
