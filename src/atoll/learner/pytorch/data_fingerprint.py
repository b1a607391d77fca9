"""Fingerprints a data set, so that the syncer notices a learner whose rows differ.

Only integers and text count, because floats depend on the machine. Fields that differ between two reads of a row with
different seeds are augmented at random, and do not count either.
"""

from __future__ import annotations

import os
import random
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader

from atoll.learner.pytorch.replay import global_seed
from atoll.protocol.messages import FINGERPRINT_ROWS

VALUES_MAX = 4096
"""About this many values of a large array are sampled."""


def data_fingerprint(loader: Any) -> tuple[int, ...]:
    """Return checksums of a few rows of the loader's data set, or none if no field is stable or readable."""
    count = min(FINGERPRINT_ROWS, rows := len(loader.dataset))
    indices = [index * rows // count for index in range(count)]
    # A data set that opens files on first use must not be read in this process if the script leaves that to workers.
    workers = (
        {"num_workers": 1, "multiprocessing_context": loader.multiprocessing_context} if loader.num_workers else {}
    )
    reader = DataLoader(
        loader.dataset,
        None,
        sampler=2 * indices,
        collate_fn=_checksums,
        worker_init_fn=loader.worker_init_fn,
        **workers,
    )
    try:
        with global_seed(0):
            reads = list(reader)
    except Exception:  # it may only accept batches of indices; a real fault shows when the script reads it
        return ()
    first, second = reads[:count], reads[count:]
    pairs = list(zip(first, second, strict=True))
    stable = sorted(name for name in first[0] if all(one.get(name) == other.get(name) for one, other in pairs))
    return tuple(zlib.crc32(repr([row.get(name) for name in stable]).encode()) for row in first) if stable else ()


def _checksums(row: Any) -> dict[str, int]:
    """Return the fields of a row, and change torch's seed, from which some data sets derive their augmentation."""
    torch.default_generator.manual_seed(random.getrandbits(32))
    return _fields(row)


def _fields(row: Any) -> dict[str, int]:
    """Return a checksum of each field that has integers or text."""
    items = row.items() if isinstance(row, Mapping) else enumerate(row if isinstance(row, list | tuple) else [row])
    found = {str(name): list(_exact_values(value)) for name, value in items}
    return {name: zlib.crc32(ascii(values).encode()) for name, values in found.items() if values}


def _exact_values(value: Any) -> Iterator[Any]:
    if isinstance(value, str):
        is_path = os.path.isabs(value) or " " not in value
        yield os.path.basename(value) if is_path else value  # machines keep files in different places
    elif isinstance(value, int):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for each in [value[key] for key in sorted(value, key=str)] if isinstance(value, Mapping) else value:
            yield from _exact_values(each)
    elif str(getattr(value, "dtype", "")).endswith(("int32", "int64")):  # narrower integers are decoded images or sound
        flat = value.reshape(-1)
        yield from flat[:: len(flat) // VALUES_MAX | 1].tolist()
