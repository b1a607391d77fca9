"""Reads one source without end, lease after lease, and publishes how far it has come (R48).

Shuffle buffers hold samples that are read, but not trained on. They run empty at the end of each pass, and only then is
it certain that a lease is finished. Within a pass, the offsets lag behind the reading by the size of these buffers.

If a file cannot be read, its piece ends there, and the reader reports that and goes on (R49).
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from atoll.errors import AtollError, ConfigError
from atoll.learner.data.feed import Feed
from atoll.learner.data.read_errors import public_error, public_label, unreadable_source
from atoll.learner.data.sources import Chunk, FileSource, Raw, Slice
from atoll.learner.machine.shared_files import ReadFailure
from atoll.protocol.file_messages import PARTS, READ, Access

_log = logging.getLogger("atoll")
LEAD_SAMPLES_MIN = 64
LEAD_SAMPLES_MAX = 2**14
UNLEASED_SAMPLES_MIN = 32
UNLEASED_SAMPLES_MAX = 2**14
"""Size of a pass without a lease. It doubles while the syncer stays away, because each pass fills the buffers anew."""
EARLY_SHARE = 0.5
"""Share of the samples above the offsets that counts toward the epoch. They would count twice after a kill."""
UNFINISHED_SHARE_MAX = 0.95
SURPLUS_SHARE = 0.25
"""Weight of leases beyond the run's last epoch. They must not end the run while others still read that epoch."""
BARREN_EPOCHS_MAX = 4
FAILED_FILES_MAX = 64
"""Files that may fail without an output between them. A learner that cannot make a batch cannot wait at a step."""
NAMED_FILES_MAX = 8


