"""The state that the machine's parts share during one event: settings, time and collected actions."""

from collections.abc import Callable
from itertools import count

from atoll.common.state_machine import SetTimer
from atoll.protocol.config import RunConfig
from atoll.protocol.data_messages import Piece
from atoll.protocol.messages import SessionId, SyncerMessage
from atoll.protocol.plan import Plan
from atoll.protocol.problems import Problem
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import HARM, NO_FLEET, NO_STAGE_LINE, NoticeLine, ReadLine, Record, TrafficLine
from atoll.syncer.machine.constants import PresentConstants
from atoll.syncer.machine.events import Commit, Notice, Send, SyncerAction, Write
from atoll.tensors.layout import Layout


class Context:
    """Shared state of the machine. Each event starts with `begin`, and ends with `take_actions`."""

    def __init__(self, config: RunConfig, plan: Plan, layout: Layout, cores: int = 1) -> None:
        self.config = config
        self.plan = plan
        """The present plan. While a syncer leads the run, only its owner's `atoll set` changes it."""
        self.cores = cores
        """The cores of all machines that host shards."""
        self.live_config = config
        """The current settings: `config` plus the changes from `atoll set`.

        A slot that has already reached its quorum keeps the settings that it had then.
        """
        self.fleet = NO_FLEET
        """The run's batch, its kind of data, and the excluded learners."""
        self.traffic = TrafficLine(0, 1, config.update_bits[0], band_rows=config.first_band_rows)
        """The settings that adapt to the fleet, such as the stretch of the interval and the bits of updates."""
        self.stage = NO_STAGE_LINE
        self.layout = layout
        self.constants = PresentConstants(layout)
        self.now_ns = 0
        self.data = DataLedger()
        """The position in the training data, as the tape records it."""
        self.committed = Committed()
        """The versions and checkpoints on the tape. A commit is applied only once it is stored."""
        self.rollbacks = 0
        self.pending_commits = 0
        """Number of commits that are not stored yet."""
        self.problems: dict[str, Problem] = {}
        self._problem_ends: dict[str, Callable[[], bool]] = {}
        """For each problem that ends by itself, a function that returns whether it has ended."""
        self._turns = count()
        self._timer_ns: int | None = None
        self._actions: list[SyncerAction] = []

    @property
    def sites(self) -> int:
        """The number of sites that divide the recipe's batch or its epochs."""
        return self.fleet.sites or self.plan.sites

    @property
    def share_tokens(self) -> float:
        """An equal share of the recipe's batch for each of them."""
        return self.plan.batch_tokens / self.sites

    @property
    def batch_tokens(self) -> float:
        """Tokens in one step of the run; 0 while unknown."""
        return self.fleet.batch_tokens or self.share_tokens

    def begin(self, now_ns: int) -> None:
        assert now_ns >= self.now_ns, "the driver's clock is monotonic"
        self.now_ns = now_ns

    def act(self, action: SyncerAction) -> None:
        self._actions.append(action)

    def write(self, record: Record, *, sync: bool = False) -> None:
        """Append a line to the tape. With `sync`, later messages to learners wait until it is stored."""
        self.data.feed(record)
        self.committed.feed(record)
        self.act(Write(record, sync))

    def commit(self, record: Record) -> None:
        """Ask the driver to store a line. A CommitDone event follows, and the request cannot be withdrawn."""
        self.pending_commits += 1
        self.act(Commit(record))

    def commit_done(self, record: Record) -> None:
        self.pending_commits -= 1
        self.committed.feed(record)

    def free_pieces(self, session: SessionId, is_selected: Callable[[Piece], bool] | None = None) -> None:
        """Let others lease a session's unread pieces, or the selected ones. The session may still read them too."""
        pieces = tuple(filter(is_selected, self.data.pieces_of(session)))
        if pieces:
            self.write(ReadLine(self.now_ns, session, (), pieces), sync=True)

    def set_timer(self, at_ns: int | None) -> None:
        """Request a Wake event at this time, unless the timer is already set to it."""
        if at_ns is not None and at_ns != self._timer_ns:
            self.act(SetTimer(at_ns))
        self._timer_ns = at_ns

    def next_turn(self) -> int:
        """Return a new *turn*: a number that identifies a request.

        Each answer repeats the turn of its request, so that late answers to earlier requests can be ignored.
        """
        return next(self._turns)

    def send(self, stream: int | None, message: SyncerMessage) -> None:
        """Send a message on a learner's stream.

        If the learner is disconnected, the message is dropped. The learner gets the current state when it reconnects.
        """
        if stream is not None:
            self.act(Send(stream, message))

    def notice(
        self,
        text: str,
        about: str = "",
        learners: tuple[str, ...] = (),
        short_outage_steps: int = 0,
        skipped_checkpoint: str = "",
    ) -> None:
        """Show a notice to the user and record it on the tape."""
        self.act(Notice(text))
        self.write(NoticeLine(self.now_ns, text, about, learners, short_outage_steps, skipped_checkpoint))

    def report_harm(self, text: str) -> None:
        """Show a notice about an event that has made the model worse. It stays in the status and in the summary."""
        self.notice(text, HARM)

    def set_problem(self, key: str, problem: Problem | None, *, until: Callable[[], bool] | None = None) -> None:
        """Show a problem in the status and at every site, until None is set for the same key, or `until()` holds.

        Each change costs a line on the tape. A restarted syncer keeps only those of INHERITED_KINDS.
        """
        if problem is None:
            self.problems.pop(key, None)
        else:
            self.problems[key] = problem
        if until is None:
            self._problem_ends.pop(key, None)
        else:
            self._problem_ends[key] = until

    def drop_ended_problems(self) -> None:
        for key, has_ended in list(self._problem_ends.items()):
            if has_ended():
                self.set_problem(key, None)

    def take_actions(self) -> list[SyncerAction]:
        actions = self._actions
        self._actions = []
        return actions
