"""Requests rows and files of the shared data from the syncer, and passes the answers on to all ranks.

`Leases` is what samplers and loaders use. `LeasedData` adds the requests, on the rank that has the agent, and
`FollowerData` receives that rank's answers on all others.
"""

from __future__ import annotations

import itertools
import logging
import multiprocessing
import numbers
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar, cast

from atoll.errors import ConfigError
from atoll.learner.data.file_feeds import FileFeeds
from atoll.learner.data.unreadable_files import UnreadableFiles
from atoll.learner.machine.lease_requests import LeaseRequests
from atoll.learner.machine.shared_files import Assignment, FeedState, SharedFiles
from atoll.learner.machine.shared_rows import NewSession, RowLease, SharedRows
from atoll.learner.process.agent_client import AgentClient
from atoll.protocol.agent_messages import FromLearner, MessageReceived
from atoll.protocol.data_messages import DataGranted, DataRequest
from atoll.protocol.messages import DATA_WEIGHT_MAX, DATA_WEIGHT_MIN, Draw

Verdict = TypeVar("Verdict", bool, int)
_log = logging.getLogger("atoll")
FIRST_ROWS_S = 20.0
"""Longest wait of the first batch for its rows."""
WAKE_S = 0.25
SAME_ON_RANKS = (
    "Atoll divides the data among the ranks, so remove the script's own division by rank. If each site has its own "
    "data, use learner.batches(loader, shared=False)"
)
LEARNER_PID = "ATOLL_LEARNER_PID"
"""Environment variable by which a loader's workers recognize that their parent is a learner."""
_newest: weakref.WeakValueDictionary[int, Leases] = weakref.WeakValueDictionary()
"""The leases of the learner that joined last. The key is the process id, so that a forked worker finds none."""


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


class Answers(NamedTuple):
    """New leases, as rank 0 sends them to the others."""

    new_session: NewSession | None = None
    """If this is set, it precedes the leases."""
    rows: tuple[RowLease, ...] = ()
    files: tuple[Assignment, ...] = ()
    fault: str | None = None
    """Why the learner cannot share its data."""
    stream_batches: int = 0
    """Rank 0's estimate of the batches in a pass over the files."""
    must_restart: bool = False
    """Whether all ranks must begin their streams again, because they no longer read the same samples."""


NO_ANSWERS = Answers()


