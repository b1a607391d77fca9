"""The interface between a source of files and the code that leases them. Each library has an adapter for it."""

from __future__ import annotations

import hashlib
import math
import os
import re
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from atoll.protocol.file_messages import NAME_BYTES, PARTS, Access

GOLDEN = (math.sqrt(5) - 1) / 2
Raw = Callable[[], Iterator[Any]]
"""Yields the items of one piece, as the library has read them from the file."""


class Slice(NamedTuple):
    """Parts `start` to `stop` of a source's file with this index, without its first `offset` samples."""

    file: int
    start: int = 0
    stop: int = PARTS
    offset: int = 0

    @property
    def share(self) -> float:
        """Size of its parts, in files."""
        return (self.stop - self.start) / PARTS

    def holds(self, index: Any) -> Any:
        """Return whether it holds the file's sample of this index; for an array of them, a mask."""
        part = index * GOLDEN % 1 * PARTS  # these parts are evenly spread, however many samples there are
        return (self.start <= part) & (part < self.stop) & (self.offset <= index)


class Chunk(NamedTuple):
    """One item of a file: a sample, or a small table of them. end: the index after its last sample."""

    end: int
    samples: int = 0
    item: Any = None


class FileSource:
    """A list of files, and the stages that turn their samples into those of the training."""

    labels: Sequence[str] = ()
    """Path or URL of each file."""
    weight = 1.0
    """Its share of a mix."""
    width = 1
    """Number of files that it reads at once."""
    buffer_samples = 0
    """Size of a shuffle buffer that fills only gradually. The reader measures any other."""
    shuffles = False
    """Whether its files may be read in any order."""
    is_mixed = False
    """Whether each of its files holds samples from all over the source."""
    access = Access.SEQUENTIAL

    def chunks(self, part: Slice) -> Iterator[Chunk]:
        """Yield the samples that a slice holds. End with a chunk without samples, whose `end` is the file's length."""
        raise NotImplementedError

    def process(self, raws: list[Raw], seed: int) -> Iterator[Any]:
        """Shuffle, decode and tokenize the items of some pieces."""
        return in_turns(raws, self.width)

    def checksum(self, file: int) -> int | None:
        """Return a checksum of a file's first sample; None if there is none."""
        return None

    def verify(self, file: int) -> None:
        """Read a whole file, and raise the error that a reader would get."""
        for _ in self.chunks(Slice(file)):
            pass

    def file_to_blame(self, error: Exception) -> int | None:
        """Return the file that `process` could not decode; None if its error may be a bug in the script."""
        return None


class IndexedSource(FileSource):
    """Files with random access, of which a reader reads only the samples that it keeps."""

    access = Access.RANDOM

    def length(self, file: int) -> int:
        """Return the number of samples in a file."""
        raise NotImplementedError

    def read(self, file: int, indices: np.ndarray) -> Iterable[Any]:
        """Yield these samples of a file; None for one that a filter drops."""
        raise NotImplementedError

    def chunks(self, part: Slice) -> Iterator[Chunk]:
        length = self.length(part.file)
        if len(held := np.flatnonzero(part.holds(np.arange(length)))):
            samples = zip(held.tolist(), self.read(part.file, held), strict=True)
            yield from (Chunk(index + 1, 1, sample) for index, sample in samples if sample is not None)
        yield Chunk(length)


def in_turns(raws: list[Raw], width: int) -> Iterator[Any]:
    """Yield the items of some pieces, of which `width` are open at a time."""
    waiting = (raw() for raw in raws)
    pieces = deque(islice(waiting, width))
    while pieces:
        for item in pieces[0]:
            yield item
            pieces.rotate(-1)
            break
        else:
            pieces.popleft()
            pieces.extend(islice(waiting, 1))


def chunks_of(samples: Iterator[Any], part: Slice) -> Iterator[Chunk]:
    """Implement `FileSource.chunks` for a file that yields all its samples."""
    end = 0
    for end, sample in enumerate(samples, 1):
        if part.holds(end - 1):
            yield Chunk(end, 1, sample)
    yield Chunk(end)


def names_of(labels: Sequence[str]) -> list[int]:
    """Return a hash for each file that is the same on all sites, and stays if other files are added or removed.

    It omits the query of a URL, and the folder unless another file has the same name.
    """
    paths = [re.sub(r"\?\S*|(?<=::).*/", "", label) for label in labels]
    bases = Counter(map(os.path.basename, paths))
    root = len(os.path.dirname(os.path.commonprefix(paths)))  # noqa: RUF071  (`commonpath` would rewrite URLs)
    found = []
    seen = Counter[str]()
    for path in paths:
        name = os.path.basename(path) if bases[os.path.basename(path)] == 1 else path[root:].lstrip("/")
        seen[name] += 1  # a list may repeat a file to give it more weight
        text = f"{name} {seen[name]}".encode(errors="replace")
        found.append(int.from_bytes(hashlib.blake2b(text, digest_size=NAME_BYTES).digest()))
    return found
