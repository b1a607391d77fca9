"""Leases the rows of a stream whose script has declared that indexing gives its samples. Its iterator is not used."""

import bisect
import itertools
import math
import zlib
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset

from atoll.errors import ConfigError
from atoll.learner.data.division import Division
from atoll.learner.data.permutation import rows_at
from atoll.learner.data.sources import IndexedSource, SourceMix
from atoll.learner.data.streams import batch_count
from atoll.learner.pytorch.data.fingerprint import rows_checksum, sample_checksum, worker_options
from atoll.learner.pytorch.data.replay import global_seed

BLOCK_ROWS = 2**16
"""Usual size of a block. It is about that of a shard, so that few shards are read by two sites."""
BLOCKS_MIN = 64
BLOCKS_MAX = 2**15
OPEN_BLOCKS = 8
OUT_OF_RANGE = (LookupError, ValueError, AssertionError, StopIteration)
PROBED_ROWS = 8


class _Description(NamedTuple):
    """What identifies a data set."""

    rows: int
    checksum: int = 0
    """Part of the names of its blocks."""
    probe: int | None = None
    """A checksum that also covers floats and random fields; None if the data is not compared."""


class RowBlocks(IndexedSource):
    """Presents ranges of a data set's rows as files."""

    shuffles = True
    width = OPEN_BLOCKS

    def __init__(self, dataset: Any, description: _Description, weight: float) -> None:
        rows = description.rows
        self._probe = description.probe
        self.weight = weight
        self._dataset = dataset
        self._rows = rows
        blocks = min(max(BLOCKS_MIN, math.ceil(rows / BLOCK_ROWS)), BLOCKS_MAX, rows)
        self.labels = [f"block {index} of {rows} rows ({description.checksum:08x})" for index in range(blocks)]

    def _start(self, file: int) -> int:
        return file * self._rows // len(self.labels)

    def checksum(self, file: int) -> int | None:
        return self._probe

    def length(self, file: int) -> int:
        return self._start(file + 1) - self._start(file)

    def read(self, file: int, indices: np.ndarray) -> Iterable[Any]:
        length = self.length(file)
        order = rows_at(0, length, length, str(file))  # It is the same at all sites, because they may share a block.
        rows = self._start(file) + order[indices]
        return (self._dataset[row] for row in rows.tolist())


def row_mix(chain: list[Any], by: Division, ranks: int, *, verify: bool) -> SourceMix:
    """Return the rows of the data set at the end of a loader's chain, or those of the mix that `by` declares.

    Raises:
        ConfigError: A data set cannot be indexed, or compared, or its number of rows is unknown.
    """
    loader = next((part for part in reversed(chain) if isinstance(part, DataLoader)), None)
    is_mix = isinstance(by, Mapping)
    declared = by if isinstance(by, Mapping) else _weighted_parts(chain[-1], ranks)
    weights = {dataset: float(weight) for dataset, weight in declared.items() if weight}
    if is_mix and loader is None:
        raise ConfigError(f"a mix needs a DataLoader to batch its rows, but the loader is a {type(chain[0]).__name__}")
    for dataset in weights if is_mix else chain[-1:]:
        if getattr(type(dataset), "__getitem__", None) in (None, Dataset.__getitem__) or not batch_count(dataset):
            raise ConfigError(
                f"{type(dataset).__name__} lacks __getitem__ or __len__, so it cannot be divided by rows; add them, or "
                "name the data sets that it draws from: by={dataset: weight, ...}"
            )
    with global_seed(0):
        descriptions = list(DataLoader(_Descriptions(list(weights), verify=verify), None, **worker_options(loader)))
    if not all(description.rows for description in descriptions):
        raise ConfigError(
            f"the len of {type(chain[-1]).__name__} is {len(chain[-1]):,}, but that index raises no IndexError; "
            "state its rows: by={torch.utils.data.Subset(dataset, range(ROWS)): 1}"
        )
    total = sum(weights.values())
    parts = zip(weights, descriptions, strict=True)
    return SourceMix([RowBlocks(part, description, weights[part] / total) for part, description in parts])


def _weighted_parts(dataset: Any, ranks: int) -> dict[Any, float]:
    """Return each stream of Mosaic's `StreamingDataset` with its proportion, or else the whole data set.

    Mosaic applies the proportions only in `__iter__`. Indexing gives the rows of one stream after another.
    """
    streams = getattr(dataset, "streams", ()) if hasattr(dataset, "samples_per_stream") else ()
    if len(streams) < 2 or all(stream.repeat == 1 for stream in streams):
        return {_Whole(dataset, ranks): 1.0}
    bounds = itertools.pairwise([0, *itertools.accumulate(map(int, dataset.samples_per_stream))])
    return {Subset(dataset, range(*rows)): stream.proportion for rows, stream in zip(bounds, streams, strict=True)}


class _Whole:
    """All rows of a stream. Its own `len` may count only one rank's share, and is 0 here if it counts neither."""

    def __init__(self, dataset: Any, ranks: int) -> None:
        self._dataset = dataset
        self._ranks = ranks

    def __getitem__(self, row: int) -> Any:
        return self._dataset[row]

    def __len__(self) -> int:
        lacks_row = partial(_lacks_row, self._dataset)
        for parts in (self._ranks, 1):
            rows = len(self._dataset) * parts
            candidates = range(rows - parts, rows + parts)  # A rank's share may be rounded either way.
            if lacks_row(candidates[-1]) and not lacks_row(candidates[0]):
                return candidates[bisect.bisect_left(candidates, True, key=lacks_row)]
        return 0


class _Descriptions(IterableDataset):  # type: ignore[misc]
    """Yields the description of each data set. It is a data set, because some may be read only in workers."""

    def __init__(self, datasets: list[Any], *, verify: bool) -> None:
        self._datasets = datasets
        self._verify = verify

    def __iter__(self) -> Iterator[_Description]:
        return map(self._describe, self._datasets)

    def _describe(self, dataset: Any) -> _Description:
        rows = len(dataset)
        if not rows:
            return _Description(rows)
        checksum = _content_checksum(dataset, rows)
        if not self._verify:
            return _Description(rows, checksum)
        # Both ends are read anyway, so these rows need no further download.
        half = PROBED_ROWS // 2
        return _Description(rows, checksum, rows_checksum(dataset, [row % rows for row in range(-half, half)]))


def _lacks_row(dataset: Any, row: int) -> bool:
    try:
        dataset[row]
    except OUT_OF_RANGE:
        return True
    return False


def _content_checksum(dataset: Any, rows: int) -> int:
    """Return a checksum of the first and the last row; 0 if they are augmented at random."""
    first_read, second_read = ([sample_checksum(dataset[row]) for row in (0, rows - 1)] for _ in range(2))
    return zlib.crc32(repr(first_read).encode()) if first_read == second_read else 0
