"""The set of bytes of a transfer that have arrived."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator


class ByteIntervals:
    """A set of bytes, stored as sorted borders: intervals start at even indices and end at odd ones."""

    def __init__(self) -> None:
        self._borders: list[int] = []

    def __len__(self) -> int:
        """Return the number of intervals."""
        return len(self._borders) // 2

    @property
    def prefix(self) -> int:
        """Number of bytes from the start on without a gap."""
        return self._borders[1] if self._borders and self._borders[0] == 0 else 0

    def add(self, start: int, stop: int) -> None:
        """Add the bytes from `start` to before `stop`; start < stop."""
        self._set(start, stop, bisect_left(self._borders, start), bisect_right(self._borders, stop), outside=0)

    def remove(self, start: int, stop: int) -> None:
        """Remove the bytes from `start` to before `stop`."""
        if start < stop:
            self._set(start, stop, bisect_left(self._borders, start), bisect_right(self._borders, stop), outside=1)

    def _set(self, start: int, stop: int, first: int, last: int, *, outside: int) -> None:
        """Replace the borders in the range. `start` and `stop` become borders where membership changes."""
        before = [start] if first % 2 == outside else []
        after = [stop] if last % 2 == outside else []
        self._borders[first:last] = before + after

    def has(self, start: int, stop: int) -> bool:
        """Return whether all bytes from `start` to before `stop` are in the set."""
        index = bisect_right(self._borders, start)
        return start >= stop or (index % 2 == 1 and stop <= self._borders[index])

    def gaps(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """Yield the missing intervals between `start` and `stop`, in order."""
        index = bisect_right(self._borders, start)
        if index % 2:
            start = self._borders[index]
            index += 1
        while start < stop:
            inside = index < len(self._borders)
            yield start, min(self._borders[index], stop) if inside else stop
            start = self._borders[index + 1] if inside else stop
            index += 2
