"""The result of `learner.batches`."""

from collections.abc import Generator, Iterable, Iterator, Sized
from typing import Self, cast

from atoll.errors import WasteError

UNKNOWN_PASS_BATCHES = 10_000
"""Batches without a step after which a loader of unknown length is refused."""
PREFETCHED_BATCHES = 1
"""Batches that a loop may draw ahead of those of its step."""


class Batches[Batch](Iterator[Batch]):
    """An iterator with the length of its loader. A site's epoch ends sooner, because other sites read a part of it."""

    def __init__(self, batches: Generator[Batch], loader: Iterable[Batch]) -> None:
        self._batches = batches
        self._loader = loader

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Batch:
        return next(self._batches)

    def __len__(self) -> int:
        return len(cast(Sized, self._loader))

    def __bool__(self) -> bool:
        return True  # The default would call `len`, which fails for a stream.

    def close(self) -> None:
        """End this loop over the loader."""
        self._batches.close()


def check_is_training(unstepped_batches: int, pass_length: int, accumulation: int) -> None:
    """Raise WasteError after a whole pass without a step. A short loader may still fill the micro-batches of one."""
    limit = max(pass_length or UNKNOWN_PASS_BATCHES, accumulation + PREFETCHED_BATCHES + 1)
    if unstepped_batches >= limit:
        raise pass_without_step(unstepped_batches)


def pass_without_step(batches: int) -> WasteError:
    """Return the error for a script that has drawn this many batches in a row without training on them."""
    return WasteError(
        f"the script drew {batches:,} batches from learner.batches without calling learner.step; for validation, loop "
        "over the loader directly, and if one step needs that many, pass accumulation="
    )
