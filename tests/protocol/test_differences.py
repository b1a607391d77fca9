"""Updates as differences to a version that the receiver holds: the same bytes, however they come."""

from __future__ import annotations

import random

import numpy as np
import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from atoll.protocol import differences
from atoll.protocol.differences import PIECE_BYTES, Pieces, decode_span, encode_piece, encode_span
from atoll.protocol.validation import WireError

SIZE = 2 * PIECE_BYTES + 1234


def weights(seed: int, change: float = 0.0) -> memoryview:
    """bf16 of a layer, and of the same one after a merge."""
    chance = np.random.default_rng(seed)
    values = chance.normal(size=SIZE // 2) * 0.02
    values += np.random.default_rng(9).normal(size=SIZE // 2) * 0.02 * change
    return (values.astype(np.float32).view(np.uint32) >> 16).astype("<u2").data.cast("B")


def noise(seed: int) -> memoryview:
    return memoryview(random.Random(seed).randbytes(SIZE))


def there(data: memoryview, base: memoryview, offset: int, chance: random.Random) -> tuple[bytes, int]:
    """(what comes out, bytes on the way)."""
    found, moved_bytes = bytearray(), 0
    while offset < len(data):
        stop = min(len(data), offset + chance.randrange(16_384, 400_000, 2))
        came = memoryview(encode_span(data, base, offset, stop, Pieces(), None))
        found += decode_span(came, base, offset, stop)
        offset, moved_bytes = stop, moved_bytes + len(came)
    return bytes(found), moved_bytes


@given(st.integers(0, 2**32), st.booleans())
def test_differences__in_any_cut_from_any_offset__are_the_payload(seed: int, alike: bool) -> None:
    chance = random.Random(seed)
    data, base = (weights(seed, 0.05), weights(seed)) if alike else (noise(seed), noise(seed + 1))
    offset = chance.randrange(0, SIZE, 2)
    found, moved_bytes = there(data, base, offset, chance)
    assert found == bytes(data[offset:])
    assert moved_bytes <= len(found) * (0.5 if alike and len(found) > PIECE_BYTES else 1.01) + 1000


def test_differences__of_a_small_change__are_a_quarter_of_the_bytes() -> None:
    _, moved_bytes = there(weights(1, 0.002), weights(1), 0, random.Random(1))
    assert moved_bytes < SIZE / 4


def test_pieces__are_encoded_once_for_all__and_few_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(differences, "PIECES_MOST", 2)
    made: list[int] = []
    pieces = differences.Pieces()
    for key in (1, 1, 2, 1, 3, 1, 2):
        assert pieces.get(key, lambda key=key: made.append(key) or bytes([key])) == bytes([key])
    assert made == [1, 2, 3, 2]


def test_differences__for_several__are_those_for_each() -> None:
    data, base, pieces = weights(1, 0.05), weights(1), differences.Pieces()
    for span in ((0, SIZE), (0, SIZE), (PIECE_BYTES, SIZE), (100, SIZE), (0, 100)):
        assert encode_span(data, base, *span, pieces, "v2") == encode_span(data, base, *span, Pieces(), None)


def framed(frame: bytes) -> bytes:
    return len(frame).to_bytes(4, "little") + frame


@pytest.mark.parametrize(("data", "words"), [
    (framed(b"x" * 100), "cannot be read"),
    (framed(zstandard.compress(bytes(10))), "has 10 bytes, not 262144"),
    (framed(zstandard.compress(bytes(2**28))), "has 268435456 bytes, not 262144"),
    (b"\xff\xff\xff\xff", "only 4 arrived"),
    (b"".join(encode_piece(memoryview(bytes(n)), memoryview(bytes(n))) for n in (PIECE_BYTES, PIECE_BYTES, 1234, 2)),
     "behind the end"),
], ids=["no zstd", "short", "a bomb", "too long", "one too many"])  # fmt: skip
def test_what_cannot_be__is_refused_before_it_takes_memory(data: bytes, words: str) -> None:
    with pytest.raises(WireError, match=words):
        decode_span(memoryview(data), memoryview(bytes(SIZE)), 0, SIZE)
