"""Bands follow a matrix's shorter side, cover it exactly, and never mix the matrices of a stack."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.errors import LayoutError
from atoll.method.bands import bands_of, matrices_of
from atoll.tensors.layout import BUFFER, Fragment, TensorSpec, make_layout
from tools.audit import orthogonalization as audit


def sides(tensor: TensorSpec) -> tuple[int, int] | None:
    found = matrices_of(tensor)
    return found and (found.rows, found.columns)


def positions(tensor: TensorSpec, band_rows: int) -> list[np.ndarray]:
    return [band.of(np.arange(tensor.size)) for band in bands_of(Fragment(0, (tensor,)), band_rows)]


@pytest.mark.parametrize(
    ("framework", "name", "shape", "expected"),
    [
        ("pytorch", "linear.weight", (512, 64), (512, 64)),
        ("pytorch", "conv1d.weight", (64, 32, 5), (64, 160)),
        ("pytorch", "conv2d.weight", (64, 32, 3, 3), (64, 288)),
        ("pytorch", "depthwise.weight", (64, 1, 3, 3), (64, 9)),
        ("pytorch", "experts.up_proj", (8, 512, 64), (512, 64)),
        ("pytorch", "norm.weight", (64,), None),
        ("pytorch", "cls_token", (1, 1, 64), None),
        ("jax", "conv.kernel", (3, 3, 32, 64), (32, 64)),
        ("jax", "query.kernel", (512, 8, 64), (512, 512)),
        ("jax", "query.bias", (8, 64), (8, 64)),
        ("jax", "out.kernel", (8, 64, 512), (64, 512)),
        ("jax", "stacked.dense.kernel", (12, 512, 2048), (512, 2048)),
        ("jax", "stacked.query.kernel", (12, 512, 8, 64), (512, 512)),
        ("jax", "stacked.lora_a", (12, 512, 4), (512, 4)),
        ("jax", "stacked.lora_b", (12, 4, 512), (4, 512)),
        ("jax", "stacked.norm.scale", (12, 512), (12, 512)),
    ],
)
def test_matrices_of_a_tensor(framework: str, name: str, shape: tuple[int, ...], expected: tuple[int, int]) -> None:
    tensor = TensorSpec(name, shape, "float32", framework=framework)
    assert sides(tensor) == expected


def test_embeddings__are_matrices__and_buffers_are_not() -> None:
    assert sides(TensorSpec("wte", (100, 64), "float32", embedding=True)) == (100, 64)
    assert sides(TensorSpec("table", (100, 64), "float32", kind=BUFFER)) is None


@pytest.mark.parametrize(
    ("shape", "count", "band"),
    [
        ((4096, 4096), 4, (1024, 4096)),
        ((4096, 14336), 4, (1024, 14336)),
        ((14336, 4096), 4, (1024, 14336)),
        ((28672, 8192), 8, (1024, 28672)),
        ((128256, 4096), 4, (1024, 128256)),
        ((128, 768, 2048), 128, (768, 2048)),
        ((16, 4096), 1, (16, 4096)),
    ],
)
def test_bands_of_real_models(shape: tuple[int, ...], count: int, band: tuple[int, int]) -> None:
    tensor = TensorSpec("w", shape, "float32")
    bands = list(bands_of(Fragment(0, (tensor,)), 1024))
    without_values = np.broadcast_to(0, tensor.size)
    assert [each.of(without_values).shape for each in bands] == [band] * count
    assert {each.size for each in bands} == {tensor.size // count}


def test_a_tall_matrix__has_bands_of_columns() -> None:
    bands = positions(TensorSpec("up", (12, 4), "float32"), 2)
    assert [set((band % 4).ravel()) for band in bands] == [{0, 1}, {2, 3}]


@pytest.mark.parametrize("framework", ["pytorch", "jax"])
@pytest.mark.parametrize("axis", range(3))
def test_any_axis_may_stack_layers(framework: str, axis: int) -> None:
    """The stack is longer than the matrices' sides, so that no guess would find it."""
    shape = [6, 10]
    shape.insert(axis, 12)
    tensor = TensorSpec("w", tuple(shape), "float32", framework=framework, stack_axes=(axis,))
    layers = np.moveaxis(np.arange(tensor.size).reshape(shape), axis, 0)
    assert np.array_equal(positions(tensor, 128), layers)


def test_maxtext_layout() -> None:
    def stacked(*shape: int) -> TensorSpec:
        return TensorSpec("w", shape, "float32", framework="jax", stack_axes=(1,))

    assert matrices_of(stacked(4096, 32, 14336)) == (1, 4096, 32, 14336, 1)
    assert matrices_of(stacked(4096, 32, 32, 128)) == (1, 4096, 32, 4096, 1)
    assert matrices_of(stacked(4096, 32, 14336).slice_rows(8, 512)) == (1, 512, 32, 14336, 1)
    assert matrices_of(stacked(4096, 32)) is None


@pytest.mark.parametrize("axes", [(3,), (-1,), (1, 1), (1, 0)])
def test_impossible_stack_axes__are_refused(axes: tuple[int, ...]) -> None:
    with pytest.raises(LayoutError, match="must list axes of its shape"):
        make_layout([TensorSpec("w", (2, 3, 4), "float32", stack_axes=axes)], 1)


@pytest.mark.parametrize("framework", ["pytorch", "jax"])
def test_a_slice_of_experts__keeps_them_apart(framework: str) -> None:
    experts = TensorSpec("experts", (4, 12, 20), "float32", framework=framework)
    assert np.array_equal(positions(experts.slice_rows(1, 2), 128), np.arange(480).reshape(2, 12, 20))


@given(st.lists(st.integers(1, 12), min_size=2, max_size=4), st.sets(st.integers(0, 3)), st.integers(2, 14))
def test_bands__cover_their_tensor_once__as_in_the_audit(shape: list[int], stacked: set[int], band_rows: int) -> None:
    tensor = TensorSpec("w", tuple(shape), "float32", stack_axes=tuple(sorted(stacked & set(range(len(shape))))))
    ours = positions(tensor, band_rows)
    matrices = matrices_of(tensor) or ()
    audited = audit.bands([("w", tensor.size, False)], [matrices], band_rows)
    assert sorted(sorted(band.flat) for band in ours) == sorted(sorted(band.flatten().tolist()) for band in audited)
    assert sorted(at for band in ours for at in band.flat) == list(range(tensor.size if matrices else 0))
    assert all(len(band) <= band_rows for band in ours)
