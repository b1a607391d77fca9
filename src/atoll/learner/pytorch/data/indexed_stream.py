"""Leases the rows of a stream from an unknown library, if indexing it yields the samples that iterating does.

Such a stream is a data set with a sampler built in. Atoll replaces that sampler only if it draws every row once, and
if iteration leaves the samples unchanged. Any other stream may filter, pack, reweight or hold out samples.
"""

from __future__ import annotations

import bisect
import contextlib
import inspect
import math
import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice, pairwise
from numbers import Integral
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import DataLoader, IterableDataset

from atoll.learner.data.leases import Leases
from atoll.learner.data.permutation import rows_at
from atoll.learner.data.sources import IndexedSource, SourceMix
from atoll.learner.data.streams import batch_count
from atoll.learner.pytorch.data.adapting import fresh_copy
from atoll.learner.pytorch.data.fingerprint import fields_of, sample_checksum, worker_options
from atoll.learner.pytorch.data.replay import global_seed, replace_methods

BLOCK_ROWS = 2**16
"""Usual size of a block. It is about that of a shard, so that few shards are read by two sites."""
BLOCKS_MIN = 64
BLOCKS_MAX = 2**15
OPEN_BLOCKS = 8
COMPARED_SAMPLES = 64
"""Samples that the test really reads."""
DRAWS_MIN = 2**10
DRAWS_MAX = 2**14
DRAWS_SHARE = 1 / 16
"""Share of the rows that the test draws without reading them, to see whether some are drawn twice."""
PADDING_SHARE = 0.01
"""Share by which a pass may exceed the rows, because it repeats a few to give all ranks the same number."""
UNPADDED_SHARE = 0.9
"""Share of a rank's pass that has no such repeats."""
ASCENDING_SHARE = 0.75
REGULAR_SHARE = 0.95
"""Share of ascending draws that must follow without a gap. The others begin a new shard."""
OUT_OF_RANGE = (LookupError, ValueError, AssertionError, StopIteration)


class RowBlocks(IndexedSource):
    """Presents ranges of a data set's rows as files. `checksum` identifies its content."""

    shuffles = True
    width = OPEN_BLOCKS

    def __init__(self, dataset: Any, rows: int, checksum: int) -> None:
        self._dataset = dataset
        self._rows = rows
        blocks = min(max(BLOCKS_MIN, math.ceil(rows / BLOCK_ROWS)), BLOCKS_MAX, rows)
        self.labels = [f"block {index} of {rows} rows ({checksum:08x})" for index in range(blocks)]

    def _start(self, file: int) -> int:
        return file * self._rows // len(self.labels)

    def length(self, file: int) -> int:
        return self._start(file + 1) - self._start(file)

    def read(self, file: int, indices: np.ndarray) -> Iterable[Any]:
        length = self.length(file)
        order = rows_at(0, length, length, str(file))  # It is the same at all sites, because they may share a block.
        rows = self._start(file) + order[indices]
        return (self._dataset[row] for row in rows.tolist())


class _Findings(NamedTuple):
    rows: int = 0
    """Length of the data set; 0 if its rows cannot be leased."""
    checksum: int = 0


def indexed_mix(chain: list[Any], leases: Leases) -> SourceMix | None:
    """Return the rows of the stream at the end of a loader's chain; None if they cannot be leased.

    All ranks run the test, because iterating may wait for the others. The first rank's verdict counts.
    """
    dataset = chain[-1]
    if not _may_be_indexed(dataset):
        return None
    loader = next((part for part in reversed(chain) if isinstance(part, DataLoader)), None)
    test = _IndexingTest(fresh_copy(dataset), leases.ranks)
    findings = _Findings()
    # The data set may fail to work like this. A real fault shows when the script reads it.
    with global_seed(0), contextlib.suppress(Exception):
        [findings] = DataLoader(test, None, **worker_options(loader))
    rows = leases.agree(findings.rows)
    if not rows:
        return None
    return SourceMix([RowBlocks(dataset, rows, findings.checksum)])


def _may_be_indexed(dataset: Any) -> bool:
    """Return whether a stream has rows and a length. One that overrides an `__iter__` may filter too rarely to see."""
    if not isinstance(dataset, IterableDataset):
        return False
    own_classes = [kind for kind in type(dataset).__mro__ if kind not in IterableDataset.__mro__]
    has_rows = any("__getitem__" in vars(kind) for kind in own_classes)
    iterations = sum("__iter__" in vars(kind) for kind in own_classes)
    return has_rows and iterations == 1 and batch_count(dataset) > 0