class Leases:
    """The data that a learner may read, and the kind of data that it reports to the syncer."""

    order_id = ""
    is_adopted = False
    """Whether plain training has read the beginning of the script's own order, so that rows must be shuffled."""
    keeps_range_order = False
    """See `RunConfig.keeps_range_order`."""
    rank = 0
    """This rank's position among the ranks that read different batches."""
    ranks = 1
    """Number of ranks that read different batches."""
    has_one_process = True
    own_stream_batches = 0
    """This rank's estimate of the batches in a pass over the files."""
    requests: LeaseRequests | None = None
    """The requests of all ranks; None on all ranks but the first."""
    draw: Draw | None = None
    """The order of the training loader, if other learners may read the same samples in another one."""

    def __init__(self) -> None:
        self.rows = SharedRows()
        self.files: SharedFiles | None = None
        """The leases of files for all ranks; None on all ranks but the first."""
        self.feeds = FileFeeds()
        self.lock = threading.RLock()
        """Guards `files`, `feeds` and `unreadable`, because other threads serve waiting readers."""
        self.keys = itertools.count()
        """Yields the number that identifies each newly opened source."""
        self.stream_batches = 0
        """`own_stream_batches` of rank 0. Schedules use this value, so that all ranks have the same learning rate."""
        self.restarts = 0
        """How often the streams had to drop their leases: for a new session, or because ranks got out of sync."""
        self.unreadable = UnreadableFiles()
        self.script_file: str | None = None
        """The newest file from `atoll.files`. The script reads it, so Atoll cannot see whether that fails."""
        self.seed: Callable[[], int] = lambda: 0
        """Returns the learner's seed."""
        self.epochs: Callable[[], float] = lambda: 0.0
        """Returns the length of the run in epochs; 0 if it has another unit."""
        self.drawn = 0
        """Index after the newest row that the sampler has drawn, counted over all ranks."""
        self.uneven = False
        """Whether this learner's batches may be unrepresentative of the whole data set.

        For example, the learner may read one file about one topic for a long time. Reports carry this flag to the
        syncer, which considers it when it compares learners.
        """
        self.choice = DataChoice()
        self.has_private_loader = False
        """Whether `batches` was called with shared=False."""
        self.private = False
        """Whether the learner reports its data as its own. `decide_privacy` sets this."""
        self.weight = 0.0
        self.loader_passes: float | None = None
        """Passes over the loader that `learner.batches` has yielded since the last step; None without a loader."""
        self.steps = 0
        """Number of calls of `record_step`."""
        self._taken_rows = 0
        self._is_retired = False

    def activate(self) -> None:
        """Let the readers of this process draw from these leases."""
        _newest[os.getpid()] = self
        os.environ[LEARNER_PID] = str(os.getpid())

    def retire(self) -> None:
        """Let new readers work without a learner, as for an evaluation after the run."""
        self._is_retired = True
        if _newest.get(os.getpid()) is self:
            del _newest[os.getpid()]
            os.environ.pop(LEARNER_PID, None)

    @property
    def is_divided(self) -> bool:
        """Whether the learner reads leased data."""
        return bool(self.rows.dataset_rows or self.feeds.feeds)

    @property
    def counts_passes(self) -> bool:
        """Whether Atoll sees the data that the script reads."""
        return self.loader_passes is not None or self.is_divided

    @property
    def surplus(self) -> bool:
        """Whether the learner reads files from beyond the run's last epoch."""
        return self.files is not None and self.files.is_surplus

    def take_passes(self) -> float:
        """Return the data that was read since the last call, in passes."""
        rows = self.rows.received - self._taken_rows
        self._taken_rows = self.rows.received
        file_passes = self.files.take_passes() if self.files is not None else 0.0
        if self.loader_passes:
            passes = self.loader_passes
            self.loader_passes = 0.0
            return passes
        # The script uses `atoll.Sampler` or `atoll.files` without `learner.batches`.
        if rows and self.rows.dataset_rows:
            return rows / self.rows.dataset_rows
        return file_passes

    def add_passes(self, passes: float) -> None:
        """Count data that the training loop receives from a loader."""
        self.loader_passes = (self.loader_passes or 0.0) + passes

    def share(self, dataset_rows: int) -> None:
        """Use a shared data set of this length, and wait for its first lease.

        Raises ConfigError if the syncer refuses.
        """
        if self.rows.dataset_rows not in (0, dataset_rows):
            self.rows.switch()
        if self.rows.key is None:
            self.rows.key = next(self.keys)
            self.rows.dataset_rows = dataset_rows
        if self.rows.waiting:
            self.wait_for_rows()

    def wait_for_rows(self) -> None:
        """Return when the first rows are leased, or after some seconds without an answer.

        Raises:
            ConfigError: The syncer refuses the data set, or its length differs between ranks.
        """

    def wait_for_files(self, keys: Sequence[int], checksum: int) -> None:
        """Return when these sources have their first leases, or after some seconds without an answer.

        Raises:
            ConfigError: The syncer refuses the sources, or the `checksum` of their names differs between ranks.
        """

    def agree(self, verdict: Verdict) -> Verdict:
        """Return rank 0's verdict on a new loader. All ranks that have a loader must call this."""
        return verdict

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
        """Pass on the states of this rank's readers that have begun to wait, if any."""

    def close_files(self, keys: Sequence[int]) -> None:
        """Stop reading these sources."""
        if self._is_retired:  # A script's reader may be closed as late as Python's exit, when imports are gone.
            return
        with self.lock:
            self.feeds.remove_sources(keys)
            if self.files is not None:
                for key in keys:
                    self.files.close(key)
                    self.unreadable.close(key)

    def log_open_file(self) -> None:
        """Name the file that the script was reading when it failed."""
        if self.script_file is not None:
            _log.warning(
                "the script failed while it had %s from atoll.files; if that file is damaged, repair it or remove it "
                "from the list at every site",
                self.script_file,
            )

    def decide_privacy(self) -> None:
        """Decide at the first step whether the learner reports its data as private.

        The data is private if `join` got shared=False, or if a loader got shared=False and no other data is leased.
        """
        self.private = not self.choice.shared or (self.has_private_loader and not self.is_divided)
        self.weight = self.choice.weight

    def start_requests(self) -> None:
        """Let this rank request the leases of a new session."""
        self.requests = LeaseRequests()
        self.rows.requests = self.requests
        self.files = SharedFiles(self.requests)

    def next_request(self, now_ns: int) -> DataRequest | None:
        """Return the request that is due, if there is one."""
        if self.requests is None:
            return None
        self.rows.ask_if_low()
        return self.requests.request(now_ns)

    def receive(self, answer: DataGranted) -> None:
        """Process an answer from the syncer."""
        for lease in self._receive_files(answer):
            self._add_rows(lease)

    def _receive_files(self, answer: DataGranted) -> list[RowLease]:
        """Keep the leases of files in an answer for their readers, and return those of rows."""
        if self.requests is None or self.files is None:
            return []
        row_leases = []
        for grant in self.requests.receive(answer):
            if grant.feed.key == self.rows.key:
                row_leases.append(RowLease(grant.feed.key, grant.pieces, answer.growth))
            else:
                self.files.unassigned.append(grant)
        return row_leases

    def _add_rows(self, lease: RowLease) -> None:
        self.rows.receive(lease)

    def begin_session(self) -> None:
        """Continue in a new session, without the leases of the old one."""
        self.start_requests()
        self._drop_leases(NewSession(self.drawn))

    def _drop_leases(self, session: NewSession) -> None:
        self.rows.begin_session(session.stop_index)
        self.restarts += 1


