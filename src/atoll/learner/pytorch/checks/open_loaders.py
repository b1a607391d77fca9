"""Finds a `DataLoader` whose order was fixed before Atoll reseeded, because the script loops over it directly.

Sites with one seed then read the same rows. Their models' inputs would hide that, because reseeded noise differs.
"""

import functools
import weakref
from typing import Any

from torch.utils.data.dataloader import _BaseDataLoaderIter

_watchers: weakref.WeakSet[OpenLoaders] = weakref.WeakSet()


class OpenLoaders:
    """Keeps the first batch of each pass that is read before `end_first_step`, and notices if one continues."""

    def __init__(self) -> None:
        self._first_batches: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        self._is_first_step = True
        self.continued: list[Any] = []
        """The first batch of each pass that has continued, and so is no validation."""
        _watchers.add(self)
        _watch_passes()

    def record(self, iterator: Any, batch: Any) -> None:
        if self._is_first_step:
            self._first_batches.setdefault(iterator, batch)
        elif iterator in self._first_batches:
            self.continued.append(self._first_batches.pop(iterator))

    def end_first_step(self) -> None:
        self._is_first_step = False

    def close(self) -> None:
        _watchers.discard(self)
        self._first_batches.clear()
        self.continued = []


@functools.cache
def _watch_passes() -> None:
    """Wrap the method that yields a loader's batches, once per process. It has no hook."""
    original_next = _BaseDataLoaderIter.__next__

    @functools.wraps(original_next)
    def next_batch(iterator: Any) -> Any:
        batch = original_next(iterator)
        for watcher in list(_watchers):
            watcher.record(iterator, batch)
        return batch

    _BaseDataLoaderIter.__next__ = next_batch
