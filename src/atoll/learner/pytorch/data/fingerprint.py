"""Fingerprints a data set, so that the syncer notices a learner whose rows differ.

Each row is read with a seed of its own, so random masks and crops are the same everywhere. Four things may still differ
between machines with the same data, and do not count:
- whatever all rows have in common, such as today's date in a chat template
- the last digits of floats, and of decoded images and sound
- random floats, if another field identifies the rows
- fields that differ between two reads with the same seed

A data set that leaves nothing to compare is refused.
"""

import itertools
import os
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, Dataset, get_worker_info

from atoll.errors import ConfigError, DataError, DataUnreachableError
from atoll.learner.data.read_errors import may_be_outage, public_error
from atoll.learner.exchange.model_fragments import odd_stride
from atoll.learner.pytorch.data.replay import global_seed
from atoll.learner.pytorch.data.seeded_reads import all_seeded, generators_in
from atoll.learner.pytorch.flat import sample
from atoll.policy.fingerprint_rows import fingerprint_rows
from atoll.protocol.data_messages import FIELD_LENGTH_MAX, FIELDS_MAX, FLOATS, WAIVER, Fingerprint

VALUES_MAX = 4096
"""At most this many values of a field are read."""
FORKED_READ_S = 60
SEEDS = 2**32
"""Number of seeds that NumPy accepts."""
READ_FIELDS_MAX = 256
"""Limit on the fields of a row. Each item of a list is a field."""
DEPTH_MAX = 8
"""Levels of containers that `leaves_of` opens. Objects may refer to each other in a circle."""


class Field(NamedTuple):
    """One field of one row."""

    checksum: int
    """Checksum of its exact values."""
    shingles: frozenset[int]
    """Checksums of each pair of adjacent tokens or words, and of a coarse summary of its floats."""
    first_integer: int = 0
    """Its first value if that is an integer, which shows whether the field is a counter."""
    magnitude: int = 0
    """Checksum of the rough size of its floats. The shingles ignore an offset that all of them have."""


class RowReads(NamedTuple):
    """The fields of one row, from three reads."""

    first: dict[str, Field]
    same_seed: dict[str, Field]
    other_seed: dict[str, Field]


def data_fingerprint(loader: Any) -> Fingerprint:
    """Return the fingerprint of a few rows of the loader's data set.

    Raises:
        DataError: The rows cannot be read.
        ConfigError: They have nothing that can be compared.
    """
    # Without automatic batching, a sampler of batches passes whole lists of indices to the data set.
    has_batch_sampler = getattr(loader, "batch_sampler", None) is not None
    takes_lists = not has_batch_sampler and isinstance(getattr(loader, "sampler", None), BatchSampler)
    return _rows_fingerprint(_read_rows(loader.dataset, worker_options(loader), takes_lists=takes_lists))


def forked_fingerprint(dataset: Any) -> Fingerprint:
    """Return the fingerprint of a data set whose loader is unknown. Its workers must not inherit open files."""
    try:
        reads = _read_rows(dataset, {"num_workers": 1, "multiprocessing_context": "fork", "timeout": FORKED_READ_S})
    except DataError as error:
        # A forked child cannot use CUDA, so rows on a GPU have no workers, and this process may read them.
        if "CUDA" not in str(error.__cause__):
            raise
        reads = _read_rows(dataset, {})
    return _rows_fingerprint(reads)


def rows_checksum(dataset: Any, rows: Sequence[int]) -> int:
    """Return one checksum of these rows, which this process reads. Raises ConfigError if nothing can be compared."""
    reader = _RowReader(dataset)
    columns = _comparable_columns([reader[row] for row in rows])
    exact = [[field.checksum for field in column] for name, column in columns.items() if not name.startswith(FLOATS)]
    floats = [[field.magnitude for field in column] for name, column in columns.items() if name.startswith(FLOATS)]
    return _checksum((exact, floats))


class _RowReader:
    """A data set whose items are the `RowReads` of another."""

    def __init__(self, dataset: Any, *, takes_lists: bool = False) -> None:
        self._dataset = dataset
        self._takes_lists = takes_lists
        self._generators: list[Any] | None = None

    def __getitem__(self, row: int) -> RowReads:
        if self._generators is None:
            with all_seeded(generators_in(self._dataset), 0):
                self._read(row)  # A data set may create its generators at its first use.
            self._generators = generators_in(self._dataset)
        reads = []
        for seed in (2 * row, 2 * row, 2 * row + 1):
            with all_seeded(self._generators, seed % SEEDS):
                reads.append(fields_of(self._read(row)))
        return RowReads(*reads)

    def _read(self, row: int) -> Any:
        if getattr(type(self._dataset), "__getitem__", None) in (None, Dataset.__getitem__):
            return self._dataset.__getitems__([row])
        try:
            return self._dataset[row]
        except Exception:
            if not self._takes_lists:
                raise
        return self._dataset[[row]]

    def init_worker(self, worker_init_fn: Callable[[int], None] | None, worker: int) -> None:
        """Call the script's `worker_init_fn`, which expects its own data set in `get_worker_info()`."""
        object.__setattr__(get_worker_info(), "dataset", self._dataset)
        if worker_init_fn is not None:
            worker_init_fn(worker)


def _read_rows(dataset: Any, options: dict[str, Any], *, takes_lists: bool = False) -> list[RowReads]:
    """Read some rows with these options of a DataLoader. Raises DataError."""
    reader = _RowReader(dataset, takes_lists=takes_lists)
    options = options | {"worker_init_fn": partial(reader.init_worker, options.get("worker_init_fn"))}
    try:
        with global_seed(0):
            return list(DataLoader(reader, None, sampler=fingerprint_rows(len(dataset)), collate_fn=_same, **options))
    except Exception as error:
        kind = DataUnreachableError if may_be_outage(error) else DataError
        raise kind(
            f"Atoll cannot read rows of {type(dataset).__name__} to compare them with the run's "
            f"({public_error(error)}); check the data. {WAIVER}"
        ) from error


