"""Payloads of the wire, made from arrays and read back."""

from __future__ import annotations

import numpy as np

from atoll.protocol.quantized import decode, encode_range
from atoll.tensors.bf16 import to_payload
from atoll.tensors.ranges import RANGE_VALUES, Grid

NOISE = np.random.default_rng(0).standard_normal(RANGE_VALUES + 200_000, dtype=np.float32)


def bf16(values: np.ndarray) -> bytes:
    return to_payload(values.astype(np.float32), np.dtype(np.uint16)).tobytes()


def encoded(data: bytes, base: bytes | None, grid: Grid, bits: int) -> tuple[bytes, bytes]:
    """Return the code of a payload, and what the sender expects it to decode to."""
    spans = [grid.bytes_of(index) for index in range(len(grid))]
    rows = [encode_range(data[at], base and base[at], r, bits) for at, r in zip(spans, grid.ranges, strict=True)]
    codes, values = zip(*rows, strict=True)
    return b"".join(codes), b"".join(values)


def decoded(code: bytes, base: bytes | None, grid: Grid, chain_max: int = 1) -> bytes:
    target = bytearray(grid.cuts[-1])
    decode(memoryview(code), base, grid, memoryview(target), chain_max=chain_max)
    return bytes(target)
