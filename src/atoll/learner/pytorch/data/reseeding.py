"""Tests whether a stream's `set_epoch` really gives each learner other data.

Many streams have the method but ignore it, reset it, or use it only for a small shuffle buffer. Trusted with a seed,
such a stream would give all learners the same rows.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from atoll.learner.data.streams import set_epoch
from atoll.learner.pytorch.data.replay import global_seed

SEEDS = (1_000_003, 9_000_011)
"""Like the seeds of learners, these are far above any number of epochs."""
ROWS = 512
"""Two samples of this size nearly always overlap if they come from fewer than 100,000 rows."""
FILES_ENOUGH = 64
"""With this many files in a random order, two learners seldom read the same one."""


def has_seed(loader: Any) -> bool:
    """Return whether a stream has a `set_epoch` that might shuffle all of it. This reads nothing."""
    dataset = getattr(loader, "dataset", loader)
    while hasattr(dataset, "dataset") and type(dataset).__module__.startswith("accelerate."):
        dataset = dataset.dataset
    if hasattr(dataset, "_ex_iterable"):  # A stream of Hugging Face shuffles only its files and a buffer.
        return bool(dataset.num_shards >= FILES_ENOUGH)
    return hasattr(dataset, "set_epoch")


def seeds_separate(loader: Any) -> bool:
    """Return whether two seeds give a stream's beginning no row in common, and nothing else changes it.

    The second condition excludes a stream that counts its own passes, which are the same at all sites.
    """
    first = _first_rows(loader, SEEDS[0], ROWS)
    second = _first_rows(loader, SEEDS[1], ROWS)
    again = _first_rows(loader, SEEDS[0], 1)
    return len(first) == ROWS and set(first).isdisjoint(second) and again == first[:1]


def _first_rows(loader: Any, seed: int, count: int) -> list[int]:
    """Return the checksums of the first rows. Random augmentations get the same seed each time."""
    with global_seed(0):
        set_epoch(loader, seed)
        rows = (row for batch in islice(loader, count) for row in _row_checksums(batch))
        return list(islice(rows, count))


def _row_checksums(batch: Any) -> list[int]:
    """Return a checksum for each row of a batch's largest field, or a single one if that has no rows."""
    while isinstance(batch, Mapping | tuple | list) and batch and not _is_column(batch):
        fields = list(batch.values() if isinstance(batch, Mapping) else batch)
        batch = max(fields, key=_size)
    values = batch.detach().cpu().float().numpy() if _is_dense(batch) else batch
    if isinstance(values, np.ndarray) and values.dtype != object:
        return [zlib.crc32(row.tobytes()) for row in np.atleast_1d(values)]
    if isinstance(values, np.ndarray):
        values = values.tolist()
    rows = values if isinstance(values, tuple | list) else [values]
    return [zlib.crc32(row) if isinstance(row, bytes) else _text_checksum(row) for row in rows]


def _text_checksum(row: Any) -> int:
    """Return 0 for an object, whose text may show only its address. Such rows then count as equal."""
    return zlib.crc32(ascii(row).encode()) if isinstance(row, str | int | float) else 0


def _is_dense(field: Any) -> bool:
    return type(field) is Tensor and field.layout == torch.strided and not field.is_nested


def _is_column(batch: Any) -> bool:
    return not isinstance(batch, Mapping) and all(isinstance(row, str | bytes | int | float) for row in batch)


def _size(field: Any) -> int:
    """Return a rough size. The largest field is the text or the image, and not its label."""
    if isinstance(field, Tensor):
        return int(field.numel())
    if isinstance(field, np.ndarray):
        return int(field.size)
    if isinstance(field, Mapping | tuple | list):
        return sum(map(_size, field.values() if isinstance(field, Mapping) else field))
    return len(field) if isinstance(field, str | bytes) else 1
