"""Drives the syncer's state machine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from atoll.common.state_machine import SetTimer, Wake
from atoll.protocol.messages import RUN_PAUSED, Announce, ContributionId, Hello, SyncerMessage
from atoll.protocol.reasons import ReasonCode
from atoll.storage.checkpoints.reopening import Reopening
from atoll.storage.tape.records import Checkpoint, Record, RunLine
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.syncer.machine.events import (
    ClockJumped,
    CloseStream,
    Commit,
    CommitDone,
    Discard,
    Notice,
    Paused,
    PauseRequested,
    Publish,
    Received,
    RollBack,
    RunOver,
    Send,
    Started,
    StreamClosed,
    StreamOpened,
    SyncerAction,
    SyncerEvent,
    Write,
)
from atoll.syncer.machine.intake.handshake import wrong_syncer
from atoll.syncer.machine.syncer import Syncer
from simulator.clock import Timer
from simulator.disk import Disk
from simulator.environment import Environment
from simulator.shard import Published, SimShard, whole_norm
from simulator.standbys import OPERATOR_NS, SimStandbys
from simulator.superseded import Superseded
from simulator.suspension import Suspension
from simulator.tape_store import SimTapeStore

PAUSED_NS = 1_000_000_000
"""Time until a paused run is resumed."""


class Peer(Protocol):
    """The other end of a control stream."""

    @property
    def name(self) -> str:
        """Name from its Hello."""

    def receive(self, stream: int, message: SyncerMessage) -> None:
        """Receive a message from the syncer."""

    def stream_closed_by_syncer(self, stream: int) -> None:
        """Handle a stream that the syncer closed."""

    def syncer_died(self, stream: int) -> None:
        """Handle a connection that was lost because the syncer died."""


class SimSyncer:
    """Driver of the syncer's state machine in virtual time. `tape` holds all records in order."""

    def __init__(
        self,
        world: Environment,
        *,
        merge_ns: int,
        commit_ns: int,
        learners_max: int = 0,
        memory: int = 0,
        shards: int = 1,
        shard_link_ns: int = 0,
    ) -> None:
        """Create the syncer and its shards.

        `memory` is the number of contributions that fit into memory, or 0 for no limit. A `learners_max` of 0 keeps the
        default limit.
        """
        self._world = world
        self._limits = {"learners_max": learners_max} if learners_max else {}
        self.memory_bytes = memory * max(world.fragment_bytes) if memory else None
        self._term = 1
        self.alive = True
        self.core = self._make_machine(shards)
        self.disk = Disk(world.clock, commit_ns)
        self.tape: list[Record] = []
        self.notices: list[str] = []
        self.streams: dict[int, Peer] = {}
        self._closing: dict[int, Peer] = {}
        """Streams that the machine has closed, but whose peers are notified only once the tape is stored."""
        self.over = False
        self.is_paused = False
        """Whether `atoll pause` holds the run."""
        self.was_paused = False
        self.standbys: SimStandbys | None = None
        link_ns = shard_link_ns if shards > 1 else None
        self.shards = [SimShard(world, self, number, merge_ns=merge_ns, link_ns=link_ns) for number in range(shards)]
        self.published: dict[int, Published] = {}
        """Newest published version of each fragment."""
        self._check_results: dict[ContributionId, tuple[bool, bool, float]] = {}
        """Cache of `check_result`, so that all shards see the same simulated fault of a contribution."""
        self._store = SimTapeStore(world, self)
        self._superseded: list[Superseded] = []
        """Earlier syncers that kept running after they lost the run."""
        self._suspension = Suspension()
        self._timer = Timer(world.clock, self.unless_dead(lambda: self.feed(Wake())))

    def _make_machine(self, shards: int) -> Syncer:
        return Syncer(
            self._world.config,
            self._world.first_plan,
            self._world.layout,
            memory_bytes=self.memory_bytes,
            cores=self._world.cores,
            shards=shards,
            join=lambda fragment, hashes: hashes[0],
            **self._limits,
        )

    def start(self) -> None:
        self.feed(Started(term=1, has_init=False))

    # ------------------------------------------------------------ death and return (R11, R13)

    def die(self, for_ns: int, *, machine: bool = False, lingers_ns: int = 0) -> bool:
        """Simulate kill -9 of the syncer and its shards, and a later restart. Return False if it cannot die now.

        Args:
            for_ns: The time until the restart.
            machine: Whether its machine fails too, so that lines that were not stored may be lost.
            lingers_ns: The time for which it keeps its learners, because it is only cut off from the store.
        """
        if not self.alive or self.asleep or self.over:
            return False
        old = Superseded(self._world.clock, self.core, self.streams | self._closing, blocked=self._store.is_blocked)
        if lingers_ns:
            self._superseded.append(old)
            self._world.clock.call_after(lingers_ns, old.exit)
        else:
            old.exit()
        self.alive = False
        self.streams = {}
        self._closing = {}
        self._term += 1
        self._store.abandon()
        for shard in self.shards:
            shard.halt()
        if machine:
            self._store.lose_power()
        self._world.clock.call_after(OPERATOR_NS if self.standbys else for_ns, self.unless_dead(self._restart))
        return True

    def replace(self, loading_ns: int) -> None:
        """Let a standby continue the run, after the time that it needs to load it."""
        self.wake()
        self.die(loading_ns, machine=True)
        self._term += 1  # This cancels the restart that `die` has scheduled.
        self._world.clock.call_after(loading_ns, self._restart)

    def pause(self, *, restarts_sites: bool = False) -> None:
        """Simulate `atoll pause`, or the pause with which `atoll resume --new-recipe` begins."""
        self.is_paused = True
        self.was_paused = True
        self.feed(PauseRequested(holds_sites=True, restarts_sites=restarts_sites))

    def resume(self) -> None:
        """Simulate `atoll resume`."""
        self.is_paused = False

    def _exit_for_pause(self) -> None:
        """Give up the term, as after SIGTERM or `atoll pause`."""
        if self.die(PAUSED_NS) and self.standbys:
            self.standbys.released()

    def roll_back(self, target: Checkpoint, code: ReasonCode, for_ns: int = 0) -> bool:
        """End the syncer, and write the tape lines that return the run to a checkpoint.

        The next syncer starts after `for_ns`. Returns False, and does nothing, if the syncer cannot end now.
        """
        return self.reopen(target, Reopening.roll_back if code is ReasonCode.ROLLED_BACK else Reopening.recover, for_ns)

    def reopen(self, target: Checkpoint, lines_of: Callable[[Reopening], Sequence[Record]], for_ns: int = 0) -> bool:
        """As `roll_back`, with any lines that a command writes."""
        term = self._term
        if not self.die(for_ns):
            return False
        for line in lines_of(self._reopening(target, term)):
            self.disk.append("tape", line)
        self.disk.sync_now("tape")
        return True

    def continue_as_fork(self, target: Checkpoint, for_ns: int) -> bool:
        """Replace the run with its fork. The simulation has one run, so the caller must end the parent's learners."""
        if not self.alive or self.asleep or self.over:
            return False
        self._term += 1  # Unlike a real fork, this one shares its version numbers with the parent.
        term = self._term
        self.die(for_ns)
        reopening = self._reopening(target, term)
        self._world.config = reopening.fork_config(f"{self._world.config.run_id}-fork")
        self._world.first_plan = reopening.fork_plan()
        self.disk.remove("tape")
        for line in reopening.fork():
            self.disk.append("tape", line)
        self.disk.sync_now("tape")
        return True

    def _reopening(self, target: Checkpoint, term: int) -> Reopening:
        return Reopening(self.snapshot(), target, self._world.config, term, self._world.clock.now_ns)

    def snapshot(self) -> RunSnapshot:
        """Return the run's state from all written lines.

        Unsynced lines count, because they survive a killed process.
        """
        snapshot = RunSnapshot(self._world.config.norm_steps_max)
        snapshot.feed(RunLine(0, "", {}, "", (), {}, (), plan=self._world.first_plan))
        for record in self.disk.read("tape"):
            snapshot.feed(record)
        return snapshot

    def _restart(self) -> None:
        """Start a new state machine from the tape lines that are on the disk, as soon as the run is not paused."""
        if self.is_paused:
            self._world.clock.call_after(PAUSED_NS, self.unless_dead(self._restart))
            return
        self.disk.sync_now("tape")
        records = self.disk.read("tape")
        snapshot = self.snapshot()
        if snapshot.run_state().phase == "over":  # a real syncer refuses to start
            self.over = True
            return
        stored = set(map(id, records))
        known = set(map(id, self.tape))
        surviving = [record for record in self.tape if id(record) in stored]
        committing = [record for record in records if id(record) not in known]  # These commits now count.
        self.tape[:] = surviving + committing
        if self.standbys:
            self.standbys.started()
        self.alive = True
        self.core = self._make_machine(len(self.shards))
        self._timer = Timer(self._world.clock, self.unless_dead(lambda: self.feed(Wake())))
        self._check_results.clear()
        self._world.checkers.syncer_restarts(lines_lost=not known <= stored)
        for shard in self.shards:
            shard.resume()
        committed = snapshot.committed
        self.feed(Started(self._term, False, snapshot.run_state(), committed.fragments(), committed.checkpoints))

    def unless_dead(self, act: Callable[..., object]) -> Callable[..., Any]:
        """Wrap a callback, so that it does nothing if the current syncer process has died by the time of the call."""
        term = self._term
        return lambda *arguments: act(*arguments) if term == self._term else None

    def feed(self, event: SyncerEvent) -> None:
        """Handle an event and execute its actions in order, or queue it while the syncer is suspended."""
        if not self.alive:
            return
        if self.asleep:
            self._suspension.run(lambda: self.feed(event))
            return
        self._world.checkers.before(event)
        for action in self.core.handle(event, now_ns=self._world.clock.now_ns):
            self._perform(action)
        self._world.after_syncer(event)

    def _perform(self, action: SyncerAction) -> None:
        match action:
            case Send():
                self._send(action)
            case Write():
                self._write(action)
            case SetTimer():
                self._timer.set(action.at_ns)
            case Commit():
                self._commit(action)
            case Publish():
                self._publish(action)
            case Notice():
                self.notices.append(action.text)
            case CloseStream():
                self._close_stream(action)
            case RunOver() | Paused() | RollBack():
                self._end(action)
            case _:
                self._send_shards(action)

    def _end(self, action: RunOver | Paused | RollBack) -> None:
        """End this syncer, once the lines that it must leave behind are stored."""
        match action:
            case RunOver():
                self._store.when_safe(self._run_over)
            case Paused():
                self._store.when_safe(lambda: self._soon(self._exit_for_pause))
            case RollBack():
                self._world.checkers.rolls_back(action.checkpoint)
                roll_back = partial(self.roll_back, action.checkpoint, ReasonCode.ALL_LOST)
                self._store.when_stored(lambda: self._soon(roll_back))

    # ------------------------------------------------------------ suspension

    @property
    def asleep(self) -> bool:
        return self._suspension.is_active

    def sleep(self) -> None:
        """Suspend the syncer: it neither reads nor sends."""
        if self.alive and not self.asleep:
            self._suspension.begin(self._world.clock.now_ns)

    def wake(self) -> None:
        """Resume, and handle queued events first."""
        if not self.asleep:
            return
        gap_ns = self._world.clock.now_ns - self._suspension.since_ns
        self._suspension.end()
        if gap_ns > self._world.config.clock_jump_min_ns:
            self.feed(ClockJumped(gap_ns))
        self._suspension.run_backlog()

    def when_awake(self, act: Callable[[], None]) -> None:
        """Call `act` now, or when the syncer resumes. Calls to a dead syncer are lost."""
        if self.alive:
            self._suspension.run(act)

    # ------------------------------------------------------------ actions

    def _send(self, action: Send) -> None:
        agent = self.streams.get(action.stream)
        if agent is not None:
            self._world.checkers.sent(action.stream, agent.name, action.message)
            self._store.when_safe(partial(agent.receive, action.stream, action.message))

    def _close_stream(self, action: CloseStream) -> None:
        agent = self.streams.pop(action.stream, None)
        if agent is not None:
            self._closing[action.stream] = agent
            self._store.when_safe(lambda: self._closing.pop(action.stream).stream_closed_by_syncer(action.stream))

    def _write(self, action: Write) -> None:
        self.tape.append(action.record)
        self._store.write(action.record, sync=action.sync)

    def _soon(self, act: Callable[[], object]) -> None:
        """Call `act` after the present event."""
        self._world.clock.call_after(0, self.unless_dead(lambda: self.when_awake(self.unless_dead(act))))

    def _send_shards(self, action: Any) -> None:
        """Send an action to the shards that are online."""
        if isinstance(action, Discard):
            self._check_results.pop(action.id, None)
        for shard in self.shards:
            if shard.number not in self.core.shards.away:
                shard.receive(action)
        self._world.checkers.told_shards(action)

    def _publish(self, action: Publish) -> None:
        self._send_shards(action)
        published = Published(action.version, action.slot, dict(action.merged))
        self.published[action.fragment] = published
        self._world.checkers.published(action.fragment, published)

    def check_result(self, key: ContributionId, announce: Announce) -> tuple[bool, bool, float]:
        """Return (hash ok, finite, norm) of a contribution. The world decides this once, when it first arrives."""
        if key not in self._check_results:
            self._check_results[key] = self._world.fault_of(announce)
            hash_ok, finite, norm = self._check_results[key]
            self._world.checkers.arrived(key, ok=hash_ok and finite, norm=whole_norm(norm, len(self.shards)))
        return self._check_results[key]

    def _commit(self, action: Commit) -> None:
        self._world.checkers.committing(action.record)
        self._store.commit(action.record)

    def commit_done(self, record: Record) -> None:
        """Add a stored commit to `tape`, and report it to the machine."""
        self.tape.append(record)
        self.feed(CommitDone(record))

    def _run_over(self) -> None:
        self.over = True

    def exit(self) -> None:
        """End the process after the run's end, which cuts off the learners that are still there."""
        self.alive = False
        for stream, peer in (self.streams | self._closing).items():
            peer.syncer_died(stream)

    # ------------------------------------------------------------ called by the network

    def stream_opened(self, stream: int, agent: Peer, hello: Hello) -> None:
        if self.asleep:  # an earlier event in the queue may end the syncer, so the checks are repeated
            self.when_awake(partial(self.stream_opened, stream, agent, hello))
        elif self.alive:
            self.streams[stream] = agent
            self.feed(StreamOpened(stream, hello))
        else:
            if self.is_paused:
                agent.receive(stream, wrong_syncer(hello, self._world.config.run_id) or RUN_PAUSED)
            agent.syncer_died(stream)

    def stream_closed(self, stream: int) -> None:
        def closed() -> None:
            self.streams.pop(stream, None)
            self.feed(StreamClosed(stream))

        self.when_awake(closed)

    def received(self, stream: int, message: object) -> None:
        for old in self._superseded:
            if stream in old.streams:
                old.feed(Received(stream, message))

        def read() -> None:
            if stream in self.streams:
                self.feed(Received(stream, message))

        self.when_awake(read)
