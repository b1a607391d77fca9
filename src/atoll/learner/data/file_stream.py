"""Runs a loader over leased files: each of its sources gets a reader in each of its processes (R48)."""

import contextlib
import itertools
import math
import os
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, Protocol, runtime_checkable

import psutil

from atoll.errors import ConfigError, DataUnreachableError
from atoll.learner.api import running_learners
from atoll.learner.data.feed import Feed
from atoll.learner.data.file_reader import FileReader
from atoll.learner.data.leases import FileLeases, Leases, NamedSource, Readers, newest_leases
from atoll.learner.data.plain import SoloData, own_positions, place_of_process, single_pass
from atoll.learner.data.read_errors import public_label
from atoll.learner.data.sources import FileSource, IndexedSource, SampleChunk, Slice, names_of
from atoll.learner.data.unleased_parts import SourceOrder, UnleasedParts
from atoll.protocol.data_messages import (
    FILES_MAX,
    PIECES_MAX,
    SOURCES_MAX,
    FileAccess,
)

PROBE_BYTES = 4096
FAIR_FILES = 32
"""A batch from this many random files is a fair sample of their source."""
UNFAIR_SHARE_MAX = 0.1
"""A learner's batches count as representative if at most this share of its mix is sampled unrepresentatively."""


class Inputs:
    """The readers of one rank, which a loader may pass on to its workers."""

    def __init__(self, readers: list[list[FileReader]], serve_readers: Callable[[], None]) -> None:
        self._readers = readers
        self._serve_readers = serve_readers
        self._pid = os.getpid()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_serve_readers": None}

    def samples(self, source: int, worker: int = 0) -> Iterator[Any]:
        """Yield the outputs of the source with this index, without end."""
        return self._readers[source][worker].samples(self._serve)

    def close(self) -> None:
        """Let no reader wait for a lease. A loader that ends waits for its threads and workers."""
        for readers in self._readers:  # This may run at Python's exit, when imported modules are gone.
            for reader in readers:
                reader.feed.is_closed = True

    def _serve(self, feed: Feed) -> None:
        """Fetch a late lease. A worker leaves that to its rank, but does not wait for one that was killed."""
        if os.getpid() == self._pid:
            self._serve_readers()
        elif not psutil.pid_exists(self._pid):
            feed.is_closed = True


@runtime_checkable
class Files(Readers, Protocol):
    """A loader whose sources can be leased."""

    sources: Sequence[FileSource]

    def batches(self, inputs: Inputs, seed: int) -> Iterable[Any]:
        """Return the loader, with `inputs` in place of its sources."""


def can_lease(files: Files) -> bool:
    """Return whether a loader's sources fit into the limits of the protocol's messages."""
    counts = [len(source.labels) for source in files.sources]
    feeds = len(counts) * files.ranks * files.workers
    return all(counts) and sum(counts) <= FILES_MAX and len(counts) <= SOURCES_MAX and 2 * feeds <= PIECES_MAX


def is_fair(files: Files) -> bool:
    """Return whether a learner's batches are representative of all its data (R42).

    That holds for a source if each of its files is well mixed, or if many random files are read at once.
    """
    readers = files.ranks * files.workers
    unfair_share = 0.0
    for source in files.sources:
        reads_many_random_files = source.shuffles and readers >= FAIR_FILES
        if not source.is_mixed and not reads_many_random_files:
            unfair_share += source.weight
    return unfair_share <= UNFAIR_SHARE_MAX


class LeasedStream:
    """An endless iterator over a learner's leases of a loader's files. It counts its own passes over the data.

    Args:
        loader: The script's loader.
        files: Its sources.
        length: Batches of this rank in a whole pass; 0 if that is unknown.
        seed: This learner's seed.
        leases: The learner's leases.
        epochs: Returns the length of the run in epochs; inf if only the script counts them, and 0 if nobody does.
        verify: Whether the files are compared with the run's.
    """

    def __init__(
        self,
        loader: Any,
        files: Files,
        length: int,
        seed: int,
        leases: Leases,
        epochs: Callable[[], float],
        *,
        verify: bool,
    ) -> None:
        self.loader = loader
        self.length = length
        self.names = [names_of(source.labels) for source in files.sources]
        """For each source, the hashes of its files' names."""
        self._given_length = length
        self._files = files
        self._seed = seed
        self._leases = leases
        self._epochs = epochs
        self._verify = verify and leases.setup.verifies
        self._main_source = max(range(len(self.names)), key=lambda index: files.sources[index].weight)
        """Index of the source that weighs most. The run's epochs are passes over this one."""
        self.batches = self._batches_of_all_sessions()

    def _batches_of_all_sessions(self) -> Generator[Any]:
        """Yield batches, and begin again whenever the leases are stale."""
        for start in itertools.count():
            is_uneven = not is_fair(self._files)
            opened = self._leases.open_files(
                self._named_sources(), self._files, is_uneven=is_uneven, verify=self._verify
            )
            with contextlib.closing(opened):
                yield from self._batches_until_stale(opened, start)

    def _batches_until_stale(self, opened: FileLeases, start: int) -> Iterator[Any]:
        readers = [self._readers_of(index, feeds, start) for index, feeds in enumerate(opened.feeds)]
        inputs = Inputs(readers, opened.serve)
        batches = iter(self._files.batches(inputs, self._seed_of(start)))
        with contextlib.closing(inputs):  # This happens first. The loader ends when `batches` is dropped.
            for count, batch in enumerate(batches, 1):
                length = opened.agree_on_length(self._estimated_length(readers[self._main_source], count))
                self.length = self._given_length or length
                yield batch
                if opened.is_stale():
                    return
        raise ConfigError("the loader has ended although its files are repeated; remove any limit on its length")

    def _estimated_length(self, readers: list[FileReader], batches: int) -> int:
        """Estimate this rank's batches in a whole pass, from the files that its `batches` so far have used."""
        feeds = [reader.feed for reader in readers if reader.feed.file_outputs]
        used_files = sum(feed.outputs / feed.file_outputs for feed in feeds)
        if not used_files:
            return 0
        all_files = len(self.names[self._main_source])
        return round(batches * all_files / (used_files * self._files.ranks))

    def _seed_of(self, *numbers: int) -> int:
        checksum = zlib.crc32(repr((self._seed, self._files.rank, *numbers)).encode())
        return checksum >> 2  # Some libraries add to a seed, and need the sum to fit into an int32.

    def _whole_epochs(self) -> int:
        """Return the run's epochs, rounded up. FILES_MAX only serves to make an infinite number finite."""
        return math.ceil(min(self._epochs(), FILES_MAX))

    def _named_sources(self) -> list[NamedSource]:
        setup = self._leases.setup
        named = []
        for index, source in enumerate(self._files.sources):
            if isinstance(source, IndexedSource) and setup.is_adopted and not setup.keeps_range_order:
                source.order_id = setup.order_id
            epochs = self._whole_epochs if index == self._main_source else lambda: 0
            named.append(NamedSource(source, self.names[index], epochs))
        return named

    def _readers_of(self, index: int, feeds: list[Feed], start: int) -> list[FileReader]:
        """Return the reader of one source for each worker."""
        source = self._files.sources[index]
        return [
            FileReader(source, feed, self._seed_of(start, index, worker), self._unleased_parts(index, worker))
            for worker, feed in enumerate(feeds)
        ]

    def _unleased_parts(self, index: int, worker: int) -> UnleasedParts:
        files = self._files
        source = files.sources[index]
        setup = self._leases.setup
        order = SourceOrder(self.names[index], setup.order_id, source.shuffles or setup.is_adopted)
        reader = files.rank * files.workers + worker
        can_divide = source.access is not FileAccess.WHOLE
        return UnleasedParts(order, reader, files.ranks * files.workers, can_divide=can_divide)