class FollowerData(Leases):
    """The leases of a follower rank, which receives them from rank 0.

    `receive_first` waits for the first leases of new data, and returns them together with the length or checksum that
    this data has on rank 0.
    """

    has_one_process = False

    def __init__(self, order_id: str, rank: int, ranks: int, receive_first: Callable[[], tuple[Answers, int]]) -> None:
        super().__init__()
        self.order_id = order_id
        self.rank = rank
        self.ranks = ranks
        self.send_waiting: Callable[[list[FeedState]], None] = lambda states: None
        """Reports waiting readers to rank 0."""
        self._receive_first = receive_first
        self.activate()

    def record_step(self) -> None:
        """Count the rows that the training loop has received."""
        self.steps += 1
        self.rows.record_step(self.drawn, time.monotonic_ns())

    def follow(self, answers: Answers) -> None:
        """Process the leases that rank 0 has sent."""
        if answers.new_session is not None:
            self._drop_leases(answers.new_session)
        for lease in answers.rows:
            self._add_rows(lease)
        self.feeds.receive(answers.files)
        with self.lock:
            self.feeds.install()
        self.stream_batches = answers.stream_batches
        if answers.must_restart:
            self.restarts += 1

    def _serve_waiting(self, states: list[FeedState]) -> None:
        if states:
            self.send_waiting(states)

    def wait_for_rows(self) -> None:
        answers, rows = self._receive_first()
        if answers.fault is not None:
            raise ConfigError(answers.fault)
        if rows != self.rows.dataset_rows:
            own = self.rows.dataset_rows
            raise ConfigError(f"rank {self.rank} has {own:,} rows of data, but rank 0 has {rows:,}; {SAME_ON_RANKS}")
        self.follow(answers)

    def wait_for_files(self, keys: Sequence[int], checksum: int) -> None:
        answers, expected = self._receive_first()
        if answers.fault is not None:
            raise ConfigError(answers.fault)
        if checksum != expected:
            raise ConfigError(f"rank {self.rank} has other files than rank 0; {SAME_ON_RANKS}")
        self.follow(answers)

    def agree(self, verdict: Verdict) -> Verdict:
        answers, first_verdict = self._receive_first()
        self.follow(answers)
        return type(verdict)(first_verdict)


