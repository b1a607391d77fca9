"""Runs a loader over leased files: each of its sources gets a reader in each of its processes (R48)."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, Protocol, TypeVar, runtime_checkable

from atoll.errors import ConfigError
from atoll.learner.api import running_learners
from atoll.learner.data.feed import Feed
from atoll.learner.data.file_feeds import LEAD_STEPS, OwnFeed
from atoll.learner.data.file_reader import FileReader
from atoll.learner.data.leases import Leases, newest_reader
from atoll.learner.data.read_errors import public_label, unreadable_source
from atoll.learner.data.sources import Chunk, FileSource, Slice, names_of
from atoll.learner.machine.shared_files import FeedId
from atoll.protocol.file_messages import FILES_MAX, PIECES_MAX, PROBES_MAX, SOURCES_MAX, Access, Source, joined_names

Item = TypeVar("Item")
PROBE_BYTES = 4096
FAIR_FILES = 32
UNFAIR_SHARE_MAX = 0.1
"""Random files that make a batch a fair sample of their source, and the share of it that other sources may have."""


class Inputs:
    """The readers of one rank, which a loader may pass on to its workers."""

    def __init__(self, readers: list[list[FileReader]], wait_for_lease: Callable[[Feed], None]) -> None:
        self._readers = readers
        self._wait_for_lease = wait_for_lease
        self._pid = os.getpid()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_wait_for_lease": None}

    def samples(self, source: int, worker: int = 0) -> Iterator[Any]:
        """Yield the outputs of the source with this index, without end."""
        return self._readers[source][worker].samples(self._wait)

    def _wait(self, feed: Feed) -> None:
        if os.getpid() == self._pid and threading.current_thread() is threading.main_thread():
            self._wait_for_lease(feed)


@runtime_checkable
class Files(Protocol):
    """A loader whose sources can be leased."""

    sources: Sequence[FileSource]
    rank: int
    ranks: int
    """Place of this process among the learner's ranks that read different data."""
    workers: int
    """Processes of this rank that read; at least 1."""
    prefetched: int
    """Batches that these processes hold ready."""

    def batches(self, inputs: Inputs, seed: int) -> Iterable[Any]:
        """Return the loader, with `inputs` in place of its sources."""


def can_lease(files: Files) -> bool:
    """Return whether the messages can carry a loader's sources."""
    counts = [len(source.labels) for source in files.sources]
    feeds = len(counts) * files.ranks * files.workers
    return all(counts) and sum(counts) <= FILES_MAX and len(counts) <= SOURCES_MAX and 2 * feeds <= PIECES_MAX


def is_fair(files: Files) -> bool:
    """Return whether a learner's batches are a fair sample of all its data (R42)."""
    readers = files.ranks * files.workers
    unfair = (each for each in files.sources if not (each.is_mixed or (each.shuffles and readers >= FAIR_FILES)))
    return sum(each.weight for each in unfair) <= UNFAIR_SHARE_MAX


class LeasedStream:
    """An endless iterator over a learner's leases of a loader's files. It counts its own passes over the data.

    Args:
        loader: The script's loader.
        files: Its sources.
        length: Batches of this rank in a whole pass; 0 if that is unknown.
        seed: This learner's seed.
        reader: The learner's leases.
        epochs: Returns the length of the run in epochs; inf if only the script counts them, and 0 if nobody does.
    """

    def __init__(
        self, loader: Any, files: Files, length: int, seed: int, reader: Leases, epochs: Callable[[], float]
    ) -> None:
        self.loader = loader
        self.length = length
        self._given_length = length
        self.names = [names_of(source.labels) for source in files.sources]
        self._files = files
        self._seed = seed
        self._reader = reader
        self._main = max(range(len(self.names)), key=lambda index: files.sources[index].weight)
        self._epochs: Callable[[], int] = lambda: math.ceil(min(epochs(), FILES_MAX))
        self.batches = self._leased()

    def _leased(self) -> Generator[Any, None, None]:
        """Yield batches, and begin again with new leases whenever `Leases.restarts` changes."""
        reader = self._reader
        while True:
            restarts = reader.restarts
            keys = [next(reader.keys) for _ in self.names]
            try:
                yield from self._batches(self._open(keys), restarts)
            finally:
                reader.close_files(keys)

    def _batches(self, readers: list[list[FileReader]], restarts: int) -> Iterator[Any]:
        inputs = Inputs(readers, self._reader.wait_for_lease)
        for count, batch in enumerate(self._files.batches(inputs, self._seed_of(restarts)), 1):
            self._reader.own_stream_batches = self._estimated_length(readers[self._main], count)
            self.length = self._given_length or self._reader.stream_batches
            yield batch
            if self._reader.restarts != restarts:
                return
        raise ConfigError("the loader has ended although its files are repeated; remove any limit on its length")

    def _estimated_length(self, readers: list[FileReader], batches: int) -> int:
        files = sum(each.feed.outputs / each.feed.file_outputs for each in readers if each.feed.file_outputs)
        return round(batches * len(self.names[self._main]) / (files * self._files.ranks)) if files else 0

    def _seed_of(self, *place: int) -> int:
        return zlib.crc32(repr((self._seed, self._files.rank, *place)).encode()) >> 2  # some seeds are int32

    def _open(self, keys: list[int]) -> list[list[FileReader]]:
        """Return the readers of each source, with their first leases."""
        self._reader.uneven = not is_fair(self._files)
        readers = [self._open_source(index, key) for index, key in enumerate(keys)]
        self._reader.wait_for_files(keys, zlib.crc32(repr(list(map(sum, self.names))).encode()))
        return readers

    def _open_source(self, index: int, key: int) -> list[FileReader]:
        """Ask for the first leases of a source, and return its reader for each worker."""
        files = self._files
        source = self._files.sources[index]
        indices = {name: file for file, name in enumerate(self.names[index])}
        epochs = self._epochs if index == self._main else lambda: 0
        readers = files.ranks * files.workers
        if self._reader.files is not None:
            self._reader.files.open(_described(key, source, indices, readers), epochs)
            self._reader.unreadable.open(key, source, self.names[index])
        feeds = [self._new_feed(key, worker, indices, counts_epochs=bool(epochs())) for worker in range(files.workers)]
        return [FileReader(source, feed, self._seed_of(key, worker), readers) for worker, feed in enumerate(feeds)]

    def _new_feed(self, key: int, worker: int, indices: dict[int, int], *, counts_epochs: bool) -> Feed:
        files = self._files
        reader = self._reader
        feed = Feed(len(indices))
        lead_steps = LEAD_STEPS * files.workers  # workers take turns, so each of n notices a lease at every n-th step
        history = deque([0.0], maxlen=files.prefetched + 1)
        name = FeedId(key, files.rank * files.workers + worker)
        reader.feeds.feeds[name] = OwnFeed(feed, indices, lead_steps, reader.steps, counts_epochs, history)
        return feed


