"""Fingerprints a data set, so that the syncer notices a learner whose rows differ.

Three things may differ between machines with the same data, and do not count:
- whatever all rows have in common, such as today's date in a chat template
- the last digits of floats, and of decoded images and sound
- fields that differ between two reads of a row, because they are augmented at random
"""

from __future__ import annotations

import itertools
import os
import random
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader

from atoll.learner.model_fragments import odd_stride
from atoll.learner.pytorch.data.replay import global_seed
from atoll.learner.pytorch.flat import sample
from atoll.protocol.data_messages import FIELD_LENGTH_MAX, FIELDS_MAX, FLOATS, Fingerprint
from atoll.protocol.fingerprint_rows import fingerprint_rows

VALUES_MAX = 4096
"""At most this many values of a field are read."""
READ_FIELDS_MAX = 256
"""Limit on the fields of a row. Each item of a list is a field."""


class Field(NamedTuple):
    """One field of one row."""

    checksum: int
    """Checksum of its exact values."""
    shingles: frozenset[int]
    """Checksums of each pair of adjacent tokens or words, and of a coarse summary of its floats."""
    first_integer: int = 0
    """Its first value if that is an integer, which shows whether the field is a counter."""


def data_fingerprint(loader: Any) -> Fingerprint:
    """Return the fingerprint of a few rows of the loader's data set; empty if no field is stable or readable.

    Each row is read twice, and a field is *stable* if both reads agree.
    """
    indices = fingerprint_rows(len(loader.dataset))
    try:
        with global_seed(0):
            twice = indices + indices
            reads = list(DataLoader(loader.dataset, None, sampler=twice, collate_fn=_fields, **worker_options(loader)))
    except Exception:  # The data set may accept only batches of indices. A real fault shows when the script reads it.
        return ()
    return stable_fingerprint(reads[: len(indices)], reads[len(indices) :])


def stable_fingerprint(reads: list[dict[str, Field]], second_reads: list[dict[str, Field]]) -> Fingerprint:
    """Return the fingerprint of those fields that are equal in two reads of the same rows or batches."""
    all_reads = reads + second_reads
    names = {name for row in all_reads for name in row}
    common_names = [name for name in sorted(names) if all(name in row for row in all_reads)]
    stable = []
    for name in common_names:
        column = [row[name] for row in reads]
        if column and column == [row[name] for row in second_reads]:
            stable.append((name, _min_hashes(column)))
    return tuple(stable[:FIELDS_MAX])


def fields_of(row: Any) -> dict[str, Field]:
    """Return the checksums of the first fields of a row or a batch."""
    return dict(_field(name, value) for name, value in _named_fields(row)[:READ_FIELDS_MAX])


def sample_checksum(sample: Any) -> int:
    """Return a checksum of a raw sample's integers and text, without fields such as WebDataset's `__url__`."""
    fields = [value for name, value in _named_fields(sample) if not str(name).startswith("__")]
    values = itertools.islice(_values(fields), VALUES_MAX)
    return _checksum([value for value in values if not isinstance(value, float)])


def worker_options(loader: Any) -> dict[str, Any]:
    """Return DataLoader's options for one worker if this loader has any. Some data sets open files only in workers."""
    inner = getattr(loader, "loader", loader)  # timm wraps its DataLoader.
    options = {name: getattr(inner, name, None) for name in ("multiprocessing_context", "worker_init_fn")}
    options["num_workers"] = min(1, getattr(inner, "num_workers", 0))
    return options


def _min_hashes(column: list[Field]) -> bytes:
    """Return one byte per row. The more shingles two rows share, the more likely are their bytes equal (MinHash)."""
    common = frozenset.intersection(*(field.shingles for field in column))
    return bytes(min(field.shingles - common, default=0) % 256 for field in column)


def _fields(row: Any) -> dict[str, Field]:
    """Return the fields of a row.

    This also changes torch's seed. Augmentations that derive from that seed then differ between two reads.
    """
    torch.default_generator.manual_seed(random.getrandbits(32))
    return fields_of(row)


def _named_fields(row: Any) -> list[tuple[Any, Any]]:
    """Return the parts of a row. A row without parts is its own only field."""
    return _parts(row) or [(0, row)]


def _parts(value: Any) -> list[tuple[Any, Any]]:
    """Return the named parts of a container or an object. Arrays and images have none."""
    if isinstance(value, list | tuple):
        return list(enumerate(value))
    if _is_array(value):
        return []
    if isinstance(value, Mapping) or hasattr(value, "to_dict"):
        mapping = value if isinstance(value, Mapping) else value.to_dict()
        return sorted(mapping.items(), key=lambda part: str(part[0]))
    names = getattr(value, "__slots__", ()) or getattr(value, "__dict__", ())
    return [(name, getattr(value, name, None)) for name in sorted(names) if not name.startswith("_")]


def _field(name: Any, value: Any) -> tuple[str, Field]:
    """Return the label and the checksums of one field. The label has a prefix if all values are floats."""
    values = list(itertools.islice(_values(value), VALUES_MAX))
    non_floats = [item for item in values if not isinstance(item, float)]
    floats = np.array([item for item in values if isinstance(item, float)])
    shingles = [*itertools.pairwise([None, *non_floats]), _summarize_floats(floats[np.isfinite(floats)])]
    has_only_floats = bool(values) and not non_floats
    label = f"{FLOATS}{name}" if has_only_floats else str(name)
    first_integer = values[0] if values and isinstance(values[0], int) else 0
    return label[:FIELD_LENGTH_MAX], Field(_checksum(values), frozenset(map(_checksum, shingles)), first_integer)


def _summarize_floats(floats: np.ndarray) -> str:
    """Reduce floats to one rounded number, which small numerical differences rarely change.

    The number is a weighted sum with fixed pseudo-random weights, rounded to one significant digit. The mean is
    subtracted first, because a large mean would hide the differences between rows.
    """
    centered = floats - floats.mean() if len(floats) > 1 else floats
    weights = np.cos(np.arange(len(floats)) ** 2)
    return f"{centered @ weights:.0e}"


def _values(value: Any) -> Iterator[Any]:
    """Yield the words, numbers and bytes in a value."""
    if isinstance(value, str):
        is_path = os.path.isabs(value) or (" " not in value and value.isascii())
        yield from [os.path.basename(value)] if is_path else value.split()  # Folders differ between machines.
    elif isinstance(value, int | float | bytes):
        yield value
    elif _is_array(value):
        yield from _values(_sample_array(value))
    else:
        for _, part in _parts(value):
            yield from _values(part)


def _sample_array(value: Any) -> list[Any]:
    """Return some entries of an array. Narrow integers become floats, because they may be decoded images or sound."""
    is_wide_integer = str(getattr(value, "dtype", "")).endswith(("int32", "int64"))
    array = sample(value, VALUES_MAX).cpu().numpy() if torch.is_tensor(value) else np.asarray(value)
    array = array.ravel()[:: odd_stride(array.size, VALUES_MAX)]
    if array.dtype.kind in "biuf":
        array = array.astype(int if is_wide_integer else float)
    return list(array.tolist())


def _is_array(value: Any) -> bool:
    return hasattr(type(value), "__array__") or hasattr(type(value), "__array_interface__")


def _checksum(value: Any) -> int:
    return zlib.crc32(ascii(value).encode())
