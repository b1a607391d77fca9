"""Orthogonalization evens out singular values, never lengthens a delta, and never loses one."""

from __future__ import annotations

from contextlib import closing
from unittest import mock

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from threadpoolctl import threadpool_limits

from atoll.common.thread_pool import ThreadPool
from atoll.method.cholesky import Cholesky
from atoll.method.orthogonalize import GAIN_MAX, BandValues, _rescale, orthogonalize
from atoll.tensors.bf16 import to_fp32, to_payload
from tools.audit import orthogonalization as audit

POWER = 1.0
SIDES = st.integers(2, 70)


@pytest.fixture(scope="module", autouse=True)
def one_blas_thread_as_in_the_syncer():
    with threadpool_limits(1, "blas"):
        yield


def matrix(rows: int, columns: int, singular_values: np.ndarray, seed: int = 0) -> np.ndarray:
    chance = np.random.default_rng(seed)
    rank = len(singular_values)
    left, right = (np.linalg.qr(chance.standard_normal((side, rank)))[0] for side in (rows, columns))
    return ((left * singular_values) @ right.T).astype(np.float32)


def orthogonalized(values: np.ndarray, power: float = POWER, momentum=None, weights=None) -> np.ndarray:
    result = values.copy()
    orthogonalize(BandValues(result, np.zeros_like(values) if momentum is None else momentum, weights), power)
    return result


def unclipped(values: np.ndarray, power: float = POWER) -> np.ndarray:
    with mock.patch("atoll.method.orthogonalize._rescale", lambda scale, _, block: _rescale(scale, np.inf, block)):
        return orthogonalized(values, power)


def audit_error(values: np.ndarray, power: float = POWER, momentum=None, weights=None) -> float:
    """Return the distance from the audit's result, in units of its tolerance."""
    band = torch.tensor(values)
    before = (torch.tensor(0.0 if each is None else each) for each in (weights, momentum))
    audited = audit.clipped(audit.orthogonalized(band, *before, power, gate=weights is not None), band)
    distance = np.linalg.norm(audited.numpy() - orthogonalized(values, power, momentum, weights))
    return distance / float(band.double().norm()) / audit.TOLERANCE


@pytest.mark.parametrize("power", [0, 0.5, 1])
def test_the_weakest_directions__grow_by_the_gain__and_the_norm_stays(power: float) -> None:
    values = np.diag(np.float32([1, 0.1, *[1e-4] * 62]))
    found = orthogonalized(values, power)
    strong, middle, *_, weak = np.diag(found) / np.diag(values)
    assert strong <= middle <= weak
    assert weak / strong == pytest.approx(GAIN_MAX**power, rel=0.1)
    assert np.linalg.norm(found) == pytest.approx(np.linalg.norm(values))


def test_an_adapter_of_eight_rows__is_evened_out_too() -> None:
    found = np.diag(orthogonalized(np.diag(np.geomspace(1, 0.1, 8, dtype=np.float32))))
    assert found.max() / found.min() < 2


@given(SIDES, SIDES, st.floats(0, 6), st.floats(0, 1), st.integers(-12, 12), st.integers(0, 2**32))
def test_any_spectrum__keeps_its_norm__and_is_within_the_audit_tolerance(
    side: int, other_side: int, decades: float, power: float, exponent: int, seed: int
) -> None:
    rows, columns = sorted((side, other_side))
    values = matrix(rows, columns, np.logspace(exponent, exponent - decades, rows), seed)
    assert np.linalg.norm(unclipped(values, power)) / np.linalg.norm(values) == pytest.approx(1, rel=1e-3)
    assert audit_error(values, power) < 1


@pytest.mark.parametrize("rows", [700, pytest.param(2048, marks=pytest.mark.slow)])
@pytest.mark.parametrize("decay", [0.5, 3, 30])
def test_a_band_of_many_tiles__is_within_the_audit_tolerance(rows: int, decay: float) -> None:
    assert audit_error(matrix(rows, rows + 100, np.arange(1.0, rows + 1) ** -decay)) < 1


def test_the_signs_of_a_gradient_of_rank_one__are_within_the_audit_tolerance() -> None:
    assert audit_error(np.sign(matrix(384, 1536, np.ones(1))) / 1000) < 1


@pytest.mark.parametrize("value", [1e30, np.nan])
@pytest.mark.parametrize("name", ["momentum", "weights"])
def test_a_gate_that_cannot_be_computed__stays_closed(name: str, value: float) -> None:
    values = matrix(4, 6, np.array([4.0, 1.0]))
    assert np.array_equal(orthogonalized(values, **{name: np.full_like(values, value)}), values)


@pytest.mark.parametrize("threads", [1, 2, 7])
def test_threads__change_no_bit(threads: int) -> None:
    values = matrix(700, 1300, np.logspace(0, -3, 50))
    bands = [BandValues(values.copy(), np.zeros_like(values)) for _ in range(3)]
    with closing(ThreadPool(threads)) as pool:
        pool.map(lambda band: orthogonalize(band, POWER, pool.share), bands)
        assert {band.delta.tobytes() for band in bands} == {orthogonalized(values).tobytes()}


@pytest.mark.parametrize("row", [0, 299])
def test_an_indefinite_matrix__has_no_factorization(row: int) -> None:
    indefinite = np.eye(300, dtype=np.float32)
    indefinite[row, row] = -1
    with pytest.raises(np.linalg.LinAlgError):
        Cholesky(indefinite)


