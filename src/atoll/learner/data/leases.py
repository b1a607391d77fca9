"""Requests rows of the shared data set from the syncer, for the sampler."""

from __future__ import annotations

import numbers
import os
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

from atoll.errors import ConfigError
from atoll.learner.machine.shared_rows import NEW_SESSION, SharedRows
from atoll.learner.process.agent_client import AgentClient
from atoll.protocol.agent_messages import FromLearner, MessageReceived
from atoll.protocol.messages import DATA_WEIGHT_MAX, DATA_WEIGHT_MIN, RowsGranted

FIRST_ROWS_S = 20.0
"""Longest wait of the first batch for its rows."""
NEXT_LEASE_S = 1.0
"""Longest wait for a lease of files, which is late only if the last one was over within a step or two."""
WAKE_S = 0.25
_newest: weakref.WeakValueDictionary[int, Leases] = weakref.WeakValueDictionary()
"""The learner that joined last, by process id: a forked loader worker has none."""


class DataChoice(NamedTuple):
    """The arguments `shared` and `data_weight` of `atoll.join`. A weight of 0 means that none was given."""

    shared: bool = True
    weight: float = 0.0


def data_choice_of(shared: object, weight: object) -> DataChoice:
    """Check the arguments `shared` and `data_weight`. Raises ConfigError."""
    if not isinstance(shared, bool):
        raise ConfigError(f"shared={shared!r:.60} must be True or False")
    if weight is None:
        return DataChoice(shared)
    is_number = isinstance(weight, numbers.Real) and not isinstance(weight, bool)
    if not is_number or not DATA_WEIGHT_MIN <= cast(float, weight) <= DATA_WEIGHT_MAX:
        raise ConfigError(
            f"data_weight={weight!r:.60} must be a number between {DATA_WEIGHT_MIN:g} and {DATA_WEIGHT_MAX:g}, such "
            "as len(dataset)"
        )
    if shared:
        raise ConfigError(f"data_weight={weight} is for private data; also pass shared=False, or omit it")
    return DataChoice(shared, float(cast(float, weight)))


class Leases:
    """The rows that a learner may read, and the kind of data that it reports to the syncer."""

    run_id, rank, ranks = "", 0, 1
    """`rank` and `ranks` count only ranks that read different batches."""
    has_one_process = True

    def __init__(self) -> None:
        self.rows = SharedRows()
        self.drawn = 0
        """Index after the newest row that the sampler has drawn, counted over all ranks."""
        self.uneven = False
        """Whether the data is not shuffled row by row, so that this learner may read one kind of it for a while."""
        self.choice = DataChoice()
        self.has_private_loader = False
        """Whether `batches` was called with shared=False."""
        self.private, self.weight = False, 0.0
        self.loader_passes: float | None = None
        """Batches from `batches` since the last step, in passes over the loader; None without a loader."""
        self.surplus = False
        """Whether the learner reads files from beyond the run's last epoch."""
        self.steps = 0
        """Number of calls of `stepped`."""
        self._taken_rows = 0

    @property
    def counts_passes(self) -> bool:
        """Whether Atoll sees the data that the script reads."""
        return self.loader_passes is not None or bool(self.rows.dataset_rows)

    def take_passes(self) -> float:
        """Return the data that was read since the last call, in passes."""
        rows, self._taken_rows = self.rows.received - self._taken_rows, self.rows.received
        if not self.loader_passes:  # the script may use the sampler directly
            return rows / self.rows.dataset_rows if rows and self.rows.demand is None else 0.0
        passes, self.loader_passes = self.loader_passes, 0.0
        return passes

    def add_passes(self, passes: float) -> None:
        """Count data that the training loop receives from a loader."""
        self.loader_passes = (self.loader_passes or 0.0) + passes

    def share(self, dataset_rows: int) -> None:
        """Return when rows of a data set of this length are leased. Raises ConfigError if it is not the run's."""
        if self.rows.dataset_rows not in (0, dataset_rows):
            raise ConfigError(
                f"this learner already shares a data set of {self.rows.dataset_rows:,} rows, and this one has "
                f"{dataset_rows:,}; a run shares one data set, so loop over the other loader directly"
            )
        self.rows.dataset_rows = dataset_rows
        if self.rows.waiting:
            self.wait_for_rows()
        if self.rows.fault:
            raise ConfigError(self.rows.fault)

    def wait_for_rows(self) -> None:
        """Return when the first rows are leased, or after some seconds without an answer."""

    def wait_for_lease(self) -> None:
        """Wait a moment for more rows if none is left. Several ranks cannot, because they talk only at steps."""

    def declare(self) -> None:
        """Set the kind of data, at the first step. A private loader beside a shared one does not count."""
        self.private = not self.choice.shared or (self.has_private_loader and not self.rows.dataset_rows)
        self.weight = self.choice.weight

    def granted(self, answer: RowsGranted) -> None:
        """Process an answer from the syncer."""
        self.rows.granted(answer)

    def begin_session(self) -> None:
        """Continue in a new session, on all ranks after the same answers."""
        self.granted(NEW_SESSION)


