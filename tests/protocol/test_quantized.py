"""The codec: sizes, error feedback, and hostile input."""

from __future__ import annotations

import contextlib
import tracemalloc

import numpy as np
import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.protocol.quantized import encode_range
from atoll.protocol.validation import WireError
from atoll.tensors.bf16 import to_fp32
from atoll.tensors.bits import PRECISIONS, wire_bytes
from atoll.tensors.layout import BUFFER, TensorSpec, make_layout
from atoll.tensors.ranges import RANGE_VALUES, Grid
from tests.support.payloads import NOISE, bf16, decoded, encoded

SIZE = 4099


def grid_of(*sizes: int) -> Grid:
    specs = [TensorSpec(f"t{index}", (size,), "float32") for index, size in enumerate(sizes)]
    return Grid(make_layout(specs, 1).fragments[0], "bf16")


def fp32(data: bytes) -> np.ndarray:
    return to_fp32(np.frombuffer(data, dtype=np.uint16))


def framed(frame: bytes) -> bytes:
    return len(frame).to_bytes(4, "little") + frame


GRID = grid_of(SIZE, 9)
CODE, _ = encoded(bf16(NOISE[: SIZE + 9]), None, GRID, 2)
CONTENT = zstandard.decompress(CODE[4:])


@given(st.lists(st.integers(1, 70_000), min_size=1, max_size=4), st.sampled_from(list(PRECISIONS)), st.booleans())
def test_sender_and_receiver__hold_the_same_bits(sizes: list[int], bits: int, based: bool) -> None:
    grid = grid_of(*sizes)
    base = bf16(NOISE[-sum(sizes) :]) if based else None
    code, values = encoded(bf16(NOISE[: sum(sizes)] ** 3), base, grid, bits)
    assert decoded(code, base, grid) == values


@pytest.mark.parametrize("bits", PRECISIONS)
def test_size_and_error__are_as_planned__and_small_tensors_and_buffers_stay_exact(bits: int) -> None:
    large = RANGE_VALUES + 5001
    specs = [TensorSpec("a", (large,), "float32"), TensorSpec("b", (1023,), "float32")]
    [fragment] = make_layout([*specs, TensorSpec("c", (5000,), "float32", kind=BUFFER)], 1).fragments
    data = bf16(NOISE[: large + 1023]) + NOISE[:5000].tobytes()
    grid = Grid(fragment, "bf16")
    code, _ = encoded(data, None, grid, bits)
    values = decoded(code, None, grid)
    assert len(code) == pytest.approx(wire_bytes(fragment, "bf16", bits), rel=0.03)
    assert values[2 * large :] == data[2 * large :]
    assert np.std(fp32(values)[:large] - NOISE[:large]) <= PRECISIONS[bits].spacing / 12**0.5


HARD = {
    "zeros": np.zeros(65_536),
    "one huge value": np.append(NOISE[:65_535], np.float64(1e25)),
    "only one value": np.append(np.zeros(65_535), -3.0),
    "equal magnitudes": np.sign(NOISE[:65_536]),
    "equal magnitudes and an outlier": np.append(np.sign(NOISE[:65_535]), np.float64(100)),
    "heavy tails": NOISE[:65_536] ** 7,
}


@pytest.mark.parametrize("bits", [1, 4])
@pytest.mark.parametrize("kind", HARD)
def test_residual__stays_bounded__when_the_same_change_comes_again_and_again(kind: str, bits: int) -> None:
    change = HARD[kind].astype(np.float64)
    grid = grid_of(65_536)
    residual = np.zeros_like(change)
    for _ in range(40):
        residual += change
        residual -= fp32(decoded(encoded(bf16(residual), None, grid, bits)[0], None, grid))
        assert np.linalg.norm(residual) <= 1.5 * np.linalg.norm(change)


def test_shadow__reaches_values_that_stand_still__by_a_chain_of_differences() -> None:
    target = bf16(NOISE[: SIZE + 9])
    first = bf16(NOISE[-SIZE - 9 :])
    chain = b""
    shadow = first
    for _ in range(20):
        code, shadow = encoded(target, shadow, GRID, 2)
        chain += code
    assert decoded(chain, first, GRID, chain_max=20) == shadow == target
    with pytest.raises(WireError, match="after its end"):
        decoded(chain, first, GRID, chain_max=19)


@pytest.mark.parametrize("value", [np.nan, np.inf, -3e38])
def test_value_that_is_not_finite_or_could_overflow__is_not_coded(value: float) -> None:
    assert encode_range(bf16(np.append(np.float64(value), NOISE[: SIZE + 8])), None, GRID.ranges[0], 2) is None


def test_truncated_code__is_refused_at_every_length() -> None:
    for length in range(len(CODE) - 4):
        for code in (CODE[:length], framed(CODE[4 : 4 + length])):
            with pytest.raises(WireError):
                decoded(code, None, GRID)


def test_hostile_frames__are_refused_in_bounded_memory() -> None:
    bomb = bytes(2**26)
    unsized = zstandard.ZstdCompressor(write_content_size=False).compress(bomb)
    frames = [
        zstandard.compress(bomb),
        unsized,
        CODE[4 : 4 + zstandard.frame_header_size(CODE[4:])] + unsized[zstandard.frame_header_size(unsized) :],
        b"\x50\x2a\x4d\x18" + framed(CONTENT),  # zstd has skippable frames, which have no content
        CODE[4:] * 2,
        zstandard.compress(CONTENT[:-1]),
        zstandard.compress(CONTENT + b"\x05"),
        *(zstandard.compress(np.float32(scale).tobytes() + CONTENT[4:]) for scale in (np.nan, np.inf, -np.inf)),
    ]
    assert decoded(framed(zstandard.compress(CONTENT)), None, GRID) == decoded(CODE, None, GRID)
    tracemalloc.start()
    try:
        for frame in frames:
            with pytest.raises(WireError):
                decoded(framed(frame), None, GRID)
        assert tracemalloc.get_traced_memory()[1] < 2**22
    finally:
        tracemalloc.stop()


@given(st.lists(st.tuples(st.integers(0, 2000), st.integers(0, 9), st.binary(max_size=9)), max_size=4), st.booleans())
@settings(max_examples=300, deadline=None)
def test_fuzzed_code__raises_nothing_but_wire_errors(edits: list[tuple[int, int, bytes]], inside: bool) -> None:
    data = bytearray(CONTENT if inside else CODE[4:])
    for start, length, new in edits:
        data[start : start + length] = new
    with contextlib.suppress(WireError):
        decoded(framed(zstandard.compress(data) if inside else bytes(data)), None, GRID)
