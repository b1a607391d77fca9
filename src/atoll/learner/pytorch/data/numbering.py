"""Makes batch N of a stream the same at every site, and tests whether it is.

Each pass reads a fresh copy of the loader, with random numbers of its own. So a pass depends only on its number, and
not on the site's seeds or on what the site has read before. The syncer compares the first batches of all sites.
"""

from __future__ import annotations

import itertools
import random
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import torch

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases
from atoll.learner.data.streams import END, Numbering, batch_count, no_batches, set_epoch
from atoll.learner.pytorch.data.adapting import fresh_copy
from atoll.learner.pytorch.data.fingerprint import Field, fields_of, stable_fingerprint
from atoll.learner.pytorch.data.stream_files import chain_of, copy_around
from atoll.protocol.data_messages import StreamLayout

COMPARED_BATCHES = 16
SEED_STEP = 1_000_003
"""Distance between the seeds of two ranks. It is far above any number of passes."""
BatchChecksums = list[dict[str, Field]]
"""The checksums of the first batches of a pass."""


def _open_copy(loader: Any, seed: int, number: int) -> Iterator[Any]:
    """Return a pass of a stream that begins the same way at each start."""
    return seeded_pass(copy_loader(loader), number, seed)


def _open_counting_copy(loader: Any, seed: int, number: int) -> Iterator[Any]:
    """Return a pass of a stream that changes its order with each start, and keeps that state in its attributes."""
    copy = copy_loader(loader)
    for earlier in range(number):
        for _ in seeded_pass(copy, earlier, seed):
            pass
    return seeded_pass(copy, number, seed)


class _OneWayPasses:
    """Opens the passes of a stream whose copies share its state. It is started once for each pass, at every site."""

    def __init__(self, loader: Any, seed: int) -> None:
        self._loader = copy_loader(loader)
        self._seed = seed
        self._next_number = 0

    def open(self, number: int) -> Iterator[Any]:
        for skipped in range(self._next_number, number):
            next(seeded_pass(self._loader, skipped, self._seed), None)
        self._next_number = number + 1
        return seeded_pass(self._loader, number, self._seed)


def copy_loader(loader: Any) -> Any:
    """Return a copy of a loader that can be read without changing the original."""
    *outer_parts, dataset = chain_of(loader)
    return copy_around([fresh_copy(part) for part in outer_parts], fresh_copy(dataset))


def seeded_pass(
    loader: Any, number: int = 0, seed: int = 0, until: Callable[[], bool] = lambda: False
) -> Iterator[Any]:
    """Yield one pass, during which the global generators follow from `number` and `seed`.

    Once `until` returns True, the rest of the pass uses the script's generators.
    """
    generators = _OwnGenerators(seed + number)
    with generators:
        set_epoch(loader, number)
        batches = iter(loader)
    while not until():
        with generators:
            batch = next(batches, END)
        if batch is END:
            return
        yield batch
    yield from batches


class _OwnGenerators:
    """Replaces the global generators of Python, NumPy and PyTorch's CPU within each block, and keeps their state."""

    def __init__(self, seed: int) -> None:
        self._python_state = random.Random(seed).getstate()
        self._numpy_generator: Any = np.random.MT19937(seed)
        self._torch_state = torch.Generator().manual_seed(seed).get_state()

    def __enter__(self) -> None:
        self._swap()

    def __exit__(self, *_: object) -> None:
        self._swap()

    def _swap(self) -> None:
        python_state = random.getstate()
        numpy_generator = np.random.get_bit_generator()  # type: ignore[attr-defined]
        torch_state = torch.get_rng_state()
        random.setstate(self._python_state)
        np.random.set_bit_generator(self._numpy_generator)  # type: ignore[attr-defined]
        torch.set_rng_state(self._torch_state)
        self._python_state = python_state
        self._numpy_generator = numpy_generator
        self._torch_state = torch_state


def read_start(batches: Iterator[Any]) -> BatchChecksums:
    """Return the checksums of the next few batches."""
    return [fields_of(batch) for batch in itertools.islice(batches, COMPARED_BATCHES)]