class FollowerData(Leases):
    """The leases of a follower rank, which receives them from rank 0."""

    has_one_process = False

    def __init__(self, run_id: str, rank: int, ranks: int, receive: Callable[[], Sequence[RowsGranted]]) -> None:
        """receive: waits for the first leases from rank 0."""
        super().__init__()
        self.run_id, self.rank, self.ranks = run_id, rank, ranks
        self._receive = receive
        _newest[os.getpid()] = self

    def stepped(self) -> None:
        """Count the rows that the training loop has received."""
        self.steps += 1
        self.rows.stepped(self.drawn, time.monotonic_ns())

    def wait_for_rows(self) -> None:
        for answer in self._receive():
            self.rows.granted(answer)


class LeasedData(Leases):
    """The leases of a learner with one process, or of rank 0."""

    def __init__(self, run_id: str, client: AgentClient) -> None:
        super().__init__()
        self.run_id = run_id
        self.send_first: Callable[[tuple[RowsGranted, ...]], None] | None = None
        """Sends the first leases to the other ranks; None without other ranks."""
        self._answers: list[RowsGranted] = []
        self._client = client
        _newest[os.getpid()] = self

    def stepped(self) -> None:
        """Count the rows that the training loop has received, and request more in time."""
        self.steps += 1
        if self.rows.dataset_rows:
            now_ns = time.monotonic_ns()
            self.rows.stepped(self.drawn, now_ns)
            self._ask(now_ns)

    def _ask(self, now_ns: int) -> None:
        request = self.rows.request(now_ns)
        if request is not None:
            self._client.send(FromLearner(request))

    def granted(self, answer: RowsGranted) -> None:
        super().granted(answer)
        if self.send_first is not None:
            self._answers.append(answer)

    def take_answers(self) -> tuple[RowsGranted, ...]:
        """Return the answers that the other ranks have not received."""
        answers, self._answers = tuple(self._answers), []
        return answers

    def wait_for_rows(self) -> None:
        """Return when the first rows are leased. Other messages are handled at the next step."""
        self._wait_while(lambda: self.rows.waiting, FIRST_ROWS_S)
        if self.send_first is not None:
            self.send_first(self.take_answers())

    def wait_for_lease(self) -> None:
        if self.has_one_process:
            self._wait_while(lambda: self.rows.is_exhausted, NEXT_LEASE_S)

    def _wait_while(self, condition: Callable[[], bool], timeout_s: float) -> None:
        others: list[Any] = []
        give_up_s = time.monotonic() + timeout_s
        while condition() and time.monotonic() < give_up_s:
            self._ask(time.monotonic_ns())
            for item in self._client.wait(WAKE_S):
                if isinstance(item, MessageReceived) and isinstance(item.message, RowsGranted):
                    self.granted(item.message)
                else:
                    others.append(item)
        self._client.put_back(others)


def newest_reader() -> Leases:
    """Return the learner that joined last. Raises ConfigError if none has."""
    reader = _newest.get(os.getpid())
    if reader is None:
        raise ConfigError(
            "the data is shared among learners, but this process has none; call atoll.join first, and read the data in "
            "the training process, not in a loader's workers"
        )
    return reader
