"""Lossless differences between two versions of an update.

The bf16 values are subtracted as integers. A merge changes them little, and zstd stores small numbers in few bits. A
payload is cut at multiples of 256 KiB and at the ends of a requested span. Each piece is sent as the length of a zstd
frame in 4 bytes, and the frame: the lower bytes of all its differences, then the upper ones, which are mostly 0.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from itertools import pairwise

import numpy as np
import zstandard

from atoll.protocol.validation import WireError
from atoll.tensors.hashing import Data, Sliced

DIFFERENCE = "difference"
"""`Chunk.codec` of differences."""
PIECE_BYTES = 256 * 1024
LENGTH_BYTES = 4
LEVEL = 1
PIECES_MOST = 1024
"""Enough for a payload of 256 MiB."""


def encode_piece(data: memoryview, base: memoryview) -> bytes:
    """Encode the difference of two buffers of equal, even length."""
    new, old = (np.frombuffer(each, dtype="<u2") for each in (data, base))
    change = new - old
    small = (change << 1) ^ -(change >> 15)  # 0, -1, 1, -2, 2 ... become 0, 1, 2, 3, 4 ...
    halves = np.empty((2, len(small)), dtype=np.uint8)
    halves[0], halves[1] = small & 0xFF, small >> 8
    coder = zstandard.ZstdCompressor(level=LEVEL).compressobj(size=halves.size)
    # Each half is a zstd block, and so gets a code of its own.
    frame = coder.compress(halves[0].data) + coder.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)
    frame += coder.compress(halves[1].data) + coder.flush()
    return len(frame).to_bytes(LENGTH_BYTES, "little") + frame


def decode_piece(frame: memoryview, base: Data) -> memoryview:
    """Inverse of `encode_piece`. Raises WireError if the frame does not hold as many bytes as `base`."""
    try:
        told = zstandard.get_frame_parameters(frame).content_size
        if told != len(base):
            raise WireError(f"a difference has {told} bytes, not {len(base)}")
        halves = np.frombuffer(zstandard.ZstdDecompressor().decompress(frame), dtype=np.uint8)
    except zstandard.ZstdError as error:
        raise WireError(f"a difference cannot be read: {error}") from error
    lower, upper = halves.reshape(2, -1)
    small = upper.astype(np.uint16) << 8 | lower
    change = (small >> 1) ^ -(small & 1)
    return memoryview((np.frombuffer(base, dtype="<u2") + change).data).cast("B")


class Pieces:
    """Cache of the newest encoded pieces: several learners request the same ones at about the same time."""

    def __init__(self) -> None:
        self._kept: OrderedDict[Hashable, bytes] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: Hashable, encode: Callable[[], bytes]) -> bytes:
        """Return a piece, encoding it if it is not cached."""
        with self._lock:
            found = self._kept.get(key)
            if found is not None:
                self._kept.move_to_end(key)
                return found
        found = encode()
        with self._lock:
            self._kept[key] = found
            if len(self._kept) > PIECES_MOST:
                self._kept.popitem(last=False)
        return found


def encode_span(data: memoryview, base: memoryview, start: int, stop: int, cache: Pieces, name: Hashable) -> bytes:
    """Encode bytes `start` to `stop`, both even, as differences. name: identifies both versions in the cache."""
    return b"".join(
        cache.get((name, first, last), partial(encode_piece, data[first:last], base[first:last]))
        for first, last in _pieces(start, stop)
    )


def decode_span(data: memoryview, base: Sliced, start: int, stop: int) -> memoryview:
    """Inverse of `encode_span`. Raises WireError if the data is invalid."""
    decoded = []
    for first, last in _pieces(start, stop):
        end = LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES], "little")
        if end > len(data):
            raise WireError(f"a piece of a difference needs {end} bytes, but only {len(data)} arrived")
        decoded.append(decode_piece(data[LENGTH_BYTES:end], base[first:last]))
        data = data[end:]
    if data:
        raise WireError("a difference goes on behind the end of its span")
    return memoryview(b"".join(decoded))


def _pieces(start: int, stop: int) -> Iterator[tuple[int, int]]:
    return pairwise([start, *range(start - start % PIECE_BYTES + PIECE_BYTES, stop, PIECE_BYTES), stop])
