"""Converts between fp32 and bf16, which a uint16 array holds."""

import numpy as np

FP32_MAGNITUDE_MASK = 0x7FFFFFFF
FP32_INFINITY = 0x7F800000
BF16_QUIET_BIT = 0x40
JUST_BELOW_HALF = 0x7FFF
"""Added to an fp32 bit pattern before its lower 16 bits are dropped, to round to the nearest bf16."""


def to_fp32(payload: np.ndarray) -> np.ndarray:
    """Return an fp32 copy of a payload (uint16 holds bf16)."""
    if payload.dtype == np.float32:
        return payload.copy()
    return (payload.astype(np.uint32) << 16).view(np.float32)


def to_payload(values: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Convert fp32 values to a payload, rounding to nearest with ties to even. NaN stays NaN."""
    if dtype == np.float32:
        return values
    bits = np.ascontiguousarray(values).view(np.uint32)
    truncated = bits >> 16  # bf16 is the upper half of fp32
    is_odd = truncated & np.uint32(1)
    rounded = (bits + np.uint32(JUST_BELOW_HALF) + is_odd) >> 16  # In a tie, only an odd value is rounded up.
    is_nan = (bits & FP32_MAGNITUDE_MASK) > FP32_INFINITY
    quiet_nan = truncated | np.uint32(BF16_QUIET_BIT)
    return np.where(is_nan, quiet_nan, rounded).astype(np.uint16)
