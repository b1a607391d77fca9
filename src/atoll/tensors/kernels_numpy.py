"""The kernels of kernels.py in numpy: the fallback, and the readable reference."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import shake_128
from typing import NamedTuple

import numpy as np

BLOCK_VALUES = 65_536
SKETCH_VALUES = 2039
"""A prime, so that the columns of a matrix spread over the whole sketch."""
SIGNS = np.where(np.frombuffer(shake_128(b"atoll").digest(1024), dtype=np.uint8) & 1, 1, -1).astype(np.float32)
"""Signs of the rows that a sketch adds up; enough for a range."""

LEVEL_MAX = 127
FINE = 64
"""Subdivisions of a quantization step. Computing the least-squares scale in integers makes the sum order irrelevant."""
ESCAPE = 3
SHIFTS = np.array([0, 2, 4, 6], dtype=np.uint8)


@dataclass(frozen=True, slots=True)
class State:
    """Inputs and outputs of an outer step; all 1-D, of one length."""

    theta: np.ndarray
    momentum: np.ndarray
    theta_new: np.ndarray
    momentum_new: np.ndarray
    update: np.ndarray
    """The update in its wire format: uint16 (bf16) or float32."""
    lr: float
    mu: float


class Stepped(NamedTuple):
    """Statistics of an outer step."""

    finite: bool
    figures: np.ndarray
    """For display: |Delta|^2, Delta.momentum, |momentum|^2, |Theta' - Theta|^2."""


def widened(payload: np.ndarray) -> np.ndarray:
    """Return an fp32 copy of a payload (uint16 holds bf16)."""
    if payload.dtype == np.float32:
        return payload.copy()
    return (payload.astype(np.uint32) << 16).view(np.float32)