class _Paths(FileSource):
    """The `Files` of a list whose items the script reads by itself."""

    shuffles = True
    access = FileAccess.WHOLE
    workers = 1
    prefetched = 0

    def __init__(self, paths: Sequence[Any], rank: int, ranks: int) -> None:
        self._paths = paths
        self.rank = rank
        self.ranks = ranks
        self.labels = [str(path) if isinstance(path, str | int | os.PathLike) else "" for path in paths]
        self.sources: Sequence[FileSource] = [self]

    def chunks(self, part: Slice) -> Iterator[SampleChunk]:
        yield SampleChunk(end=1, samples=1, item=self._paths[part.file])
        yield SampleChunk(end=1)

    def checksum(self, file: int) -> int | None:
        """Return a checksum of bytes from the middle of a local file.

        Files of tokens may have equal headers and sizes.
        """
        if not os.path.isfile(self.labels[file]):
            return None
        with open(self.labels[file], "rb") as opened:
            size_bytes = opened.seek(0, os.SEEK_END)
            opened.seek(size_bytes // 2)
            return zlib.crc32(opened.read(PROBE_BYTES))

    def batches(self, inputs: Inputs, seed: int) -> Iterable[Any]:
        return inputs.samples(0)


def files[Item](paths: Sequence[Item], *, verify: bool = True) -> Iterator[Item]:
    """Yield files (or other items) without end. In each epoch, one rank of one learner gets each file.

    Pass the whole list on every rank, and read all of each file. A file counts as read when the loop asks for the next
    one. Files are known by their names, so they keep their position if others are added or removed. In a process
    without a learner, such as an evaluation script, the ranks divide one pass over the files.

    Args:
        paths: The files.
        verify: Set this to False to skip the comparison with the run's files.

    Raises:
        ConfigError: The list is too long, or the run has other files.
        DataUnreachableError: The list is empty, as when its disk is not mounted.
    """
    if len(paths) == 0:
        raise DataUnreachableError("atoll.files has no files; check their path, and that their disk is mounted")
    if len(paths) > FILES_MAX:
        raise ConfigError(f"atoll.files has {len(paths):,} files; give it 1 to {FILES_MAX:,}, or use atoll.Sampler")
    leases = newest_leases()
    if leases is None:
        positions = single_pass(iter(own_positions(len(paths), *place_of_process())))
    elif isinstance(leases, SoloData):
        own = own_positions(len(paths), leases.setup.rank, leases.setup.ranks)
        positions = leases.endless(own, lambda positions, _: positions)
    else:
        yield from _leased_paths(paths, leases, verify=verify)
        return
    for position in positions:
        yield paths[position]


def _leased_paths[Item](paths: Sequence[Item], leases: Leases, *, verify: bool) -> Iterator[Item]:
    own_files = _Paths(paths, leases.setup.rank, leases.setup.ranks)
    with contextlib.closing(leased_batches(own_files, verify=verify)) as leased:
        for path in leased:
            if isinstance(path, str | os.PathLike):
                leases.report_file(public_label(str(path)))
            yield path


def leased_batches(files: Files, *, verify: bool = True) -> Generator[Any]:
    """Yield the batches of the learner that joined last, without end."""
    leases = newest_leases()
    assert leases is not None, "call atoll.join first"
    with contextlib.ExitStack() as stack:
        for learner in running_learners():
            stack.enter_context(learner.record_errors())
        yield from LeasedStream(
            files, files, 0, leases.setup.seed(), leases, leases.setup.epochs, verify=verify
        ).batches
