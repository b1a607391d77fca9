"""Rules that must hold after every event.

* `settings.py`  what operators have changed
* `memory.py`      what the syncer holds in memory
* `tape.py`      versions, outcomes, one contribution once
* `shadow.py`    members, clocks and contributions worked out again from the wire and the tape
* `pace.py`      quorum, grace, closing and collecting as declared, neither early nor late
* `token_counts.py`     the two books of R8, bodies, queues
* `sessions.py`     how sessions end and follow one another
* `transfers.py` what agents move, in which order
* `waits.py`     what learners do: captures, waits, first parameters
* `budget.py`    progress, the token budget and the kind of data
* `exclusion.py` what an excluded learner may and may not do
* `rows.py`       every row of the shared data has one outcome
* `progress.py`  R4's bound, and what must hold when the run is over

The drivers call the hooks below; a broken rule is an AssertionError that says which.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from atoll.protocol.messages import Announce, ContributionId, SessionId
from atoll.simulator.agent import SimAgent
from atoll.storage.records import Record, SlotLine
from atoll.syncer.machine.events import (
    Accept,
    CommitDone,
    Discard,
    Hold,
    Merge,
    SettingsRequested,
    StopRequested,
    SyncerEvent,
)
from tests.simulation.checkers.budget import Budget
from tests.simulation.checkers.exclusion import Exclusion
from tests.simulation.checkers.memory import Room
from tests.simulation.checkers.pace import Pace
from tests.simulation.checkers.progress import Progress
from tests.simulation.checkers.rows import Rows
from tests.simulation.checkers.sessions import Sessions
from tests.simulation.checkers.settings import Settings
from tests.simulation.checkers.shadow import Shadow
from tests.simulation.checkers.tape import Tape
from tests.simulation.checkers.token_counts import Books
from tests.simulation.checkers.traffic import Traffic
from tests.simulation.checkers.transfers import Transfers
from tests.simulation.checkers.waits import Waits

if TYPE_CHECKING:
    from atoll.simulator.learner import SimLearner
    from atoll.simulator.shard import Published
    from tests.simulation.world import World


class Checkers:
    """All checkers of one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._read = 0
        self.settings = Settings(world)
        self.tape = Tape(world)
        self.shadow = Shadow(world)
        self.pace = Pace(world, self.shadow)
        self.ledgers = Books(world)
        self.sessions = Sessions(world)
        self.waits = Waits(world, self.tape)
        self.transfers = Transfers(world)
        self.progress = Progress(world)
        self.memory = Room(world)
        self.budget = Budget(world)
        self.rows = Rows(world)
        self.exclusion = Exclusion(world)
        self.traffic = Traffic(world)

    def _read_tape(self) -> None:
        """Let the checkers that read the tape catch up, line by line."""
        tape = self._world.syncer.tape
        while self._read < len(tape):
            record = tape[self._read]
            self._read += 1
            self.settings.read(record)
            self.exclusion.read(record)
            self.tape.read(record)
            self.sessions.read(record)
            self.budget.read(record)
            self.traffic.read(record)
            self.pace.read(record)
            self.shadow.read(record)

    # ------------------------------------------------------------ the syncer's side

    def before(self, event: SyncerEvent) -> None:
        """The syncer is about to see this event."""
        self.shadow.before(event)
        if isinstance(event, StopRequested):
            self.pace.stopped()
        if isinstance(event, SettingsRequested) and not self._world.syncer.over:
            self.settings.asked(event)

    def after_syncer(self, event: SyncerEvent) -> None:
        """Its actions are carried out."""
        self._read_tape()
        if isinstance(event, CommitDone):
            self.ledgers.touch_all()
            self.shadow.all_told()
        self.shadow.after(event)
        self.pace.after()
        self.rows.check()
        self.exclusion.check()
        self.ledgers.check()

    def staged(self, fragment: int) -> None:
        """A merge is on the disk, and no line names it yet."""
        self.tape.intact(fragment)

    def seed_staged(self, uploaded: dict[int, SessionId], seeder: SessionId | None) -> None:
        """R22: version 0 is of one learner, all of it."""
        assert set(uploaded) == set(range(self._world.config.fragments)), "version 0 is committed and is not whole"
        assert set(uploaded.values()) == {seeder}, f"version 0 is of several learners: {uploaded}"
        if self._world.syncer.lost:
            had = any(learner.session == seeder and learner.trained for learner in self._world.sessions)
            assert had, f"{seeder} uploads values of the run and never had them (R12)"

    def told_shards(self, action: object) -> None:
        """All shards are told to do something."""
        match action:
            case Accept():
                self._read_tape()
                self.shadow.accepted(action)
                self.memory.accepted(action)
            case Hold():
                self._read_tape()
                self.shadow.held(action)
                self.memory.freed(action.id)
            case Discard():
                self.memory.freed(action.id)
            case Merge():
                self._read_tape()
                self.exclusion.merges(action)
                self.tape.judged(action)
                self.settings.merges(action)

    def committing(self, record: Record) -> None:
        """Every shard has staged what this line tells of: it is about to be synced."""
        if isinstance(record, SlotLine):
            self.shadow.written |= {each.id for each in record.merged}

    def arrived(self, contribution: ContributionId, *, ok: bool, norm: float) -> None:
        """All bytes of a contribution are in; what the check will find."""
        self.tape.arrived(contribution, ok=ok, norm=norm)

    def sent(self, stream: int, name: str, message: object) -> SessionId | None:
        """The syncer says something on a stream: whose it is."""
        self._read_tape()
        return self.shadow.sent(stream, name, message)

    def published(self, fragment: int, found: Published) -> None:
        self._read_tape()
        self.tape.published(fragment, found)
        self.pace.published(found.slot)

    def syncer_restarts(self) -> None:
        """It goes on with what the tape says; all else that it knew is gone."""
        self._read_tape()
        self.shadow.restart()
        self.pace.restart()
        self.tape.restart()
        self.memory.restart()

    # ------------------------------------------------------------ the learners' side

    def touched(self, learner: SimLearner) -> None:
        """This learner is about to change."""
        self.ledgers.touch(learner)

    def captured(self, learner: SimLearner, announce: Announce) -> None:
        if not announce.seq:
            assert learner.terminated, f"{learner.session} hands over its work, and nobody asked it to (R41)"
            return
        self.waits.captured(learner, announce)
        self.transfers.captured(cast("SimAgent", learner.agent), announce)

    def waits_for(self, learner: SimLearner, cause: str) -> None:
        self.waits.waits(learner, cause)

    def steps(self, learner: SimLearner) -> None:
        """This learner is about to book a step."""
        self.waits.steps(learner)

    def received_rows(self, learner: SimLearner, positions: Sequence[int]) -> None:
        """The training loop of this learner has received a batch of the shared data."""
        self.rows.received(positions)

    def after_learner(self, learner: SimLearner) -> None:
        """This learner has passed a boundary."""
        self.ledgers.check()
        self.waits.passed(learner)
        self.budget.passed(learner)
        self.transfers.inboxes(cast("SimAgent", learner.agent))

    # ------------------------------------------------------------ the end

    def check_end(self) -> None:
        """After the finish: nothing pending, books equal, every live learner holds the final version."""
        self._read_tape()
        self.ledgers.check_all()
        self.tape.check_end()
        self.settings.check_end()
        self.progress.check_end()
        self.rows.check_end()