@pytest.mark.parametrize("shape", [(128, 4096), (128, 128), (8, 4096), (8, 16)])
@pytest.mark.parametrize("rank", [1, 4])
@pytest.mark.parametrize(
    "error_max",
    [0.002 * GAIN_MAX, pytest.param(0.003, marks=pytest.mark.xfail(strict=True, reason="one pole has no noise floor"))],
)
def test_low_rank__does_not_turn_the_rounding_of_bf16_into_a_step(
    shape: tuple[int, int], rank: int, error_max: float
) -> None:
    exact = matrix(*shape, np.ones(rank))
    found = orthogonalized(to_fp32(to_payload(exact, np.dtype(np.uint16))))
    assert np.linalg.norm(found - exact) < error_max * np.linalg.norm(exact)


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
def test_a_band_without_a_usable_norm__stays_as_it_is(value: float) -> None:
    values = np.triu(np.full((4, 6), value, dtype=np.float32))
    assert orthogonalized(values).tobytes() == values.tobytes()


def test_a_pruned_band_whose_norm_overflows__stays_as_it_is() -> None:
    values = np.diag(np.full(8, 1e19, np.float32))
    assert np.array_equal(orthogonalized(values), values)


@pytest.mark.parametrize("error", [np.linalg.LinAlgError, MemoryError])
def test_a_factorization_that_fails__leaves_the_band(error: type[Exception], monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: np.ndarray) -> None:
        raise error

    monkeypatch.setattr(np.linalg, "cholesky", fail)
    values = matrix(4, 6, np.array([4.0, 1.0]))
    assert np.array_equal(orthogonalized(values), values)


@pytest.mark.parametrize(("cosine", "power"), [(1.0, 0.0), (0.8, 0.0), (0.65, 0.5), (0.5, 1.0), (-0.9, 1.0)])
def test_a_band_that_continues_the_momentum__is_orthogonalized_less(cosine: float, power: float) -> None:
    band = np.float32([[4, 0], [0, 3]])
    sideways = np.float32([[0, 5], [0, 0]])
    momentum = cosine * band + (1 - cosine**2) ** 0.5 * sideways
    assert orthogonalized(band, momentum=momentum) == pytest.approx(orthogonalized(band, power))
    assert audit_error(band, momentum=momentum) < 0.001


@pytest.mark.parametrize(("share", "power"), [(1e-5, 0.0), (0.003, 0.0), (0.0115, 0.5), (0.02, 1.0), (np.inf, 1.0)])
def test_a_band_that_barely_moves_its_weights__is_orthogonalized_less__also_in_the_audit(
    share: float, power: float
) -> None:
    band = np.float32([[4, 0], [0, 3]])
    weights = np.float32([[0, 5 / share], [0, 0]])
    assert orthogonalized(band, weights=weights) == pytest.approx(orthogonalized(band, power))
    assert audit_error(band, weights=weights) < 0.001


def test_without_the_gate__a_band_that_barely_moves__is_fully_orthogonalized__also_in_the_audit() -> None:
    band = np.float32([[4, 0], [0, 3]])
    audited = audit.orthogonalized(*map(torch.tensor, (band, 1e9, 0.0)), 1.0, gate=False)
    assert audited.numpy() == pytest.approx(orthogonalized(band))


@pytest.mark.parametrize("view", [lambda x: x[0], lambda x: x[:, 0], lambda x: x[..., 0], lambda x: x[:, 1].T])
def test_a_view_of_many_blocks__changes_in_place__and_nothing_else_does(view, monkeypatch: pytest.MonkeyPatch) -> None:
    values = np.random.default_rng(0).standard_normal((9, 10, 11), np.float32)
    values[values > 1] = 0
    expected = values.copy()
    view(expected)[:] = orthogonalized(view(values).copy())
    monkeypatch.setattr("atoll.method.orthogonalize.BLOCK_VALUES", 1)
    monkeypatch.setattr("atoll.method.orthogonalize.BLOCK_LENGTH_MIN", 4)
    orthogonalize(BandValues(view(values), view(0 * values)), POWER)
    assert values == pytest.approx(expected, abs=1e-3)


@given(SIDES, SIDES, st.floats(0.01, 0.99))
def test_a_weight_that_nobody_moved__stays__as_in_the_audit(rows: int, more_columns: int, share: float) -> None:
    columns = rows + more_columns
    mask = np.random.default_rng(0).random((rows, columns)) < share
    values = matrix(rows, columns, np.array([1.0, 0.1])) * mask
    assert not orthogonalized(values)[~mask].any()
    assert np.linalg.norm(unclipped(values)) == pytest.approx(np.linalg.norm(values), rel=1e-3)
    assert not mask.any() or audit_error(values) < 1


def test_zeros_from_quantization__are_not_mistaken_for_pruned_weights() -> None:
    values = np.rint(60 * matrix(128, 512, np.array([3.0, *[0.2] * 127])))
    assert (values == 0).mean() > 0.4
    assert orthogonalized(values, momentum=matrix(128, 512, np.ones(128), seed=1)).all()


@given(st.integers(2, 30), st.integers(1, 60), st.floats(0, 0.9))
def test_no_token__moves_further_than_the_fastest_one_did__and_pruned_weights_stay(
    width: int, used: int, pruned_share: float
) -> None:
    draw = np.random.default_rng(0)
    values = np.ones((width, 500), np.float32)
    values[:, :used] = draw.uniform(-1, 1, (width, used))
    values[draw.random(values.shape) < pruned_share] = 0
    found = orthogonalized(values)
    expected_norms = np.minimum(np.linalg.norm(unclipped(values), axis=0), np.linalg.norm(values, axis=0).max())
    assert np.linalg.norm(found, axis=0) == pytest.approx(expected_norms, rel=1e-4)
    assert not found[values == 0].any()
    assert audit_error(values) < 1
