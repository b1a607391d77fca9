"""The compiled passes, numpy and plain torch give the same bits (docs/internals/numerics.md)."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from atoll.learner.pytorch.gpu.arithmetic import rebase
from atoll.method.weighting import normalized
from atoll.tensors import kernels
from atoll.tensors.kernels import BLOCK_VALUES
from atoll.tensors.layout import TensorSpec, make_layout
from tests.support.reference import kernels as kernels_numpy
from tests.support.reference.codec import decode, encode
from tests.support.reference.merge import fragment_norm, merge_fragment
from tests.support.reference.outer import nesterov

SIZES = st.sampled_from(
    [1, 2, 63, 64, 65, 1000, BLOCK_VALUES - 1, BLOCK_VALUES, BLOCK_VALUES + 1, 2 * BLOCK_VALUES + 17]
)
KINDS = st.sampled_from(["bf16", "fp32"])
DTYPES = {"bf16": np.uint16, "fp32": np.float32}


def values(seed: int, size: int) -> torch.Tensor:
    """Of very unlike lengths, with zeros, subnormals and both signs."""
    generator = torch.Generator().manual_seed(seed)
    flat = torch.randn(size, generator=generator) * torch.pow(10.0, torch.randint(-12, 3, (size,), generator=generator))
    flat[torch.rand(size, generator=generator) < 0.05] = 0.0
    flat[torch.rand(size, generator=generator) < 0.02] = 1e-40
    return flat


def payload(seed: int, size: int, kind: str) -> np.ndarray:
    return encode(values(seed, size), kind).numpy().view(DTYPES[kind])


def test_without_the_library__the_remedy_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "LIBRARY", "atoll.tensors._none")
    with pytest.raises(ImportError, match="pip install"):
        kernels._load()


@given(st.integers(0, 2**32), SIZES, KINDS)
def test_squares__are_those_of_plain_torch(seed: int, size: int, kind: str) -> None:
    sent = payload(seed, size, kind)
    sums = kernels.squares(sent)
    assert np.array_equal(sums, kernels_numpy.squares(sent))
    total = 0.0
    for each in sums.tolist():
        total += each
    assert math.sqrt(total) == fragment_norm(decode(sent.view(np.uint8), kind, size))


@pytest.mark.parametrize("kind", ["bf16", "fp32"])
@pytest.mark.parametrize("value", [math.inf, -math.inf, math.nan])
def test_squares__are_finite_exactly_where_all_values_are(kind: str, value: float) -> None:
    flat = values(0, BLOCK_VALUES + 5)
    flat[3] = 3e38
    assert np.isfinite(kernels.squares(encode(flat, kind).numpy().view(DTYPES[kind]))).all()
    flat[BLOCK_VALUES + 2] = value
    sums = kernels.squares(encode(flat, kind).numpy().view(DTYPES[kind]))
    assert np.isfinite(sums).tolist() == [True, False]


@given(st.integers(0, 2**32), SIZES, KINDS, st.integers(1, 5))
def test_directions__are_those_of_numpy(seed: int, size: int, kind: str, inputs: int) -> None:
    sent = [payload(seed + i, size, kind) for i in range(inputs)]
    factors = [0.1 + i / 7 for i in range(inputs)]
    assert np.array_equal(kernels.directions(sent, factors), kernels_numpy.directions(sent, factors))


@given(st.integers(0, 2**32), SIZES, KINDS)
def test_sketch__is_that_of_numpy(seed: int, size: int, kind: str) -> None:
    assert np.array_equal(kernels.sketch(payload(seed, size, kind)), kernels_numpy.sketch(payload(seed, size, kind)))


@pytest.mark.parametrize("shared", ["noise", "one row, repeated"])
def test_sketches__keep_the_cosine_of_a_whole_range(shared: str) -> None:
    common, one, other = np.random.default_rng(0).standard_normal((3, 256, 4096), dtype=np.float32)
    common = {"noise": common, "one row, repeated": common[0]}[shared]
    a, b = (kernels.sketch((common + each).ravel()) for each in (one, other))
    assert a @ b / np.linalg.norm(a) / np.linalg.norm(b) == pytest.approx(0.5, abs=0.07)


def stepped(work, delta: np.ndarray, kind: str, seed: int, size: int):
    made = [np.empty(size, np.float32), np.empty(size, np.float32), np.empty(size, DTYPES[kind])]
    state = kernels.OuterStepArrays(
        values(seed + 50, size).numpy(), values(seed + 51, size).numpy(), *made, lr=0.7, mu=0.5
    )
    return work(delta, state), made


@given(st.integers(0, 2**32), SIZES, KINDS, st.integers(1, 5))
def test_outer__is_that_of_numpy_and_of_plain_torch(seed: int, size: int, kind: str, inputs: int) -> None:
    sent = [payload(seed + i, size, kind) for i in range(inputs)]
    weights = [1.0 + i for i in range(inputs)]
    shares = normalized(weights)
    merged = np.empty(size, np.float32)
    kernels.delta(sent, shares, 1.0, merged)
    assert merged.tobytes() == kernels_numpy.delta(sent, shares, 1.0).tobytes()
    ours, made = stepped(kernels.outer, merged, kind, seed, size)
    theirs, others = stepped(kernels_numpy.outer, merged, kind, seed, size)
    assert ours.finite == theirs.finite
    assert np.allclose(ours.dot_products, theirs.dot_products, rtol=1e-5)
    assert all(a.tobytes() == b.tobytes() for a, b in zip(made, others, strict=True))

    [fragment] = make_layout((TensorSpec("w", (size,), "float32"),), 1).fragments
    deltas = [-decode(each.view(np.uint8), kind, size) for each in sent]
    delta = merge_fragment(deltas, weights, fragment, "average")
    theta, momentum = nesterov(values(seed + 50, size), values(seed + 51, size), delta, lr=0.7, mu=0.5)
    assert made[0].tobytes() == theta.numpy().tobytes()
    assert made[1].tobytes() == momentum.numpy().tobytes()
    assert made[2].tobytes() == encode(theta, kind).numpy().tobytes()


@pytest.mark.parametrize("work", [kernels.outer, kernels_numpy.outer])
def test_outer__with_nothing_to_merge__is_momentum_alone_and_says_what_is_not_finite(work) -> None:
    theta = np.float32([1, 2])
    momentum = np.float32([0.5, 3e38])
    made = [np.empty(2, np.float32), np.empty(2, np.float32), np.empty(2, np.uint16)]
    fine = work(np.zeros(2, np.float32), kernels.OuterStepArrays(theta, momentum, *made, lr=0.7, mu=0.5))
    assert fine.finite
    assert made[1].tolist() == [0.25, float(np.float32(1.5e38))]
    wild = work(
        np.zeros(2, np.float32),
        kernels.OuterStepArrays(np.float32([1, 3.4e38]), np.float32([0.0, 0.0]), *made, lr=0.7, mu=0.5),
    )
    assert not wild.finite, "bf16 rounds it up to infinity"


@given(st.integers(0, 2**32), SIZES, KINDS)
def test_capture_and_rebase__are_those_of_plain_torch(seed: int, size: int, kind: str) -> None:
    theta = values(seed, size)
    anchor = payload(seed + 1, size, kind)
    update = payload(seed + 2, size, kind)
    sent = np.empty(size, DTYPES[kind])
    old = anchor.copy()
    kernels.capture(theta.numpy(), anchor, sent)
    wide = decode(anchor.view(np.uint8), kind, size)
    assert sent.tobytes() == encode(torch.sub(theta, wide), kind).numpy().tobytes()
    for taken, keep in ((None, 1.0), (sent, 1.0), (sent, 0.5)):
        ours = theta.numpy().copy()
        held = old.copy()
        kernels.rebase(ours, held, update, taken, keep)
        less = None if taken is None else decode(taken.view(np.uint8), kind, size)
        expected = rebase(theta, wide, decode(update.view(np.uint8), kind, size), less, keep)
        assert ours.tobytes() == expected.numpy().tobytes()
        assert held.tobytes() == update.tobytes()


@given(st.integers(0, 2**32), SIZES)
def test_quantization__has_the_bits_of_numpy(seed: int, size: int) -> None:
    sent = payload(seed, size, "bf16")
    base = payload(seed + 1, size, "bf16") if seed % 2 else None
    spacing = (0.25, 0.95, 1.95)[seed % 3]
    levels = np.empty(size, np.int8)
    scales = kernels.quantize(sent, base, spacing, levels)
    expected_levels, expected_scales = kernels_numpy.quantize(sent, base, spacing)
    assert (levels.tobytes(), scales.tobytes()) == (expected_levels.tobytes(), expected_scales.tobytes())
    kernels.dequantize(levels, scales, base, sent)
    assert np.array_equal(sent, kernels_numpy.dequantize(levels, scales, base))


def test_quantization__of_the_largest_levels__does_not_overflow_its_sums() -> None:
    sent = encode(torch.ones(BLOCK_VALUES), "bf16").numpy().view(np.uint16)
    levels = np.empty(BLOCK_VALUES, np.int8)
    scales = kernels.quantize(sent, None, 0.001, levels)
    assert set(levels) == {127}
    assert scales.tobytes() == kernels_numpy.quantize(sent, None, 0.001)[1].tobytes()


@given(st.integers(0, 2**32), st.integers(0, 40), st.sampled_from([0.5, 4, 100]))
def test_packing__has_the_bits_of_numpy(seed: int, groups: int, spread: float) -> None:
    drawn = np.random.default_rng(seed).normal(0, spread, groups * kernels.GROUP_LEVELS)
    levels = drawn.round().clip(-127, 127).astype(np.int8)
    symbols, overflow = kernels.pack(levels)
    assert [symbols.tobytes(), overflow.tobytes()] == [each.tobytes() for each in kernels_numpy.pack(levels)]
    for work in (kernels, kernels_numpy):
        assert np.array_equal(work.unpack(symbols, overflow), levels)
        assert not len(overflow) or work.unpack(symbols, overflow[1:]) is None
        assert work.unpack(symbols, np.append(overflow, np.int8(9))) is None