class LeasedData(Leases):
    """The leases of a learner with one process, or of rank 0."""

    files: SharedFiles
    requests: LeaseRequests

    def __init__(self, order_id: str, client: AgentClient) -> None:
        super().__init__()
        self.order_id = order_id
        self.start_requests()
        self.send_first: Callable[[Answers, int], None] | None = None
        """Sends the first leases of new data to the other ranks, with its length or checksum; None without ranks."""
        self.send_late_leases: Callable[[list[Assignment]], None] = lambda assignments: None
        """Sends leases to the other ranks in the middle of a step."""
        self.waiting_reports = deque[tuple[int, list[FeedState]]]()
        """Other ranks, and the states of their waiting readers. Any thread may append."""
        self.lock = client.lock
        self._deferred_rows: list[RowLease] = []
        """Leases that have arrived in the middle of a step."""
        self._answers = NO_ANSWERS
        self._client = client
        self.activate()

    def record_step(self) -> None:
        """Count what the training loop has received, and request more in time.

        Raises:
            ConfigError: The syncer has refused the data, after the wait for the first lease or in a new session.
        """
        self._raise_if_refused()
        self.steps += 1
        if self.rows.dataset_rows:
            self.rows.record_step(self.drawn, time.monotonic_ns())
        self.stream_batches = self.own_stream_batches
        self._serve_feeds()
        self.poll()

    def record_other_ranks(self, states: Mapping[int, list[FeedState]], offsets: Mapping[int, bytes]) -> None:
        """Process the reports on the other ranks' readers, by rank. Call this before `record_step`."""
        with self.lock:
            for rank in sorted(states):
                self.files.update(states[rank], rank)
            self.files.encoded_offsets.update(offsets)

    def _serve_feeds(self) -> None:
        """Collect the progress of this rank's readers at a step boundary, and assign the granted leases."""
        report = self.feeds.report(self.steps, time.monotonic())
        if not self.feeds.feeds:
            return
        self.files.update(report.states, rank=0)
        self.files.encoded_offsets[0] = report.offsets
        if report.is_regular:
            self.files.send_offsets()
        self._assign_with_answers()
        if not self.files.compare_failures():  # Ranks that share their batches would read different samples now.
            self.restarts += 1
            self._answers = self._answers._replace(must_restart=True)

    def _serve_waiting(self, states: list[FeedState]) -> None:
        if not states and not self.waiting_reports and not self.files.has_starving_readers:
            return
        self.files.update(states, rank=0)
        while self.waiting_reports:
            rank, other_states = self.waiting_reports.popleft()
            self.files.update(other_states, rank)
        self._exchange_in_step()
        assignments = self._assign()
        if assignments:
            self.send_late_leases(assignments)

    def _exchange_in_step(self) -> None:
        """Send a request and receive its answer, without waiting. Rows stay untouched, because a sampler may draw."""
        self._check_unreadable()
        self._send(self.requests.request(time.monotonic_ns()))
        self._client.flush()
        answers, others = _split_off_answers(self._client.receive())
        self._client.put_back(others)
        for answer in answers:
            self._deferred_rows += self._receive_files(answer)

    def _assign(self) -> list[Assignment]:
        """Give this rank's readers their new leases, and return those of all ranks."""
        assignments = self.files.assign(time.monotonic_ns())
        self.feeds.receive(assignments)
        self.feeds.install()
        return assignments

    def _assign_with_answers(self) -> None:
        """Assign the new leases. The other ranks receive theirs with the next answers."""
        assignments = self._assign()
        if self.send_first is not None:
            self._answers = self._answers._replace(files=(*self._answers.files, *assignments))

    def poll(self) -> None:
        """Try unreadable files again, and send the requests that are due."""
        while self._deferred_rows:
            self._add_rows(self._deferred_rows.pop(0))
        self._check_unreadable()
        self._send(self.next_request(time.monotonic_ns()))

    def _check_unreadable(self) -> None:
        """Record the files on which readers have failed, and try them again (R49)."""
        for key, failure in self.files.take_failures():
            self.unreadable.add(key, failure, time.monotonic())
        self.unreadable.poll(time.monotonic())
        self.requests.unreadable = self.unreadable.listed

    def _send(self, request: DataRequest | None) -> None:
        if request is not None:
            self._client.send(FromLearner(request))

    def _add_rows(self, lease: RowLease) -> None:
        super()._add_rows(lease)
        if self.send_first is not None:
            self._answers = self._answers._replace(rows=(*self._answers.rows, lease))

    def _drop_leases(self, session: NewSession) -> None:
        """Also pass the switch on like a lease, so that all ranks make it at the same point."""
        super()._drop_leases(session)
        self._deferred_rows.clear()
        if self.send_first is not None:
            self._answers = self._answers._replace(new_session=session, rows=())

    def take_answers(self) -> Answers:
        """Return the answers that the other ranks have not received."""
        answers = self._answers
        self._answers = NO_ANSWERS
        return answers._replace(stream_batches=self.stream_batches)

    def wait_for_rows(self) -> None:
        """Return when the first rows are leased. Other messages are handled at the next step."""
        self._wait_while(lambda: self.rows.waiting and self.requests.fault is None, FIRST_ROWS_S)
        self._share_first_leases(self.rows.dataset_rows)

    def wait_for_files(self, keys: Sequence[int], checksum: int) -> None:
        self._wait_while(lambda: self.requests.is_asking(keys[0]), FIRST_ROWS_S)
        with self.lock:
            self._assign_with_answers()
        self._share_first_leases(checksum)

    def _share_first_leases(self, identity: int) -> None:
        """Send the first leases of new data to the other ranks. Raises ConfigError if the syncer has refused it."""
        if self.send_first is not None:
            self.send_first(self.take_answers()._replace(fault=self.requests.fault), identity)
        self._raise_if_refused()

    def _raise_if_refused(self) -> None:
        if self.requests.fault is not None:
            raise ConfigError(self.requests.fault)

    def agree(self, verdict: Verdict) -> Verdict:
        if self.send_first is not None:
            self.send_first(self.take_answers(), int(verdict))
        return verdict

    def _wait_while(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Request and receive leases while `condition` holds. All other events are put back for the driver."""
        others: list[Any] = []
        give_up_s = time.monotonic() + timeout_s
        with self._client.lock:
            while condition() and time.monotonic() < give_up_s:
                self.poll()
                answers, new_others = _split_off_answers(self._client.wait(WAKE_S))
                others += new_others
                for answer in answers:
                    self.receive(answer)
            self._client.put_back(others)


def _split_off_answers(events: list[Any]) -> tuple[list[DataGranted], list[Any]]:
    """Return the syncer's answers among the agent's events, and all other events."""
    answers = []
    others = []
    for event in events:
        if isinstance(event, MessageReceived) and isinstance(event.message, DataGranted):
            answers.append(event.message)
        else:
            others.append(event)
    return answers, others


def newest_leases() -> Leases | None:
    """Return the leases of the learner that joined last, if any. Raises ConfigError in a worker of a learner."""
    leases = _newest.get(os.getpid())
    parent = multiprocessing.parent_process()
    is_worker = parent is not None and os.environ.get(LEARNER_PID) == str(parent.pid)
    if leases is None and is_worker:
        raise ConfigError("the run cannot divide data in a loader's workers; use atoll.files in the training process")
    return leases
