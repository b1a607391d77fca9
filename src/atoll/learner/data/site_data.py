"""Requests the leases of all ranks on rank 0, and passes the answers on to the others.

Answers usually travel with a step boundary. If a reader waits in the middle of a step, they also travel at once.
"""

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from atoll.errors import ConfigError, DataKindError, OtherDataError
from atoll.learner.data.leases import ReaderSetup, activate
from atoll.learner.data.rank_data import RankData
from atoll.learner.machine.lease_requests import LeaseRequests
from atoll.learner.machine.shared_files import Assignment, FeedState, SharedFiles
from atoll.learner.machine.shared_rows import RowUpdate
from atoll.learner.process.agent_client import AgentClient
from atoll.protocol.config import RunConfig
from atoll.protocol.data_messages import DataGranted
from atoll.protocol.site_link.agent_messages import FromLearner, MessageReceived

FIRST_LEASE_S = 20.0
"""Longest wait of the first batch for its lease."""
WAKE_S = 0.25
SAME_ON_RANKS = (
    "Atoll divides the data among the ranks, so remove the script's own division by rank. If each site has its own "
    "data, use learner.batches(loader, shared=False)"
)


class Answers(NamedTuple):
    """New leases, as rank 0 sends them to the others."""

    rows: tuple[tuple[int, RowUpdate], ...] = ()
    """Each has a number, because it may arrive twice and out of order."""
    files: tuple[Assignment, ...] = ()
    fault: str | None = None
    """Why the learner cannot share its data."""
    stream_batches: int = 0
    """Rank 0's estimate of the batches in a pass over the files."""
    must_restart: bool = False
    """Whether all ranks must begin their streams again, because they no longer read the same samples."""
    awaits_owner: bool = False
    """Whether the run's owner can end the `fault`."""
    is_divided: bool = False
    """Whether rank 0 reads leased data."""


NO_ANSWERS = Answers()


class Waiting(NamedTuple):
    """The readers of a rank that have run out of data in the middle of a step."""

    states: list[FeedState]
    rows_stop: int = 0
    """Index before which its sampler needs rows."""


def setup_of(settings: RunConfig) -> ReaderSetup:
    """Return the setup of a learner with one process."""
    return ReaderSetup(settings.order_id, settings.adopt == 1, settings.keeps_range_order == 1)


class FollowerData(RankData):
    """The leases of a follower rank, which receives them from rank 0.

    `receive_first` waits for the first leases of new data, and returns them together with the length or checksum that
    this data has on rank 0.
    """

    def __init__(self, setup: ReaderSetup, receive_first: Callable[[], tuple[Answers, int]]) -> None:
        super().__init__(setup._replace(has_one_process=False))
        self.send_waiting: Callable[[Waiting], None] = lambda waiting: None
        """Reports waiting readers to rank 0."""
        self._receive_first = receive_first
        self._row_updates: dict[int, RowUpdate] = {}
        """Updates by their number, until they are applied."""
        self._next_update = 0
        self._reported_stop = 0
        self._is_divided_on_first_rank = False
        activate(self)

    @property
    def is_site_divided(self) -> bool:
        return self._is_divided_on_first_rank

    def record_step(self) -> None:
        """Count the rows that the training loop has received."""
        self.steps += 1
        self._reported_stop = 0
        self.rows.record_step(time.monotonic_ns())

    def queue_leases(self, answers: Answers) -> None:
        """Keep leases until a reader needs them. Any thread may call this, without the lock."""
        self._row_updates.update(answers.rows)
        self.feeds.receive(answers.files)

    def follow(self, answers: Answers) -> None:
        """Process the leases that rank 0 has sent at a step boundary."""
        self.queue_leases(answers)
        with self.lock:
            self._apply_row_updates(stop=answers.rows[-1][0] + 1 if answers.rows else 0)
            self.feeds.install()
        self._stream_batches = answers.stream_batches
        self._is_divided_on_first_rank = answers.is_divided
        if answers.must_restart:
            self._restarts += 1

    def _apply_row_updates(self, stop: int) -> None:
        """Apply the updates before this number. Later ones may be for data that this rank has yet to open."""
        while self._next_update < stop:
            self._update_rows(self._row_updates[self._next_update])
            self._next_update += 1
        for number in [number for number in list(self._row_updates) if number < stop]:
            del self._row_updates[number]

    def _serve_waiting(self, states: list[FeedState]) -> None:
        while self.rows.is_starving and self._next_update in self._row_updates:
            self._apply_row_updates(stop=self._next_update + 1)
        has_begun_to_wait = self.rows.is_starving and self.rows.required != self._reported_stop
        if has_begun_to_wait:
            self._reported_stop = self.rows.required
        if states or has_begun_to_wait:
            self.send_waiting(Waiting(states, self._reported_stop))

    def _wait_for_first_leases(self, key: int, identity: int) -> None:
        first_ranks_identity = self.agree(identity)
        if identity == first_ranks_identity:
            return
        difference = "other files than rank 0"
        if key == self.rows.key:
            difference = f"{identity:,} rows of data, but rank 0 has {first_ranks_identity:,}"
        raise ConfigError(f"rank {self.setup.rank} has {difference}; {SAME_ON_RANKS}")

    def agree(self, number: int) -> int:
        answers, first_ranks_number = self._receive_first()
        if answers.fault is not None:
            raise _refusal(answers.fault, awaits_owner=answers.awaits_owner)
        self.follow(answers)
        return first_ranks_number