class _IndexingTest(IterableDataset):  # type: ignore[misc]
    """Yields its findings. It is a data set, so that it runs in a worker if the script's data set does."""

    def __init__(self, dataset: Any, ranks: int) -> None:
        self._dataset = dataset
        self._ranks = ranks

    def __iter__(self) -> Iterator[_Findings]:
        dataset = self._dataset
        rows = _count_rows(dataset, self._ranks)
        if not rows:
            yield _Findings()
            return
        checksum = _content_checksum(dataset, rows)
        draws = min(max(DRAWS_MIN, int(DRAWS_SHARE * rows)), DRAWS_MAX, int(UNPADDED_SHARE * rows / self._ranks))
        method = _reading_method(dataset)
        # A restored stream may be at the end of its pass, so it gets a second one.
        is_sampler = any(_only_draws_rows(dataset, method, draws, self._ranks) for _ in range(2))
        yield _Findings(rows if is_sampler else 0, checksum)


def _count_rows(dataset: Any, ranks: int) -> int:
    """Return the number of rows, if `len` counts all of them or one rank's share. Otherwise return 0."""
    for parts in (ranks, 1):
        pass_rows = len(dataset) * parts
        padding = max(parts - 1, int(PADDING_SHARE * pass_rows))
        candidates = range(max(0, pass_rows - padding - 1), pass_rows + parts)
        lacks_row = partial(_lacks_row, dataset)
        if lacks_row(candidates[-1]) and not lacks_row(candidates[0]):
            return candidates[bisect.bisect_left(candidates, True, key=lacks_row)]
    return 0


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


class _Call(NamedTuple):
    """One call of a data set's method."""

    method: str
    arguments: str
    row: int
    """The last integer among the arguments, or 0."""
    result: Any
    fields: Any
    """Checksums of the result when it was returned."""

    def has_returned(self, sample: Any) -> bool:
        """Return whether the sample is this call's result, and was not changed since."""
        return sample is self.result and fields_of(sample) == self.fields


class _Recorder:
    """Records the calls of some of a data set's methods."""

    def __init__(self, dataset: Any, methods: Iterable[str], checksums: Callable[[Any], Any] = fields_of) -> None:
        self.calls = deque[_Call]()
        self.stand_in: _Call | None = None
        """If set, calls return its result, and read nothing."""
        self._dataset = dataset
        self._checksums = checksums
        self._methods = {name: self._recording(name) for name in methods}

    def __enter__(self) -> _Recorder:
        self._restore = replace_methods(self._dataset, self._methods)
        return self

    def __exit__(self, *_: object) -> None:
        self._restore()

    def _recording(self, name: str) -> Callable[..., Any]:
        original = getattr(self._dataset, name)

        def record_call(_: Any, *args: Any, **kwargs: Any) -> Any:
            arguments = repr((args, kwargs))
            row = next((int(value) for value in reversed(args) if isinstance(value, Integral)), 0)
            if self.stand_in is None:
                result = original(*args, **kwargs)
                call = _Call(name, arguments, row, result, self._checksums(result))
            else:
                call = self.stand_in._replace(arguments=arguments, row=row)
            self.calls.append(call)
            return call.result

        return record_call


def _reading_method(dataset: Any) -> str:
    """Return the method that produces a row: `__getitem__`, or one whose result it passes on unchanged."""
    members = inspect.getmembers(type(dataset), inspect.isfunction)
    methods = [name for name, _ in members if not name.startswith("__")]
    # Any method may return a large object, so this first read computes no checksums.
    with _Recorder(dataset, methods, checksums=lambda _: None) as recorder:
        sample = dataset[0]
    candidates = {call.method for call in recorder.calls if call.result is sample}
    with _Recorder(dataset, candidates) as recorder:
        sample = dataset[0]
    return next((call.method for call in recorder.calls if call.has_returned(sample)), "__getitem__")


def _only_draws_rows(dataset: Any, method: str, draws: int, ranks: int) -> bool:
    """Return whether a pass begins with this many different rows, each exactly as `method` has returned it."""
    rows: dict[str, int] = {}
    with _Recorder(dataset, [method]) as recorder:
        for count, sample in enumerate(islice(dataset, draws), 1):
            if not recorder.calls:
                return False
            call = recorder.calls.popleft()
            if count <= COMPARED_SAMPLES and not call.has_returned(sample):
                return False
            if count == COMPARED_SAMPLES:
                recorder.stand_in = call
            rows[call.arguments] = call.row
    return len(rows) == draws > 0 and not _skips_rows(list(rows.values()), ranks)


def _skips_rows(rows: list[int], ranks: int) -> bool:
    """Return whether ascending rows have gaps. An unshuffled mix may thin out one source, and repeat a later one."""
    steps = [following - row for row, following in pairwise(rows)]
    is_ascending = sum(step > 0 for step in steps) > ASCENDING_SHARE * len(steps)
    counts = Counter(steps)
    return is_ascending and max(counts[1], counts[ranks]) < REGULAR_SHARE * len(steps)