def find_numbering(loader: Any, trial: Any, first: BatchChecksums, seed: int, leases: Leases) -> Numbering:
    """Return a way to open each pass that gives the same result at all sites, unless the stream is random.

    All ranks follow the first rank's verdicts, because starting a stream may wait for the others.

    Args:
        loader: The script's loader.
        trial: A copy of it that has been started once.
        first: The result of that start.
        seed: This rank's seed for the global generators.
        leases: The learner's leases.
    """
    layout = _layout_of(loader, leases.ranks)
    second = read_start(seeded_pass(trial))
    if not first and not second:
        raise no_batches(loader)
    unread = copy_loader(loader)  # The script may change its loader later, if only by saving its state.
    if leases.agree(_are_same(first, second)):
        # If the script has already started its loader, all copies may continue that one pass.
        is_unstarted = leases.agree(_are_same(first, read_start(_open_copy(unread, 0, 0))))
        template = unread if is_unstarted else copy_loader(trial)
        return Numbering(partial(_open_copy, template, seed), stable_fingerprint(first, second), layout)
    third = read_start(seeded_pass(trial))
    if leases.agree(_are_same(second, third)):  # The script has restored a position, which only the first pass used.
        return Numbering(partial(_open_copy, copy_loader(trial), seed), stable_fingerprint(second, third), layout)
    fresh_start = read_start(_open_copy(unread, 0, 0))
    if leases.agree(_are_same(first, fresh_start)):
        return Numbering(partial(_open_counting_copy, unread, seed), stable_fingerprint(first, fresh_start), layout)
    one_way = layout._replace(is_one_way=True)
    return Numbering(_OneWayPasses(trial, seed).open, stable_fingerprint(third, third), one_way)


def _layout_of(loader: Any, ranks: int) -> StreamLayout:
    workers = max(getattr(part, "num_workers", 0) for part in chain_of(loader))
    batch_size = getattr(loader, "batch_size", None)
    return StreamLayout(ranks, workers, batch_size if isinstance(batch_size, int) else 0, batches=batch_count(loader))


def _are_same(start: BatchChecksums, other: BatchChecksums) -> bool:
    """Return whether two starts have the same samples. One field shows that, because others may be augmented."""
    their_columns = _varying_columns(other)
    same_fields = [name for name, column in _varying_columns(start).items() if column == their_columns.get(name)]
    return start == other or any(not _counts_up(start, name) for name in same_fields)


def _counts_up(start: BatchChecksums, name: str) -> bool:
    """Return whether a field is a counter. That is equal in any order of the samples, so it identifies nothing."""
    numbers = [batch[name].first_integer for batch in start]
    return numbers == sorted(numbers) and numbers[0] < numbers[-1]


def _varying_columns(start: BatchChecksums) -> dict[str, list[int]]:
    """Return the checksums of each field that differs between batches. Others, such as a mask, identify nothing."""
    names = set.intersection(*map(set, start)) if start else set()
    columns = {name: [batch[name].checksum for batch in start] for name in sorted(names)}
    return {name: column for name, column in columns.items() if len(set(column)) > 1}


def seed_for_rank(loader: Any, start: BatchChecksums, leases: Leases) -> int:
    """Return a seed with which this rank reads other batches than the first rank. `start` has the seed 0.

    Raises:
        ConfigError: The stream does not divide itself among the ranks.
    """
    checksum = _checksum(start)
    first_ranks_checksum = leases.agree(checksum)
    scripts_seed = zlib.crc32(str(torch.initial_seed()).encode())
    has_own_seed = leases.agree(scripts_seed) != scripts_seed
    if leases.rank == 0 or checksum == 0 or checksum != first_ranks_checksum:
        return 0
    seed = SEED_STEP * leases.rank % 2**31
    # A stream that samples at random may rely on the script to give each rank its own seed.
    if has_own_seed and _checksum(read_start(_open_copy(loader, seed, 0))) != checksum:
        return seed
    raise ConfigError(
        f"rank {leases.rank} gets the same batches from its stream as rank 0; give each rank its own files, or let "
        "the stream yield islice(samples, rank, None, ranks). If the loop divides each batch, pass verify=False"
    )


def _checksum(start: BatchChecksums) -> int:
    """Return a checksum of a start; 0 if its batches look alike."""
    columns = _varying_columns(start)
    return zlib.crc32(repr(columns).encode()) if columns else 0
