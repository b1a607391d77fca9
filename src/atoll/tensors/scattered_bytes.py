"""Bytes at several places of a buffer, read and written as if contiguous."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from atoll.tensors.hashing import Data


class Scattered:
    """A buffer's bytes at several places, accessed as if contiguous. spans: (start, stop) in order."""

    def __init__(self, data: memoryview, spans: Sequence[tuple[int, int]]) -> None:
        self._data = data
        self._spans = spans

    def _pieces(self, key: slice) -> Iterator[memoryview]:
        at = 0
        first = key.start or 0
        last = key.stop
        for start, stop in self._spans:
            low = max(first, at)
            high = min(last, at + stop - start)
            if low < high:
                yield self._data[start + low - at : start + high - at]
            at += stop - start

    def __getitem__(self, key: slice) -> Data:
        """Return the bytes; copies only if they span several places."""
        pieces = list(self._pieces(key))
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def __setitem__(self, key: slice, value: Data) -> None:
        at = 0
        for piece in self._pieces(key):
            piece[:] = value[at : at + len(piece)]
            at += len(piece)