class FileReader:
    """One reader's samples of one source.

    Args:
        source: The files and their stages.
        feed: Where it gets its leases.
        seed: Equal on ranks that share their batches, and different for all other readers.
        readers: Number of the learner's readers.
    """

    def __init__(self, source: FileSource, feed: Feed, seed: int, readers: int) -> None:
        self.source = source
        self.feed = feed
        self._seed = seed
        self._readers = readers
        self._lock: Any = contextlib.nullcontext()
        """Becomes a lock in the process that reads, because a lock cannot be passed to a spawned worker."""
        self._unsafe: deque[tuple[int, int, int]] = deque()
        """For each chunk that may still be in a buffer: the samples up to its end, its piece, and its offset."""
        self._buffered = source.buffer_samples
        self._samples = self._open_pieces = self._want_at_pieces = 0
        self._ends = self._end_samples = 0
        self._done_files = self._done_outputs = self._counted_files = self._barren_files = 0.0
        self._worth = 1.0
        self._opened: list[Slice] = []
        """The pieces of this lease that the stages have begun to read."""
        self._failed_at: dict[int, int] = {}
        """The offsets at which some of them have failed, by their index."""
        self._failed_in_a_row: set[int] = set()
        self._avoided: set[int] = set()
        """Files that have failed, and are not read without a lease."""
        self._random_part = Slice(0)

    def samples(self, wait_for_lease: Callable[[Feed], None]) -> Iterator[Any]:
        """Yield the source's outputs. Raises ConfigError if it has none, and DataError if no file can be read."""
        feed = self.feed
        unleased = self._unleased_chunks()
        misses = 0
        self._lock = threading.Lock()  # a library may read the pieces in threads
        while True:
            if not misses:
                wait_for_lease(feed)
            parts, is_surplus = feed.begin_pass()
            if parts:
                misses = 0
                self._worth = SURPLUS_SHARE if is_surplus else 1.0
                yield from self._leased_pass(parts)
            else:
                yield from self._unleased_pass(unleased, misses)
                misses += 1
            if self._barren_files > BARREN_EPOCHS_MAX * len(self.source.labels):
                raise ConfigError("the loader has no batches; check its files and filters")

    def _outputs(self, raws: list[Raw]) -> Iterator[Any]:
        feed = self.feed
        before = self._samples
        for output in self.source.process(raws, self._seed + int(feed.started)):
            self._buffered = max(self._buffered, self._samples - before)
            before = self._samples
            feed.samples = before
            self._barren_files = 0.0
            feed.outputs += 1
            self._failed_in_a_row.clear()
            yield output

    # ------------------------------------------------------------ unreadable files

    def _chunks(self, index: int, part: Slice) -> Iterator[Chunk]:
        """Yield the chunks of a piece. If reading fails, they end early, without the chunk that marks the end."""
        offset = part.offset
        try:
            for chunk in self.source.chunks(part):
                offset = chunk.end
                yield chunk
        except AtollError:
            raise
        except Exception as error:
            self._fail(index, part._replace(offset=offset), error)

    def _fail(self, index: int, rest: Slice, error: Exception) -> None:
        """Report the rest of a piece as unreadable. Raises DataError if no other file works either."""
        label = self.source.labels[rest.file]
        with self._lock:
            self._failed_in_a_row.add(rest.file)
            is_hopeless = len(self._failed_in_a_row) >= min(len(self.source.labels), FAILED_FILES_MAX)
            if is_hopeless or not self.feed.has_room_for_failure:
                raise unreadable_source(label, error) from error
            _log.warning("cannot read %s (%s); it will be tried again", public_label(label), public_error(error))
            self._failed_at[index] = rest.offset
            self._avoided.add(rest.file)
            self._barren_files = 0.0
            self.feed.put_failure(ReadFailure(int(self.feed.started), index, rest.file, rest.offset))
            self.feed.wanted = self.feed.started

    def _blame(self, error: Exception, parts: Iterable[Slice]) -> int:
        """Return the file that a later stage could not decode. Any other error is raised, with the open files."""
        file = self.source.file_to_blame(error)
        if file is not None:
            return file
        if not isinstance(error, AtollError):
            labels = [public_label(self.source.labels[part.file]) for part in parts]
            error.add_note(f"The loader was reading {', '.join(labels[-NAMED_FILES_MAX:])}")
        raise error

    # ------------------------------------------------------------ with a lease

    def _leased_pass(self, parts: list[Slice]) -> Iterator[Any]:
        feed = self.feed
        first = self._samples
        files = sum(part.share for part in parts)
        count = 0
        self._open_pieces = len(parts)
        self._want_at_pieces = len(parts) // 2
        self._barren_files += files
        for count, output in enumerate(self._leased_outputs(parts), 1):
            safe = self._publish_offsets()
            if feed.file_outputs:
                done = max((safe - first) / feed.file_samples, EARLY_SHARE * min(files, count / feed.file_outputs))
                feed.read_files = self._counted_files + self._worth * min(done, UNFINISHED_SHARE_MAX * files)
            yield output
        self._unsafe.clear()
        feed.wanted = feed.started
        files = sum(self._read_share(index, part) for index, part in enumerate(parts))
        self._done_files = self._done_files + files
        self._done_outputs = self._done_outputs + count
        feed.file_outputs = self._done_outputs / self._done_files if self._done_files and feed.file_samples else 0.0
        feed.read_files = self._counted_files = self._counted_files + self._worth * files

    def _leased_outputs(self, parts: list[Slice]) -> Iterator[Any]:
        """Yield the outputs of a lease. If a stage cannot decode one file, begin the stages again for the others."""
        self._opened = []
        self._failed_at = {}
        rests = dict(enumerate(parts))
        while rests:
            try:
                yield from self._outputs([partial(self._raw, index, rest) for index, rest in rests.items()])
                return
            except Exception as error:
                file = self._blame(error, self._opened)
                if all(rest.file != file for rest in rests.values()):
                    raise
                rests = self._rests_without(file, rests, error)

    def _rests_without(self, file: int, parts: dict[int, Slice], error: Exception) -> dict[int, Slice]:
        """Report the pieces of one file, and return the unread rests of the others. The buffers are lost."""
        self._unsafe.clear()
        rests = {}
        for index, part in parts.items():
            rest = part._replace(offset=max(part.offset, self.feed.offsets[index]))
            if rest.file == file:
                self._fail(index, rest, error)
            elif rest.offset != READ and index not in self._failed_at:
                rests[index] = rest
        return rests

    def _read_share(self, index: int, part: Slice) -> float:
        """Estimate how much of a file the finished pass has read for this piece."""
        length = max(1.0, self.feed.file_samples)
        end = min(length, self._failed_at.get(index, length))
        return part.share * max(0.0, end - part.offset) / length

    def _raw(self, index: int, part: Slice) -> Iterator[Any]:
        """Yield the items of a piece. It is read a few steps ahead, so that its end is known early."""
        ahead = deque[Chunk]()
        samples = 0
        self._opened.append(part)
        for chunk in self._chunks(index, part):
            if not chunk.samples:
                self._ended(chunk.end)
                break
            ahead.append(chunk)
            samples += chunk.samples
            while samples > min(max(LEAD_SAMPLES_MIN, self.feed.lead_samples), LEAD_SAMPLES_MAX):
                samples -= ahead[0].samples
                yield self._entered(index, ahead.popleft())
        while ahead:
            chunk = ahead.popleft()
            if not ahead and index not in self._failed_at:
                chunk = chunk._replace(end=READ)
            yield self._entered(index, chunk)

    def _entered(self, index: int, chunk: Chunk) -> Any:
        with self._lock:
            self._samples += chunk.samples
            self._unsafe.append((self._samples, index, chunk.end))
        return chunk.item

    def _ended(self, file_samples: int) -> None:
        """Record the end of a piece, and ask for the next lease when half of the pieces have ended."""
        with self._lock:
            self._ends = self._ends + 1
            self._end_samples = self._end_samples + file_samples
            self.feed.file_samples = self._end_samples / self._ends
            self._open_pieces -= 1
            if self._open_pieces <= self._want_at_pieces:
                self.feed.wanted = self.feed.started

    def _publish_offsets(self) -> int:
        """Return the number of samples that have most likely left the buffers."""
        safe = self._samples - self._buffered
        while self._unsafe and self._unsafe[0][0] <= safe:
            _, index, offset = self._unsafe.popleft()
            self.feed.offsets[index] = offset
        return safe

    # ------------------------------------------------------------ without a lease

    def _unleased_pass(self, chunks: Iterator[Chunk], misses: int) -> Iterator[Any]:
        """Read any samples for a short while. misses: such passes in a row before this one."""
        feed = self.feed
        size = min(UNLEASED_SAMPLES_MIN << min(misses, 32), UNLEASED_SAMPLES_MAX)
        feed.wanted = feed.started
        stop = self._samples + (1 if self.source.access is Access.WHOLE else size)

        def raw() -> Iterator[Any]:
            while self._samples < stop and (chunk := next(chunks)).samples:
                self._samples += chunk.samples
                feed.unleased_samples += chunk.samples
                yield chunk.item

        try:
            for output in self._outputs([raw]):
                if misses > 1 and feed.file_outputs:  # the learner is offline, and the run's epochs must go on
                    feed.read_files = self._counted_files = self._counted_files + self._worth / feed.file_outputs
                yield output
        except Exception as error:
            file = self._blame(error, [self._random_part])
            self._fail(0, Slice(file), error)

    def _unleased_chunks(self) -> Iterator[Chunk]:
        """Yield the chunks of random pieces, and an empty one after a piece that has none."""
        chance = random.Random(self._seed)
        while True:
            part = self._random_part = self._choose_part(chance)
            self._barren_files += part.share
            found = False
            for chunk in self._chunks(0, part):
                if part.file in self._avoided:
                    break
                if chunk.samples or not found:
                    found = True
                    yield chunk

    def _choose_part(self, chance: random.Random) -> Slice:
        files = len(self.source.labels)
        if len(self._avoided) == files:  # Some may have been repaired.
            self._avoided.clear()
        shares = 1 if self.source.access is Access.WHOLE else min(PARTS, math.ceil(self._readers / files))
        share = chance.randrange(shares)
        file = chance.randrange(files)
        while file in self._avoided:
            file = chance.randrange(files)
        return Slice(file, share * PARTS // shares, (share + 1) * PARTS // shares)
