"""Fingerprints a data set, so that the syncer notices a learner whose rows differ.

Three things may differ between sound machines, and do not count:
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

from atoll.learner.pytorch.data.replay import global_seed
from atoll.learner.pytorch.flat import sample
from atoll.protocol.fingerprint_rows import fingerprint_rows
from atoll.protocol.messages import FIELD_LENGTH_MAX, FIELDS_MAX, FLOATS, Fingerprint

VALUES_MAX = 4096
"""At most this many values of a field are read."""


class Field(NamedTuple):
    """One field of one row."""

    checksum: int
    """Checksum of its exact values."""
    shingles: frozenset[int]
    """Checksums of each pair of adjacent tokens or words, and of a coarse summary of its floats."""


def data_fingerprint(loader: Any) -> Fingerprint:
    """Return the fingerprint of a few rows of the loader's data set; empty if no field is stable or readable."""
    count = len(indices := fingerprint_rows(len(loader.dataset)))
    try:
        with global_seed(0):
            reads = list(_reader(loader, 2 * indices))
    except Exception:  # it may only accept batches of indices; a real fault shows when the script reads it
        return ()
    columns = {name: [row[name] for row in reads] for name in sorted(reads[0]) if all(name in row for row in reads)}
    stable = [(name, _min_hashes(each[:count])) for name, each in columns.items() if each[:count] == each[count:]]
    return tuple(stable[:FIELDS_MAX])


def sample_checksum(sample: Any) -> int:
    """Return a checksum of a raw sample's integers and text. WebDataset's own fields hold its URL."""
    fields = [value for name, value in _parts(sample) or [(0, sample)] if not str(name).startswith("__")]
    return _checksum([each for each in itertools.islice(_values(fields), VALUES_MAX) if not isinstance(each, float)])


def _reader(loader: Any, indices: list[int]) -> Any:
    """Use a worker if the script does, because a data set may open its files on first use."""
    inner = getattr(loader, "loader", loader)  # timm wraps its DataLoader
    workers = {name: getattr(inner, name, None) for name in ("multiprocessing_context", "worker_init_fn")}
    workers["num_workers"] = min(1, getattr(inner, "num_workers", 0))
    return DataLoader(loader.dataset, None, sampler=indices, collate_fn=_fields, **workers)


def _min_hashes(column: list[Field]) -> bytes:
    """Return one byte per row. The more shingles two rows share, the more likely are their bytes equal (MinHash)."""
    common = frozenset.intersection(*(each.shingles for each in column))
    return bytes(min(each.shingles - common, default=0) % 256 for each in column)


def _fields(row: Any) -> dict[str, Field]:
    """Return the fields of a row, and change torch's seed, from which some data sets derive their augmentation."""
    torch.default_generator.manual_seed(random.getrandbits(32))
    return dict(itertools.starmap(_field, _parts(row) or [(0, row)]))


def _parts(value: Any) -> list[tuple[Any, Any]]:
    """Return the named parts of a container or an object. Arrays and images have none."""
    if isinstance(value, list | tuple):
        return list(enumerate(value))
    if _is_array(value):
        return []
    if isinstance(value, Mapping) or hasattr(value, "to_dict"):
        return sorted((value if isinstance(value, Mapping) else value.to_dict()).items(), key=lambda part: str(part[0]))
    names = getattr(value, "__slots__", ()) or getattr(value, "__dict__", ())
    return [(name, getattr(value, name, None)) for name in sorted(names) if not name.startswith("_")]


def _field(name: Any, value: Any) -> tuple[str, Field]:
    values = list(itertools.islice(_values(value), VALUES_MAX))
    exact = [each for each in values if not isinstance(each, float)]
    floats = np.array([each for each in values if isinstance(each, float)])
    shingles = [*itertools.pairwise([None, *exact]), _summary(floats[np.isfinite(floats)])]
    name = f"{FLOATS if values and not exact else ''}{name}"[:FIELD_LENGTH_MAX]
    return name, Field(_checksum(values), frozenset(map(_checksum, shingles)))


def _summary(floats: np.ndarray) -> str:
    """Return the first digit of a fixed random projection. The mean is removed, or it would hide the rest."""
    centered = floats - floats.mean() if len(floats) > 1 else floats
    return f"{centered @ np.cos(np.arange(len(floats)) ** 2):.0e}"


def _values(value: Any) -> Iterator[Any]:
    if isinstance(value, str):
        is_path = os.path.isabs(value) or (" " not in value and value.isascii())
        yield from [os.path.basename(value)] if is_path else value.split()  # machines keep files in different places
    elif isinstance(value, int | float | bytes):
        yield value
    elif _is_array(value):
        is_exact = str(getattr(value, "dtype", "")).endswith(("int32", "int64"))  # narrower ones may be decoded media
        array = (sample(value, VALUES_MAX).cpu().numpy() if torch.is_tensor(value) else np.asarray(value)).ravel()
        array = array[:: len(array) // VALUES_MAX | 1]
        is_numeric = array.dtype.kind in "biuf"
        yield from _values((array.astype(int if is_exact else float) if is_numeric else array).tolist())
    else:
        yield from (each for _, part in _parts(value) for each in _values(part))


def _is_array(value: Any) -> bool:
    return hasattr(type(value), "__array__") or hasattr(type(value), "__array_interface__")


def _checksum(value: Any) -> int:
    return zlib.crc32(ascii(value).encode())