def narrowed(values: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Convert fp32 values to a payload, rounding to nearest with ties to even. NaN stays NaN."""
    if dtype == np.float32:
        return values
    bits = np.ascontiguousarray(values).view(np.uint32)
    up = (bits + np.uint32(0x7FFF) + ((bits >> 16) & np.uint32(1))) >> 16
    nan = (bits >> 16) | np.uint32(0x40)
    return np.where((bits & 0x7FFFFFFF) > 0x7F800000, nan, up).astype(np.uint16)


def block_sums(values: np.ndarray) -> np.ndarray:
    """Return the pairwise sum of each block of fp64 values. The last block is padded with zeros."""
    padded = np.zeros((-(-len(values) // BLOCK_VALUES), BLOCK_VALUES))
    padded.reshape(-1)[: len(values)] = values
    while (half := padded.shape[1] // 2) > 0:
        padded = padded[:, :half] + padded[:, half:]
    return padded[:, 0].copy()


def squares(payload: np.ndarray) -> np.ndarray:
    """Return the sum of squares of each block."""
    values = widened(payload).astype(np.float64)
    return block_sums(values * values)


def mixed(sent: Sequence[np.ndarray], coefficients: Sequence[float]) -> np.ndarray:
    """sum_l c_l * -sent_l, fp64, in order."""
    total = (-widened(sent[0])).astype(np.float64) * coefficients[0]
    for payload, coefficient in zip(sent[1:], coefficients[1:], strict=True):
        total = total + (-widened(payload)).astype(np.float64) * coefficient
    return total


def mean(sent: Sequence[np.ndarray], shares: Sequence[float]) -> np.ndarray:
    """sum_l share_l * sent_l, fp64, in order."""
    total = widened(sent[0]).astype(np.float64) * shares[0]
    for payload, share in zip(sent[1:], shares[1:], strict=True):
        total = total + widened(payload).astype(np.float64) * share
    return total


def directions(sent: Sequence[np.ndarray], coefficients: Sequence[float]) -> np.ndarray:
    """Return the sum of squares of each block of `mixed`."""
    values = mixed(sent, coefficients)
    return block_sums(values * values)


def delta(sent: Sequence[np.ndarray], coefficients: Sequence[float], scale: float) -> np.ndarray:
    """Return `mixed` times scale, fp32."""
    with np.errstate(over="ignore", invalid="ignore"):
        return (mixed(sent, coefficients) * scale).astype(np.float32)


def outer(delta: np.ndarray, state: State) -> Stepped:
    """Take the outer Nesterov step in six rounded fp32 operations (docs/internals/numerics.md, section 7)."""
    lr = np.float32(state.lr)
    mu = np.float32(state.mu)
    with np.errstate(over="ignore", invalid="ignore"):
        before = state.momentum.copy()
        momentum = before * mu + delta
        theta = state.theta - (delta + momentum * mu) * lr
        step = theta - state.theta
        wide = delta.astype(np.float64)
        old = before.astype(np.float64)
        moved = step.astype(np.float64)
        figures = np.array([wide @ wide, wide @ old, old @ old, moved @ moved])
    state.theta_new[:] = theta
    state.momentum_new[:] = momentum
    state.update[:] = narrowed(theta, state.update.dtype)
    finite = bool(np.isfinite(widened(state.update)).all() and np.isfinite(momentum).all())
    return Stepped(finite, figures)


def sketch(payload: np.ndarray) -> np.ndarray:
    """Cut a payload into rows of SKETCH_VALUES, and return their sum with random signs (a count sketch)."""
    sums = np.zeros(SKETCH_VALUES, dtype=np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        for sign, start in zip(SIGNS, range(0, len(payload), SKETCH_VALUES), strict=False):
            row = widened(payload[start : start + SKETCH_VALUES])
            sums[: len(row)] += sign * row
    return sums


def quantize(values: np.ndarray, base: np.ndarray | None, spacing: float) -> tuple[np.ndarray, np.ndarray]:
    """Levels and scales of values - base (docs/internals/numerics.md, section 10)."""
    with np.errstate(all="ignore"):
        x = widened(values) - (np.float32(0) if base is None else widened(base))
    blocks = [_quantize_block(x[start : start + BLOCK_VALUES], spacing) for start in range(0, len(x), BLOCK_VALUES)]
    levels, scales = zip(*blocks, strict=True)
    return np.concatenate(levels).astype(np.int8), np.array(scales, dtype=np.float32)


def _quantize_block(x: np.ndarray, spacing: float) -> tuple[np.ndarray, float]:
    most = float(np.abs(x).max())
    if not most < 2.0**100:
        return np.zeros(len(x)), np.nan
    step = max(spacing * np.sqrt(squares(x)[0] / len(x)), most / LEVEL_MAX, 2.0**-100)
    steps = x * np.float32(1 / step)
    levels = np.rint(steps).astype(np.int64)
    fine = np.rint(steps * FINE).astype(np.int64)
    return levels, step * ((levels @ fine) / (FINE * (levels @ levels))) if levels.any() else 0.0


def dequantize(levels: np.ndarray, scales: np.ndarray, base: np.ndarray | None) -> np.ndarray:
    """bf16(base + levels * scales)."""
    with np.errstate(all="ignore"):
        change = levels.astype(np.float32) * scales.repeat(BLOCK_VALUES)[: len(levels)]
        return narrowed((np.float32(0) if base is None else widened(base)) + change, np.dtype(np.uint16))


def pack(levels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the 2-bit symbols and the overflow bytes of `levels`, whose length must be a multiple of four."""
    codes = ((levels << 1) ^ (levels >> 7)).view(np.uint8)  # 0, -1, 1, -2, 2 ... become 0, 1, 2, 3, 4 ...
    return np.bitwise_or.reduce(np.minimum(codes, ESCAPE).reshape(-1, 4) << SHIFTS, axis=1), codes[codes >= ESCAPE]


def unpack(symbols: np.ndarray, overflow: np.ndarray, size: int) -> np.ndarray | None:
    """Invert `pack`; return None if the length of `overflow` does not match the symbols."""
    codes = (symbols[:, None] >> SHIFTS & ESCAPE).reshape(-1)
    if np.count_nonzero(codes == ESCAPE) != len(overflow):
        return None
    codes[codes == ESCAPE] = overflow
    levels: np.ndarray = ((codes >> 1) ^ -(codes & 1)).view(np.int8)
    return levels[:size]
