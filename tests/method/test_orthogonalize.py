"""Orthogonalization evens out singular values, keeps the norm, and makes no step of rounding noise."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from atoll.method.orthogonalize import clip_columns, max_column_norm, orthogonalize, strength
from atoll.tensors.kernels_numpy import to_fp32, to_payload
from tests.support.audit_tool import AUDIT

POWER = 1.0
SIDES = st.integers(2, 70)


def matrix(rows: int, columns: int, singular_values: np.ndarray, seed: int = 0) -> np.ndarray:
    chance = np.random.default_rng(seed)
    rank = len(singular_values)
    left, right = (np.linalg.qr(chance.standard_normal((side, rank)))[0] for side in (rows, columns))
    return ((left * singular_values) @ right.T).astype(np.float32)


def orthogonalized(values: np.ndarray, power: float = POWER) -> np.ndarray:
    orthogonalize(result := values.copy(), np.zeros_like(values), power)
    return result


@pytest.mark.parametrize("shape", [(3, 50), (50, 3)])
def test_singular_values__are_raised_to_one_minus_the_power(shape: tuple[int, int]) -> None:
    found = np.linalg.svd(orthogonalized(matrix(*shape, np.array([16.0, 4.0, 1.0])), 0.5), compute_uv=False)
    assert found == pytest.approx(np.array([4, 2, 1]) * np.sqrt(273 / 21), rel=1e-3)


@given(SIDES, SIDES, st.floats(0, 6), st.floats(0, 1), st.integers(-12, 12), st.integers(0, 2**32))
def test_any_spectrum__keeps_its_norm__and_is_within_the_audit_tolerance(
    rows: int, columns: int, decades: float, power: float, exponent: int, seed: int
) -> None:
    values = matrix(rows, columns, np.logspace(exponent, exponent - decades, min(rows, columns)), seed)
    found = orthogonalized(values, power)
    norm = np.linalg.norm(values.astype(np.float64))
    assert np.linalg.norm(found.astype(np.float64)) == pytest.approx(norm, rel=1e-3)
    assert (
        np.linalg.norm(
            AUDIT["orthogonalized"](torch.from_numpy(values), torch.zeros(1), torch.zeros(1), power).numpy() - found
        )
        < AUDIT["TOLERANCE"] * norm
    )


@pytest.mark.parametrize(
    "shape", [(128, 4096), (128, 128), (8, 4096), (8, 16), pytest.param((4096, 8), marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("rank", [1, 4])
def test_low_rank__does_not_turn_the_rounding_of_bf16_into_a_step(shape: tuple[int, int], rank: int) -> None:
    exact = matrix(*shape, np.ones(rank))
    found = orthogonalized(to_fp32(to_payload(exact, np.dtype(np.uint16))))
    assert np.linalg.norm(found - exact) < 0.003 * np.linalg.norm(exact)


@pytest.mark.parametrize("shape", [(20, 50), (50, 20)])
def test_rows_and_columns_that_nobody_trained__stay_zero(shape: tuple[int, int]) -> None:
    values = matrix(*shape, np.logspace(0, -1, 20))
    values[3] = 0
    values[:, 5] = 0
    found = orthogonalized(values)
    assert not found[3].any()
    assert not found[:, 5].any()
    assert not np.allclose(found, values)


@pytest.mark.parametrize("value", [0.0, 1e-40, 1e30, np.inf, np.nan])
def test_a_band_without_a_decomposition__stays_as_it_is(value: float) -> None:
    values = np.triu(np.full((4, 6), value, dtype=np.float32))
    assert orthogonalized(values).tobytes() == values.tobytes()


def test_a_pruned_band_whose_norm_overflows__stays_as_it_is() -> None:
    values = np.diag(np.full(8, 1e19, np.float32))
    assert np.array_equal(orthogonalized(values), values)


def test_a_decomposition_that_fails__leaves_the_band(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: np.ndarray) -> None:
        raise np.linalg.LinAlgError

    monkeypatch.setattr(np.linalg, "eigh", fail)
    values = matrix(4, 6, np.array([4.0, 1.0]))
    assert np.array_equal(orthogonalized(values), values)


@pytest.mark.parametrize(("cosine", "power"), [(1.0, 0.0), (0.8, 0.0), (0.65, 0.5), (0.5, 1.0), (-0.9, 1.0)])
def test_a_band_that_continues_the_momentum__is_orthogonalized_less(cosine: float, power: float) -> None:
    band = np.float32([[4, 0], [0, 3]])
    sideways = np.float32([[0, 5], [0, 0]])
    momentum = cosine * band + (1 - cosine**2) ** 0.5 * sideways
    assert strength(band, momentum) == strength(band, momentum, 0 * band) == pytest.approx(power, abs=1e-6)
    audited = AUDIT["orthogonalized"](*map(torch.tensor, (band, 0.0, momentum)), 1.0)
    assert orthogonalized(band, power) == pytest.approx(audited.numpy())


@pytest.mark.parametrize(("share", "power"), [(1e-5, 0.0), (0.003, 0.0), (0.0115, 0.5), (0.02, 1.0), (np.inf, 1.0)])
def test_a_band_that_barely_moves_its_weights__is_orthogonalized_less__also_in_the_audit(
    share: float, power: float
) -> None:
    band = np.float32([[4, 0], [0, 3]])
    weights = np.float32([[0, 5 / share], [0, 0]])
    assert strength(band, 0 * band, weights) == pytest.approx(power, abs=1e-6)
    audited = AUDIT["orthogonalized"](*map(torch.tensor, (band, weights, 0.0)), 1.0)
    assert orthogonalized(band, power) == pytest.approx(audited.numpy())


def test_without_the_gate__a_band_that_barely_moves__is_fully_orthogonalized__also_in_the_audit() -> None:
    band = np.float32([[4, 0], [0, 3]])
    assert strength(band, 0 * band) == 1
    audited = AUDIT["orthogonalized"](*map(torch.tensor, (band, 1e9, 0.0)), 1.0, gate=False)
    assert audited.numpy() == pytest.approx(orthogonalized(band))


@pytest.mark.parametrize("view", [lambda x: x[0], lambda x: x[:, 0], lambda x: x[..., 0], lambda x: x[:, 1].T])
def test_a_view_of_many_blocks__changes_in_place__and_nothing_else_does(view, monkeypatch: pytest.MonkeyPatch) -> None:
    values = np.random.default_rng(0).standard_normal((9, 10, 11), np.float32)
    values[values > 1] = 0
    expected = values.copy()
    view(expected)[:] = orthogonalized(view(values).copy())
    monkeypatch.setattr("atoll.method.orthogonalize.BLOCK_VALUES", 1)
    monkeypatch.setattr("atoll.method.orthogonalize.BLOCK_LENGTH_MIN", 4)
    orthogonalize(view(values), view(0 * values), POWER)
    assert values == pytest.approx(expected, abs=1e-3)


@given(SIDES, SIDES, st.floats(0.01, 0.99))
def test_a_weight_that_nobody_moved__stays__and_the_others_keep_the_norm(rows: int, columns: int, share: float) -> None:
    mask = np.random.default_rng(0).random((rows, columns)) < share
    values = matrix(rows, columns, np.array([1.0, 0.1])) * mask
    assert not orthogonalized(values)[~mask].any()
    assert np.linalg.norm(orthogonalized(values)) == pytest.approx(np.linalg.norm(values), rel=1e-3)


def test_zeros_from_quantization__are_not_mistaken_for_pruned_weights() -> None:
    values = np.rint(60 * matrix(128, 512, np.array([3.0, *[0.2] * 127])))
    assert (values == 0).mean() > 0.4
    orthogonalize(values, matrix(128, 512, np.ones(128), seed=1), POWER)
    assert np.linalg.norm(values, 2) ** 2 / (values**2).sum() == pytest.approx(1 / 128, rel=0.05)


@given(st.integers(2, 30), st.integers(1, 60), st.floats(0, 0.9))
def test_no_token__moves_further_than_the_fastest_one_did__and_pruned_weights_stay(
    width: int, used: int, pruned_share: float
) -> None:
    draw = np.random.default_rng(0)
    values = np.ones((width, 500), np.float32)
    values[:, :used] = draw.uniform(-1, 1, (width, used))
    values[draw.random(values.shape) < pruned_share] = 0
    unclipped = orthogonalized(values)
    found = unclipped.copy()
    clip_columns(found, max_column_norm(values))
    expected_norms = np.minimum(np.linalg.norm(unclipped, axis=0), np.linalg.norm(values, axis=0).max())
    assert np.linalg.norm(found, axis=0) == pytest.approx(expected_norms, rel=1e-4)
    assert not found[values == 0].any()
    assert np.allclose(found, AUDIT["clipped"](torch.tensor(unclipped), torch.tensor(values)).numpy(), atol=1e-4)
