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
* `one_clock.py` outages count once, and no loss or delay of a learner changes how the others train
* `exclusion.py` what an excluded learner may and may not do
* `rows.py`       every row of the shared data has one outcome
* `values.py`    what each version contains, through recoveries and rollbacks
* `stages.py`    a new recipe ends the old learners, and keeps the run's position
* `progress.py`  R4's bound, and what must hold when the run is over
* `healing.py`   once faults end, merging resumes; `FaultWorld` runs it for every plan

A rollback or a lost end of the tape rewrites the history that most of them follow. From then on, only `values.py`,
`rows.py` and `stages.py` check the run, besides the assertions of the state machines and of the fake models.

The drivers call the hooks below; a broken rule is an AssertionError that says which.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from atoll.protocol.messages import Announce, ContributionId, SessionId
from atoll.storage.tape.records import Checkpoint, Record, RecoveredLine, ReopenedLine, SlotLine
from atoll.syncer.machine.events import (
    Accept,
    CommitDone,
    Discard,
    Hold,
    Merge,
    SettingsRequested,
    ShardLost,
    StopRequested,
    SyncerEvent,
)
from simulator.agent import SimAgent
from simulator.environment import Unchecked
from tests.simulation.checkers.budget import Budget
from tests.simulation.checkers.exclusion import Exclusion
from tests.simulation.checkers.memory import Room
from tests.simulation.checkers.one_clock import OneClock
from tests.simulation.checkers.pace import Pace
from tests.simulation.checkers.progress import Progress
from tests.simulation.checkers.rows import Rows
from tests.simulation.checkers.sessions import Sessions
from tests.simulation.checkers.settings import Settings
from tests.simulation.checkers.shadow import Shadow
from tests.simulation.checkers.stages import Stages
from tests.simulation.checkers.tape import Tape
from tests.simulation.checkers.token_counts import Books
from tests.simulation.checkers.traffic import Traffic
from tests.simulation.checkers.transfers import Transfers
from tests.simulation.checkers.values import Values
from tests.simulation.checkers.waits import Waits

if TYPE_CHECKING:
    from simulator.learner import SimLearner
    from simulator.shard import Published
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
        self.one_clock = OneClock(world)
        self.rows = Rows(world)
        self.exclusion = Exclusion(world)
        self.traffic = Traffic(world)
        self.values = Values(world)
        self.stages = Stages(world)

    def keep_only_values(self) -> None:
        """End the checks that need an unbroken history."""
        self._read = 0
        for name in set(vars(self)) - {"_world", "_read", "values", "rows", "stages"}:
            setattr(self, name, Unchecked())

    def read_tape(self) -> None:
        """Let the checkers that read the tape catch up, line by line."""
        tape = self._world.syncer.tape
        while self._read < len(tape):
            record = tape[self._read]
            self._read += 1
            self.values.read(record)
            self.settings.read(record)
            self.exclusion.read(record)
            self.tape.read(record)
            self.sessions.read(record)
            self.budget.read(record)
            self.one_clock.read(record)
            self.pace.read(record)
            self.traffic.read(record)
            self.shadow.read(record)

    # ------------------------------------------------------------ the syncer's side

    def before(self, event: SyncerEvent) -> None:
        """The syncer is about to see this event."""
        self.shadow.before(event)
        if isinstance(event, ShardLost):
            self.values.lost_ns = self._world.clock.now_ns
        if isinstance(event, StopRequested) and not self._world.syncer.core.ended:
            self.pace.stopped()
        if isinstance(event, SettingsRequested) and not self._world.syncer.core.ended:
            self.settings.asked(event)

    def after_syncer(self, event: SyncerEvent) -> None:
        """Its actions are carried out."""
        self.read_tape()
        if isinstance(event, CommitDone):
            self.ledgers.touch_all()
            self.shadow.all_told()
        self.shadow.after(event)
        self.pace.after()
        self.stages.check_plan()
        self.rows.check()
        self.exclusion.check()
        self.ledgers.check()

    def told_shards(self, action: object) -> None:
        """All shards are told to do something."""
        match action:
            case Accept():
                self.read_tape()
                self.shadow.accepted(action)
                self.memory.accepted(action)
            case Hold():
                self.read_tape()
                self.shadow.held(action)
                self.memory.freed(action.id)
            case Discard():
                self.memory.freed(action.id)
            case Merge():
                self.read_tape()
                self.exclusion.merges(action)
                self.tape.judged(action)
                self.settings.merges(action)

    def committing(self, record: Record) -> None:
        """This line is about to be stored."""
        if isinstance(record, SlotLine):
            self.shadow.written.update(each.id for each in record.merged)
        elif isinstance(record, RecoveredLine):
            self.read_tape()
            self.values.gives_up(record.fragment, record.source)

    def rolls_back(self, checkpoint: Checkpoint) -> None:
        """The syncer has found nobody who holds more than this."""
        self.read_tape()
        for fragment, each in enumerate(checkpoint.fragments):
            self.values.gives_up(fragment, each.version)

    def arrived(self, contribution: ContributionId, *, ok: bool, norm: float) -> None:
        """All bytes of a contribution are in; what the check will find."""
        self.tape.arrived(contribution, ok=ok, norm=norm)

    def sent(self, stream: int, name: str, message: object) -> SessionId | None:
        """The syncer says something on a stream: whose it is."""
        self.read_tape()
        return self.shadow.sent(stream, name, message)

    def published(self, fragment: int, found: Published) -> None:
        self.read_tape()
        self.tape.published(fragment, found)

    def syncer_restarts(self, *, lines_lost: bool) -> None:
        """It goes on with what the tape says; all else that it knew is gone."""
        self.values.lost_ns = self._world.clock.now_ns
        if lines_lost or any(isinstance(line, ReopenedLine) for line in self._world.syncer.tape[self._read :]):
            self.keep_only_values()
        self.read_tape()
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
        self.read_tape()
        self.ledgers.check_all()
        self.tape.check_end()
        self.settings.check_end()
        self.progress.check_end()
        self.rows.check_end()
        self.values.check_end()
        self.stages.check_end()
