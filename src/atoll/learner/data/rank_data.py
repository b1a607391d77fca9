"""The leases that one rank holds. Its readers see them as `Leases`, and the learner reports steps and sessions here.

site_data.py adds the requests to the syncer on rank 0, and passes the answers on to the other ranks.
"""

import itertools
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from atoll.learner.data.feed import WAIT_POLL_S, Feed
from atoll.learner.data.file_feeds import LEAD_STEPS, FileFeeds, OwnFeed
from atoll.learner.data.leases import FileLeases, NamedSource, Readers, ReaderSetup, Reading, deactivate
from atoll.learner.data.row_feed import RowFeed
from atoll.learner.data.source_description import describe_source
from atoll.learner.data.unreadable_files import UnreadableFiles
from atoll.learner.data.usage import DataUsage
from atoll.learner.machine.lease_requests import FIRST_KEY, FeedId, LeaseRequests
from atoll.learner.machine.shared_files import FeedState, SharedFiles
from atoll.learner.machine.shared_rows import NewSession, RowLease, RowSegment, RowUpdate, SharedRows
from atoll.protocol.data_messages import DataGranted, DataRequest, DataSet
from atoll.protocol.messages import Draw


class RankData:
    """Implements `Leases`. Without a subclass, no reader waits for a lease."""

    requests: LeaseRequests | None = None
    """The requests of all ranks; None on all ranks but the first."""
    files: SharedFiles | None = None
    """The leases of files for all ranks; None on all ranks but the first."""

    def __init__(self, setup: ReaderSetup = ReaderSetup()) -> None:  # noqa: B008  (A tuple cannot change.)
        self.setup = setup
        self.usage = DataUsage()
        self.rows = SharedRows()
        self.feeds = FileFeeds()
        self.lock = threading.RLock()
        """Guards the leases, because other threads serve waiting readers."""
        self.steps = 0
        self.skip_together: Callable[..., AbstractContextManager[None]] = lambda is_opening: nullcontext()
        """Implements `skipping` over the links between the ranks, if there are any."""
        self._keys = itertools.count(FIRST_KEY)
        """Yields the number that identifies each newly opened source."""
        self._unreadable = UnreadableFiles()
        self._restarts = 0
        """How often the readers of files had to drop their leases."""
        self._own_stream_batches = 0
        self._stream_batches = 0
        """Rank 0's estimate of the batches in a pass over the files, at the last step boundary."""
        self._taken_rows = 0
        self._is_retired = False

    # ------------------------------------------------------------ readers

    @property
    def reading(self) -> Reading:
        return Reading(bool(self.feeds.feeds), self.rows.dataset is not None, self.rows.drawn)

    def open_rows(self, dataset: DataSet, *, is_uneven: bool, first_row: int = 0) -> RowFeed:
        self.usage.is_uneven = is_uneven
        with self.lock:
            is_new = dataset != self.rows.dataset
            if is_new:
                self.rows.open(next(self._keys), dataset, first_row)
        if is_new:
            self._wait_for_first_leases(self.rows.key, dataset.rows)
        with self.lock:
            return RowFeed(self.rows, self.setup.order_id, self._segment_at)

    def _segment_at(self, index: int) -> RowSegment:
        """Return the positions from this index on. If their lease is late, wait for it."""
        while True:
            with self.lock:
                self.rows.require(index + 1)
                if self.rows.is_starving and self.feeds.is_closed:
                    self.rows.apply(self.rows.without_lease())
                if index < self.rows.stop:
                    return self.rows.segment_from(index)
            self.serve_waiting_readers()
            if self.rows.is_starving:
                time.sleep(WAIT_POLL_S)

    def open_files(
        self, sources: Sequence[NamedSource], readers: Readers, *, is_uneven: bool, verify: bool
    ) -> FileLeases:
        self.usage.is_uneven = is_uneven
        restarts = self._restarts
        keys = [next(self._keys) for _ in sources]
        by_epochs = any(named.epochs() for named in sources)
        feeds = [
            [Feed(len(named.names), is_run_by_epochs=by_epochs) for _ in range(readers.workers)] for named in sources
        ]
        try:
            self._list_sources(keys, sources, readers, is_checked=verify and keys[0] == FIRST_KEY)
            for key, named, source_feeds in zip(keys, sources, feeds, strict=True):
                self._add_feeds(key, named, source_feeds, readers)
            name_sums = [sum(named.names) for named in sources]
            self._wait_for_first_leases(keys[0], zlib.crc32(repr(name_sums).encode()))
        except BaseException:
            self._close_files(keys)
            raise
        return FileLeases(
            feeds,
            serve=self.serve_waiting_readers,
            is_stale=lambda: self._restarts != restarts,
            agree_on_length=self._agree_on_length,
            close=partial(self._close_files, keys),
        )

    def _list_sources(
        self, keys: list[int], sources: Sequence[NamedSource], readers: Readers, *, is_checked: bool
    ) -> None:
        """Let the next request list the sources of a mix. The syncer must get them together, to compare the mix."""
        if self.files is None:
            return
        total_weight = sum(named.source.weight for named in sources) or 1.0
        descriptions = []
        for key, named in zip(keys, sources, strict=True):
            description = describe_source(key, named.source, _indices_of(named), readers.ranks * readers.workers)
            descriptions.append(description._replace(weight=description.weight / total_weight, is_checked=is_checked))
        with self.lock:
            for description, named in zip(descriptions, sources, strict=True):
                self.files.open(description, named.epochs)
                self._unreadable.open(description.key, named.source, named.names)

    def _add_feeds(self, key: int, named: NamedSource, feeds: list[Feed], readers: Readers) -> None:
        """Ask for the first leases of a source, which has one of these feeds for each worker."""
        indices = _indices_of(named)
        for worker, feed in enumerate(feeds):
            own = OwnFeed(
                feed=feed,
                files=indices,
                lead_steps=LEAD_STEPS * readers.workers,  # Workers take turns, so each of n serves every n-th step.
                first_step=self.steps,
                counts_epochs=named.epochs() > 0,
                read_files=deque([0.0], maxlen=readers.prefetched + 1),
            )
            with self.lock:
                self.feeds.add(FeedId(key, readers.rank * readers.workers + worker), own)

    def _agree_on_length(self, own_batches: int) -> int:
        self._own_stream_batches = own_batches
        return self._stream_batches

    def _close_files(self, keys: Sequence[int]) -> None:
        if self._is_retired:  # A script's reader may be closed as late as Python's exit, when imports are gone.
            return
        with self.lock:
            self.feeds.remove_sources(keys)
            if self.files is not None:
                for key in keys:
                    self.files.close(key)
                    self._unreadable.close(key)

    def agree(self, number: int) -> int:
        return number

    def skipping(self, *, is_opening: bool = False) -> AbstractContextManager[None]:
        return self.skip_together(is_opening=is_opening)

    def report_batch(self, passes: float, draw: Draw | None = None, *, is_uneven: bool = False) -> None:
        self.usage.loader_passes = (self.usage.loader_passes or 0.0) + passes
        self.usage.draw = draw
        self.usage.is_uneven |= is_uneven

    def report_file(self, label: str) -> None:
        self.usage.script_file = label

    def _wait_for_first_leases(self, key: int, identity: int) -> None:
        """Return when a new source has its leases. `identity` is its length or checksum, which ranks compare."""

    def serve_waiting_readers(self) -> None:
        """Get leases for the readers that wait for one. Any thread may call this in the middle of a step.

        It never blocks, because the thread that has the lock may be waiting for the caller's thread to end.
        """
        if not self.lock.acquire(blocking=False):
            return
        try:
            if not self.feeds.is_closed:
                self._serve_waiting(self.feeds.collect_waiting(self.steps, time.monotonic()))
        finally:
            self.lock.release()

    def _serve_waiting(self, states: list[FeedState]) -> None:
        """Serve this rank's sampler if it waits, and its readers of files with these states."""
        if self.rows.is_starving:
            self._update_rows(self.rows.without_lease())

    # ------------------------------------------------------------ the learner

    @property
    def counts_passes(self) -> bool:
        """Whether Atoll sees the data that the script reads."""
        return self.usage.loader_passes is not None or self.reading.is_divided

    @property
    def is_site_divided(self) -> bool:
        """Whether the learner reads leased data. After a step, all ranks agree on this, also those without a loader."""
        return self.reading.is_divided

    @property
    def surplus(self) -> bool:
        """Whether the learner reads files from beyond the run's last epoch."""
        return self.files is not None and self.files.is_surplus

    def take_passes(self) -> float:
        """Return the data that was read since the last call, in passes."""
        rows = self.rows.received - self._taken_rows
        self._taken_rows = self.rows.received
        file_passes = self.files.take_passes() if self.files is not None else 0.0
        if self.usage.loader_passes:
            passes = self.usage.loader_passes
            self.usage.loader_passes = 0.0
            return passes
        # The script uses `atoll.Sampler` or `atoll.files` without `learner.batches`.
        if rows and self.rows.dataset is not None:
            return rows / self.rows.length
        return file_passes

    def start_requests(self) -> None:
        """Let this rank request the leases of a new session."""
        self.requests = LeaseRequests()
        self.rows.requests = self.requests
        self.files = SharedFiles(self.requests)

    def next_request(self, now_ns: int) -> DataRequest | None:
        """Return the request that is due, if there is one."""
        if self.requests is None:
            return None
        self.requests.is_private = not self.usage.choice.shared
        self.rows.ask_if_low()
        return self.requests.request(now_ns)

    def receive(self, answer: DataGranted) -> None:
        """Process an answer from the syncer."""
        if self.requests is None or self.files is None:
            return
        for grant in self.requests.receive(answer):
            if grant.feed.key == self.rows.key:
                self._update_rows(RowLease(grant.feed.key, grant.pieces, answer.growth))
            else:
                self.files.unassigned.append(grant)

    def begin_session(self) -> None:
        """Continue in a new session, without the leases of the old one."""
        self.start_requests()
        self._update_rows(NewSession(self.rows.drawn))

    def _update_rows(self, update: RowUpdate) -> None:
        self.rows.apply(update)
        if isinstance(update, NewSession):
            self._restarts += 1

    def retire(self) -> None:
        """End the learner's use of the data."""
        self._is_retired = True
        deactivate(self)


def _indices_of(named: NamedSource) -> dict[int, int]:
    """Return the index of each file, by the hash of its name."""
    return {name: file for file, name in enumerate(named.names)}