def _same(reads: RowReads) -> RowReads:
    return reads


def _rows_fingerprint(reads: list[RowReads]) -> Fingerprint:
    columns = _comparable_columns(reads)
    return _fingerprint(columns | _magnitudes(columns))


def _comparable_columns(reads: list[RowReads]) -> dict[str, list[Field]]:
    """Return the fields that are equal at all sites with this data. Raises ConfigError if those identify no rows."""
    columns = _columns([read.first for read in reads])
    same_seed = _columns([read.same_seed for read in reads])
    other_seed = _columns([read.other_seed for read in reads])
    repeatable = {name: column for name, column in columns.items() if column == same_seed.get(name)}
    # Fixed fields come first, because a fingerprint keeps only FIELDS_MAX, and those of stored runs have no others.
    compared = {name: column for name, column in repeatable.items() if column == other_seed.get(name)}
    compared |= {name: column for name, column in repeatable.items() if not name.startswith(FLOATS)}
    if not _identifies_rows(compared):
        compared |= repeatable
    unrepeatable = sorted(columns.keys() - repeatable.keys())
    if unrepeatable and not _identifies_rows(compared):
        raise ConfigError(
            f"the field {unrepeatable[0].removeprefix(FLOATS)!a} of a row differs between two reads with the same "
            "seed, so Atoll cannot compare this data with the run's; let it draw from the generators of torch, NumPy "
            f"or random. {WAIVER}"
        )
    check_has_values([read.first for read in reads])
    return compared


def _identifies_rows(columns: dict[str, list[Field]]) -> bool:
    return any(len(set(column)) > 1 for column in columns.values())


def check_has_values(reads: list[dict[str, Field]]) -> None:
    """Raise ConfigError if rows or batches are objects of which nothing can be read."""
    if all(field.checksum == _checksum([]) for read in reads for field in read.values()):
        raise ConfigError(
            "Atoll finds no tensors, numbers or texts in this data, so it cannot compare it with the run's; return "
            f"them in a tuple, a dictionary or public attributes. {WAIVER}"
        )


def _magnitudes(columns: dict[str, list[Field]]) -> dict[str, list[Field]]:
    """Return a further column for each field of floats. The fingerprints in stored runs may lack these."""
    return {
        f"{FLOATS}size of {name}"[:FIELD_LENGTH_MAX]: [Field(0, frozenset({field.magnitude})) for field in column]
        for name, column in columns.items()
        if name.startswith(FLOATS)
    }


def window_fingerprint(batches: list[dict[str, Field]]) -> Fingerprint:
    """Return the fingerprint of batches that are read only once.

    Their floats may be augmented at random, so they count only if no other field identifies the samples.
    """
    columns = _columns(batches)
    exact = {name: column for name, column in columns.items() if not name.startswith(FLOATS)}
    identifies_samples = any(not _counts_up(exact[name]) for name in varying_columns(batches) if name in exact)
    return _fingerprint(exact if identifies_samples else columns)


def varying_columns(batches: list[dict[str, Field]]) -> dict[str, list[int]]:
    """Return the checksums of each field that differs between batches. Others, such as a mask, identify nothing."""
    checksums = {name: [field.checksum for field in column] for name, column in _columns(batches).items()}
    return {name: column for name, column in checksums.items() if len(set(column)) > 1}


def _counts_up(column: list[Field]) -> bool:
    """Return whether a field is a counter. That is equal in any order of the samples, so it identifies nothing."""
    numbers = [field.first_integer for field in column]
    return numbers == sorted(numbers) and numbers[0] < numbers[-1]


def _columns(reads: list[dict[str, Field]]) -> dict[str, list[Field]]:
    """Return the fields that all these rows or batches have, by their sorted names."""
    names = set.intersection(*map(set, reads)) if reads else set()
    return {name: [read[name] for read in reads] for name in sorted(names)}


def _fingerprint(columns: dict[str, list[Field]]) -> Fingerprint:
    return tuple((name, _min_hashes(column)) for name, column in columns.items())[:FIELDS_MAX]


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


def leaves_of(value: Any, depth: int = DEPTH_MAX) -> Iterator[Any]:
    """Yield the arrays, numbers and texts in containers and objects, and the objects that have no readable parts."""
    parts = _parts(value) if depth and not isinstance(value, str | bytes | int | float) else []
    if not parts and not (depth and isinstance(value, list | tuple | Mapping)):
        yield value
    for _, part in parts:
        yield from leaves_of(part, depth - 1)


def _field(name: Any, value: Any) -> tuple[str, Field]:
    """Return the label and the checksums of one field. The label has a prefix if all values are floats."""
    values = list(itertools.islice(_values(value), VALUES_MAX))
    non_floats = [item for item in values if not isinstance(item, float)]
    floats = np.array([item for item in values if isinstance(item, float)])
    finite = floats[np.isfinite(floats)]
    shingles = [*itertools.pairwise([None, *non_floats]), _summarize_floats(finite)]
    magnitude = _checksum(f"{np.abs(finite).sum():.1e}")
    has_only_floats = bool(values) and not non_floats
    label = f"{FLOATS}{name}" if has_only_floats else str(name)
    first_integer = values[0] if values and isinstance(values[0], int) else 0
    field = Field(_checksum(values), frozenset(map(_checksum, shingles)), first_integer, magnitude)
    return label[:FIELD_LENGTH_MAX], field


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