class LeaderData(RankData):
    """The leases of a learner with one process, or of rank 0."""

    files: SharedFiles
    requests: LeaseRequests

    def __init__(self, setup: ReaderSetup, client: AgentClient) -> None:
        super().__init__(setup)
        self.start_requests()
        self.send_first: Callable[[Answers, int], None] | None = None
        """Sends the first leases of new data to the other ranks, with its length or checksum; None without ranks."""
        self.send_late_leases: Callable[[Answers], None] = lambda answers: None
        """Sends leases to the other ranks in the middle of a step."""
        self.waiting_reports = deque[tuple[int, Waiting]]()
        """Other ranks, and their waiting readers. Any thread may append."""
        self.lock = client.lock
        self._answers = NO_ANSWERS
        self._row_updates = 0
        self._late_row_updates = 0
        """Number of the updates that were made before the newest ones were sent in the middle of a step."""
        self._client = client
        activate(self)

    def record_step(self) -> None:
        """Count what the training loop has received, and request more in time.

        Raises:
            DataKindError: The syncer has refused the data since its first lease.
        """
        self._raise_if_refused()
        self.steps += 1
        self.rows.record_step(time.monotonic_ns())
        self._stream_batches = self._own_stream_batches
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
            self._restarts += 1
            self._answers = self._answers._replace(must_restart=True)

    def _serve_waiting(self, states: list[FeedState]) -> None:
        if not (states or self.waiting_reports or self.files.has_starving_readers or self.rows.is_starving):
            return
        self.files.update(states, rank=0)
        while self.waiting_reports:
            rank, waiting = self.waiting_reports.popleft()
            self.files.update(waiting.states, rank)
            self.rows.require(waiting.rows_stop)
        self._exchange_in_step()
        if self.rows.is_starving and self.requests.is_unreachable(time.monotonic_ns()):
            self._update_rows(self.rows.without_lease())
        assignments = self._assign()
        if assignments or self._late_row_updates != self._row_updates:
            self._late_row_updates = self._row_updates
            self.send_late_leases(Answers(self._answers.rows, tuple(assignments)))

    def _exchange_in_step(self) -> None:
        """Send a request and receive its answer, without waiting."""
        self.poll()
        self._client.flush()
        answers, others = _split_off_answers(self._client.receive())
        self._client.put_back(others)
        for answer in answers:
            self.receive(answer)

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
        """Try unreadable files again, and send the request that is due."""
        self._check_unreadable()
        request = self.next_request(time.monotonic_ns())
        if request is not None:
            self._client.send(FromLearner(request))

    def _check_unreadable(self) -> None:
        """Record the files on which readers have failed, and try them again (R49)."""
        for key, failure in self.files.take_failures():
            self._unreadable.add(key, failure, time.monotonic())
        self._unreadable.poll(time.monotonic())
        self.requests.unreadable = self._unreadable.listed

    def _update_rows(self, update: RowUpdate) -> None:
        """Also pass the update on, so that all ranks have the same rows at the same indices."""
        super()._update_rows(update)
        if self.send_first is not None:
            self._answers = self._answers._replace(rows=(*self._answers.rows, (self._row_updates, update)))
            self._row_updates += 1

    def take_answers(self) -> Answers:
        """Return the answers that the other ranks have not received at a step boundary."""
        answers = self._answers
        self._answers = NO_ANSWERS
        return answers._replace(stream_batches=self._stream_batches, is_divided=self.reading.is_divided)

    def _wait_for_first_leases(self, key: int, identity: int) -> None:
        """Wait for the syncer's answer. All other events are put back for the driver."""
        others: list[Any] = []
        give_up_s = time.monotonic() + FIRST_LEASE_S
        with self.lock:
            self.poll()
            while self.requests.is_asking(key) and time.monotonic() < give_up_s:
                self.poll()
                answers, new_others = _split_off_answers(self._client.wait(WAKE_S))
                others += new_others
                for answer in answers:
                    self.receive(answer)
            self._client.put_back(others)
            self._assign_with_answers()
        self.agree(identity)

    def agree(self, number: int) -> int:
        with self.lock:
            if self.send_first is not None:
                answers = self.take_answers()
                answers = answers._replace(fault=self.requests.fault, awaits_owner=self.requests.awaits_owner)
                self.send_first(answers, number)
        self._raise_if_refused()
        return number

    def _raise_if_refused(self) -> None:
        if self.requests.fault is not None:
            raise _refusal(self.requests.fault, awaits_owner=self.requests.awaits_owner)


def _refusal(fault: str, *, awaits_owner: bool) -> DataKindError:
    return OtherDataError(fault) if awaits_owner else DataKindError(fault)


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