def _described(key: int, source: FileSource, indices: dict[int, int], readers: int) -> Source:
    names = joined_names(list(indices))
    probes = _probe(source, indices)
    return Source(key, names, probes, readers, source.weight, source.shuffles, source.access, source.width)


def _probe(source: FileSource, indices: dict[int, int]) -> tuple[tuple[int, int], ...]:
    """Probe the first file and those with the lowest hashes, because these are likely to stay if the list changes.

    Raises:
        DataError: None of them can be read. By its names alone, the source might be mistaken for another.
    """
    first = min(indices, key=lambda name: source.labels[indices[name]])
    names = sorted({first, *sorted(indices)[: PROBES_MAX - 1]})
    checksums = {}
    for name in names:
        try:
            checksums[name] = source.checksum(indices[name])
        except Exception as error:  # The reader that leases this file reports it.
            if name == names[-1] and not checksums:
                raise unreadable_source(source.labels[indices[name]], error) from error
    return tuple((name, checksum) for name, checksum in checksums.items() if checksum is not None)


class _Paths(FileSource):
    """The `Files` of a list whose items the script reads by itself."""

    shuffles = True
    access = Access.WHOLE
    workers = 1
    prefetched = 0

    def __init__(self, paths: Sequence[Any], rank: int, ranks: int) -> None:
        self._paths = paths
        self.rank = rank
        self.ranks = ranks
        self.labels = [str(each) if isinstance(each, str | int | os.PathLike) else "" for each in paths]
        self.sources: Sequence[FileSource] = [self]

    def chunks(self, part: Slice) -> Iterator[Chunk]:
        return iter([Chunk(1, 1, self._paths[part.file]), Chunk(1)])

    def checksum(self, file: int) -> int | None:
        """Read from the middle of a local file, because files of tokens may have equal headers and sizes."""
        if not os.path.isfile(self.labels[file]):
            return None
        with open(self.labels[file], "rb") as opened:
            opened.seek(opened.seek(0, os.SEEK_END) // 2)
            return zlib.crc32(opened.read(PROBE_BYTES))

    def batches(self, inputs: Inputs, seed: int) -> Iterable[Any]:
        return inputs.samples(0)


def files(paths: Sequence[Item]) -> Iterator[Item]:
    """Yield files (or other items) without end. In each epoch, one rank of one learner gets each file.

    A file counts as read when the loop asks for the next one. Files are known by their names, so they keep their
    position if others are added or removed. Call `atoll.join` first.

    Raises:
        ConfigError: The list is empty or too long, or at the start of a run, another learner's has another length.
    """
    if not 1 <= len(paths) <= FILES_MAX:
        raise ConfigError(f"atoll.files has {len(paths):,} files; give it 1 to {FILES_MAX:,}, or use atoll.Sampler")
    reader = newest_reader()
    with contextlib.closing(leased_batches(_Paths(paths, reader.rank, reader.ranks))) as leased:
        for path in leased:
            if isinstance(path, str | os.PathLike):
                reader.script_file = public_label(str(path))
            yield path


def leased_batches(files: Files) -> Generator[Any, None, None]:
    """Yield the batches of the learner that joined last, without end."""
    reader = newest_reader()
    with contextlib.ExitStack() as stack:
        for learner in running_learners():
            stack.enter_context(learner.record_errors())
        yield from LeasedStream(files, files, 0, reader.seed(), reader, reader.epochs).batches
