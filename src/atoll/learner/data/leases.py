"""The interface between the readers of data and their learner. rank_data.py implements it.

A reader opens its source, takes leases from the result, and reports its progress.
"""

import multiprocessing
import os
import weakref
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from atoll.common.worker_state import inherited
from atoll.errors import ConfigError
from atoll.learner.data.feed import Feed
from atoll.learner.data.row_feed import RowFeed
from atoll.learner.data.sources import FileSource
from atoll.protocol.data_messages import DataSet, Fingerprint
from atoll.protocol.messages import Draw

LEARNER_PID = "atoll_learner_pid"
"""Key in `inherited()` by which a loader's workers recognize that their parent is a learner."""


class ReaderSetup(NamedTuple):
    """The facts about a run and a rank on which its readers depend."""

    order_id: str = ""
    is_adopted: bool = False
    """Whether plain training has read the beginning of the script's own order, so that rows must be shuffled."""
    keeps_range_order: bool = False
    """See `RunConfig.keeps_range_order`."""
    rank: int = 0
    """This rank's position among the `ranks` that read different batches."""
    ranks: int = 1
    has_one_process: bool = True
    seed: Callable[[], int] = lambda: 0
    """Returns the learner's seed."""
    epochs: Callable[[], float] = lambda: 0.0
    """Returns the length of the run in epochs; 0 if it has another unit."""
    rollbacks: Callable[[], int] = lambda: 0
    """Returns how often the run was rolled back. That changes on all ranks at the same step."""
    fingerprint: Callable[[Any], Fingerprint] = lambda dataset: ()
    """Returns the fingerprint of a data set whose loader is unknown."""
    verifies: bool = True
    """Whether the site's data is compared. It is not with private data, or with `--no-verify-data`."""


class Reading(NamedTuple):
    """The leased data that a rank has open."""

    has_files: bool
    has_rows: bool
    drawn_rows: int

    @property
    def is_divided(self) -> bool:
        return self.has_files or self.has_rows


class Readers(Protocol):
    """The processes that read a loader's files."""

    rank: int
    """Position of this process among the learner's ranks that read different data."""
    ranks: int
    workers: int
    """Processes of this rank that read; at least 1."""
    prefetched: int
    """Batches that these processes hold ready."""


class NamedSource(NamedTuple):
    source: FileSource
    names: list[int]
    """Hash of each file's name."""
    epochs: Callable[[], int]
    """Returns the passes over the source after which the run ends; 0 if it does not end with them."""


class FileLeases(NamedTuple):
    """The open sources of one loader."""

    feeds: list[list[Feed]]
    """For each source, the feed from which each worker takes its leases."""
    serve: Callable[[], None]
    """Fetches late leases. A reader in the rank's own process calls this while it waits."""
    is_stale: Callable[[], bool]
    """Returns whether the loader must begin again: for a new session, or because ranks got out of sync."""
    agree_on_length: Callable[[int], int]
    """Takes this rank's estimate of the batches in a pass, and returns rank 0's, so that all schedules are equal."""
    close: Callable[[], None]


class Leases(Protocol):
    """A learner, as its readers see it. All ranks that have a loader must call `open_*` and `agree` together."""

    @property
    def setup(self) -> ReaderSetup: ...

    @property
    def reading(self) -> Reading: ...

    def open_rows(self, dataset: DataSet, *, is_uneven: bool, first_row: int = 0) -> RowFeed:
        """Begin a pass over a data set, in place of any other. A stream cannot read rows before `first_row`.

        Raises:
            ConfigError: The syncer refuses the data set, or its length differs between ranks.
        """

    def open_files(
        self, sources: Sequence[NamedSource], readers: Readers, *, is_uneven: bool, verify: bool
    ) -> FileLeases:
        """Return the feeds of these sources, with their first leases. With `verify`, first data must be the plan's.

        Raises:
            ConfigError: The syncer refuses the sources, or their names differ between ranks.
        """

    def agree(self, number: int) -> int:
        """Return the number that rank 0 has passed."""

    def skipping(self, *, is_opening: bool = False) -> AbstractContextManager[None]:
        """Return a block for reading many batches at once. At its end, a rank waits for those that are in theirs."""

    def report_batch(self, passes: float, draw: Draw | None = None, *, is_uneven: bool = False) -> None:
        """Count a batch that the training loop receives. `DataUsage` explains the arguments."""

    def report_file(self, label: str) -> None:
        """Record the file that the script reads by itself."""


_newest: weakref.WeakValueDictionary[int, Leases] = weakref.WeakValueDictionary()
"""The leases of the learner that joined last. The key is the process id, so that a forked worker finds none."""


def activate(leases: Leases) -> None:
    """Let the readers of this process draw from these leases."""
    _newest[os.getpid()] = leases
    inherited()[LEARNER_PID] = os.getpid()


def deactivate(leases: Leases) -> None:
    """Let new readers work without a learner, as for an evaluation after the run."""
    if _newest.get(os.getpid()) is leases:
        del _newest[os.getpid()]
        inherited().pop(LEARNER_PID, None)


def newest_leases() -> Leases | None:
    """Return the leases of the learner that joined last, if any. Raises ConfigError in a worker of a learner."""
    leases = _newest.get(os.getpid())
    parent = multiprocessing.parent_process()
    is_worker = parent is not None and inherited().get(LEARNER_PID) == parent.pid
    if leases is None and is_worker:
        raise ConfigError("the run cannot divide data in a loader's workers; use atoll.files in the training process")
    return leases
