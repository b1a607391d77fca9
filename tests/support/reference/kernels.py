"""The compiled kernels in plain numpy, which must give the same bits."""

from collections.abc import Sequence
from typing import cast

import numpy as np

from atoll.tensors.bf16 import to_fp32, to_payload
from atoll.tensors.kernels import BLOCK_VALUES, SIGNS, SKETCH_VALUES, OuterStepArrays, OuterStepResult

LEVEL_MAX = 127
FINE = 64
"""A block's scale is fitted to values that are rounded to 1/FINE of a step. They are integers, so C and numpy get the
same sums in any order."""
MAGNITUDE_MAX = 2.0**100
STEP_MIN = 2.0**-100
"""Limits that keep the arithmetic of quantization within the range of fp32."""
OFFSET = 7
ESCAPE = 15
"""The symbol of a level that is stored in an overflow byte."""


def block_sums(values: np.ndarray) -> np.ndarray:
    """Return the pairwise sum of each block of fp64 values. The last block is padded with zeros."""
    block_count = (len(values) + BLOCK_VALUES - 1) // BLOCK_VALUES
    padded = np.zeros((block_count, BLOCK_VALUES))
    padded.reshape(-1)[: len(values)] = values
    while padded.shape[1] > 1:
        half = padded.shape[1] // 2
        padded = padded[:, :half] + padded[:, half:]
    return padded[:, 0].copy()


def squares(payload: np.ndarray) -> np.ndarray:
    """Return the sum of squares of each block."""
    values = to_fp32(payload).astype(np.float64)
    return block_sums(values * values)


def mixed(sent: Sequence[np.ndarray], coefficients: Sequence[float]) -> np.ndarray:
    """Return sum_l c_l * -sent_l in fp64, added in the given order."""
    total = (-to_fp32(sent[0])).astype(np.float64) * coefficients[0]
    for payload, coefficient in zip(sent[1:], coefficients[1:], strict=True):
        total = total + (-to_fp32(payload)).astype(np.float64) * coefficient
    return total


def directions(sent: Sequence[np.ndarray], coefficients: Sequence[float]) -> np.ndarray:
    """Return the sum of squares of each block of the contributions' weighted sum."""
    values = mixed(sent, coefficients)
    return block_sums(values * values)


def delta(sent: Sequence[np.ndarray], coefficients: Sequence[float], scale: float) -> np.ndarray:
    """Return the weighted sum of the contributions times `scale`, in fp32."""
    with np.errstate(over="ignore", invalid="ignore"):
        return cast(np.ndarray, (mixed(sent, coefficients) * scale).astype(np.float32))


def outer(delta: np.ndarray, state: OuterStepArrays) -> OuterStepResult:
    """Take the outer Nesterov step in six rounded fp32 operations (docs/internals/numerics.md, section 7)."""
    lr = np.float32(state.lr)
    mu = np.float32(state.mu)
    with np.errstate(over="ignore", invalid="ignore"):
        before = state.momentum.copy()
        momentum = before * mu + delta
        theta = state.theta - (delta + momentum * mu) * lr
        step = theta - state.theta
        delta64 = delta.astype(np.float64)
        momentum64 = before.astype(np.float64)
        step64 = step.astype(np.float64)
        products = np.array([delta64 @ delta64, delta64 @ momentum64, momentum64 @ momentum64, step64 @ step64])
    state.theta_new[:] = theta
    state.momentum_new[:] = momentum
    state.update[:] = to_payload(theta, state.update.dtype)
    finite = bool(np.isfinite(to_fp32(state.update)).all() and np.isfinite(momentum).all())
    return OuterStepResult(finite, products)


def sketch(payload: np.ndarray) -> np.ndarray:
    """Cut a payload into rows of SKETCH_VALUES, and return their sum with random signs (a count sketch)."""
    sums = np.zeros(SKETCH_VALUES, dtype=np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        for sign, start in zip(SIGNS, range(0, len(payload), SKETCH_VALUES), strict=False):
            row = to_fp32(payload[start : start + SKETCH_VALUES])
            sums[: len(row)] += sign * row
    return sums


def quantize(values: np.ndarray, base: np.ndarray | None, spacing: float) -> tuple[np.ndarray, np.ndarray]:
    """Return the levels and scales of values - base (docs/internals/numerics.md, section 10)."""
    with np.errstate(all="ignore"):
        x = to_fp32(values) - (np.float32(0) if base is None else to_fp32(base))
    blocks = [_quantize_block(x[start : start + BLOCK_VALUES], spacing) for start in range(0, len(x), BLOCK_VALUES)]
    levels, scales = zip(*blocks, strict=True)
    return np.concatenate(levels).astype(np.int8), np.array(scales, dtype=np.float32)


def _quantize_block(x: np.ndarray, spacing: float) -> tuple[np.ndarray, float]:
    """Round a block to a grid, and return the levels and the scale with which they fit the block best."""
    largest = float(np.abs(x).max())
    if not largest < MAGNITUDE_MAX:  # also true for NaN
        return np.zeros(len(x)), np.nan
    root_mean_square = np.sqrt(squares(x)[0] / len(x))
    step = max(spacing * root_mean_square, largest / LEVEL_MAX, STEP_MIN)
    steps = x * np.float32(1 / step)
    levels = np.rint(steps).astype(np.int64)
    if not levels.any():
        return levels, 0.0
    fine_levels = np.rint(steps * FINE).astype(np.int64)
    least_squares_factor = (levels @ fine_levels) / (FINE * (levels @ levels))
    return levels, step * least_squares_factor


def dequantize(levels: np.ndarray, scales: np.ndarray, base: np.ndarray | None) -> np.ndarray:
    """Return base + levels * scales in bf16."""
    with np.errstate(all="ignore"):
        change = levels.astype(np.float32) * scales.repeat(BLOCK_VALUES)[: len(levels)]
        origin = np.float32(0) if base is None else to_fp32(base)
        return to_payload(origin + change, np.dtype(np.uint16))


def pack(levels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the pairs of symbols and the overflow of `levels`, whose length must be even."""
    is_small = np.abs(levels.astype(int)) <= OFFSET
    symbols = np.where(is_small, levels + OFFSET, ESCAPE).astype(np.uint8)
    return symbols[0::2] | symbols[1::2] << 4, levels[~is_small]


def unpack(symbols: np.ndarray, overflow: np.ndarray) -> np.ndarray | None:
    """Invert `pack`; return None if the length of `overflow` does not match the symbols."""
    singles = np.stack((symbols & 15, symbols >> 4), axis=1).ravel()
    if np.count_nonzero(singles == ESCAPE) != len(overflow):
        return None
    levels = singles.astype(np.int8) - OFFSET
    levels[singles == ESCAPE] = overflow
    return levels
