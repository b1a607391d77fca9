"""Drives the syncer's state machine."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from atoll.common.state_machine import SetTimer, Wake
from atoll.protocol.config import in_force
from atoll.protocol.messages import Announce, ContributionId, Hello, SyncerMessage
from atoll.protocol.reasons import ReasonCode
from atoll.storage.checkpoints.reopening import reopening_lines
from atoll.storage.tape.records import Checkpoint, Record
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.syncer.machine.events import (
    ClockJumped,
    CloseStream,
    Commit,
    CommitDone,
    Discard,
    Notice,
    Paused,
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
from atoll.syncer.machine.syncer import Syncer
from simulator.clock import Timer
from simulator.disk import Disk
from simulator.environment import Environment
from simulator.shard import Published, SimShard, whole_norm
from simulator.standbys import OPERATOR_NS, SimStandbys
from simulator.superseded import Superseded

PAUSED_NS = 1_000_000_000
"""Time until a paused run is resumed."""
RETRY_NS = 1_000_000_000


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
        self._world = world
        self._limits = {"learners_max": learners_max} if learners_max else {}
        self.memory_bytes = memory * max(world.fragment_bytes) or None
        self._term = 1
        self.alive = True
        self.core = self._machine(shards)
        self.disk = Disk(world.clock, commit_ns)
        self.tape: list[Record] = []
        self.notices: list[str] = []
        self.streams: dict[int, Peer] = {}
        self._closing: dict[int, Peer] = {}
        self.over = False
        self.standbys: SimStandbys | None = None
        link_ns = shard_link_ns if shards > 1 else None
        self.shards = [SimShard(world, self, number, merge_ns=merge_ns, link_ns=link_ns) for number in range(shards)]
        self.published: dict[int, Published] = {}
        """Newest published version of each fragment."""
        self._truths: dict[ContributionId, tuple[bool, bool, float]] = {}
        self._commits: deque[Record] = deque()
        self._held: deque[Callable[[], None]] | None = None
        """What waits for a line with `sync`, while the store fails; None: nothing has to wait."""
        self._flushing = False
        self._superseded: list[Superseded] = []
        self._chance = random.Random(f"syncer/{world.seed}")
        self._asleep_since_ns: int | None = None
        self._queue: deque[Callable[[], None]] = deque()
        self._timer = Timer(world.clock, self.living(lambda: self.feed(Wake())))

    def _machine(self, shards: int) -> Syncer:
        return Syncer(
            self._world.config,
            self._world.layout,
            memory_bytes=self.memory_bytes,
            shards=shards,
            join=lambda fragment, hashes: hashes[0],
            **self._limits,
        )

    def start(self) -> None:
        self.feed(Started(term=1, has_init=False))

    # ------------------------------------------------------------ death and return (R11, R13)

    def die(self, for_ns: int, *, machine: bool = False, lingers_ns: int = 0) -> bool:
        """Simulate kill -9 of the syncer and its shards, followed by a restart from the store after a time.

        machine: lines that were not stored may be lost. lingers_ns: it is only cut off from the store, and keeps its
        learners for so long.
        """
        if not self.alive or self.asleep or self.over:
            return False
        old = Superseded(self._world.clock, self.core, self.streams | self._closing, blocked=self._held is not None)
        if lingers_ns:
            self._superseded.append(old)
            self._world.clock.call_after(lingers_ns, old.exit)
        else:
            old.exit()
        self.alive = False
        self.streams = {}
        self._closing = {}
        self._held = None
        self._flushing = False
        self._term += 1
        self._commits.clear()
        for shard in self.shards:
            shard.halt()
        if machine:
            self.disk.crash(self._chance)
            self.disk.drop_torn("tape")
        self._world.clock.call_after(OPERATOR_NS if self.standbys else for_ns, self.living(self._restart))
        return True

    def replace(self, loading_ns: int) -> None:
        """Let a standby continue the run, after the time that it needs to load it."""
        self.wake()
        self.die(loading_ns, machine=True)
        self._term += 1  # nobody else restarts it
        self._world.clock.call_after(loading_ns, self._restart)

    def _paused(self) -> None:
        if self.die(PAUSED_NS) and self.standbys:  # the simulated pause is that of SIGTERM
            self.standbys.offered()

    def roll_back(self, target: Checkpoint, code: ReasonCode, for_ns: int = 0) -> bool:
        """End the syncer, and return the run to a checkpoint. False if the syncer cannot end now."""
        term = self._term
        if not self.die(for_ns):
            return False
        snapshot = self.snapshot()
        length = in_force(self._world.config, snapshot.record().changes).length
        for line in reopening_lines(snapshot, target, length, term, self._world.clock.now_ns, code):
            self.disk.append("tape", line)
        self.disk.sync_now("tape")
        return True

    def snapshot(self) -> RunSnapshot:
        """Return the state of the run according to all written lines: the page cache survives a process."""
        snapshot = RunSnapshot(self._world.config.norm_steps_max)
        for record in self.disk.read("tape"):
            snapshot.feed(record)
        return snapshot

    def _restart(self) -> None:
        self.disk.sync_now("tape")
        records = self.disk.read("tape")
        snapshot = self.snapshot()
        if snapshot.record().phase == "over":  # a real syncer refuses to start
            self.over = True
            return
        stored = set(map(id, records))
        known = set(map(id, self.tape))
        # The commit of a new line was in progress, and now counts.
        self.tape[:] = [each for each in self.tape if id(each) in stored] + [r for r in records if id(r) not in known]
        if self.standbys:
            self.standbys.started()
        self.alive = True
        self.core = self._machine(len(self.shards))
        self._timer = Timer(self._world.clock, self.living(lambda: self.feed(Wake())))
        self._truths.clear()
        self._world.checkers.syncer_restarts(lines_lost=not known <= stored)
        for shard in self.shards:
            shard.go_on()
        committed = snapshot.committed
        self.feed(Started(self._term, False, snapshot.record(), committed.rows(), committed.checkpoints))

    def living(self, act: Callable[..., object]) -> Callable[..., Any]:
        """Wrap a callback so that it does nothing if the syncer has died since."""
        term = self._term
        return lambda *found: act(*found) if term == self._term else None

    def feed(self, event: SyncerEvent) -> None:
        """Handle an event and execute its actions in order, or queue it while the syncer is suspended."""
        if not self.alive:
            return
        if self._asleep_since_ns is not None:
            self._queue.append(lambda: self.feed(event))
            return
        self._world.checkers.before(event)
        for action in self.core.handle(event, now_ns=self._world.clock.now_ns):
            self._do(action)
        self._world.after_syncer(event)

    def _do(self, action: SyncerAction) -> None:
        match action:
            case Send():
                self._send(action)
            case Write():
                self._write(action)
            case SetTimer():
                self._set_timer(action)
            case Commit():
                self._commit(action)
            case Publish():
                self._publish(action)
            case Notice():
                self.notices.append(action.text)
            case CloseStream():
                self._close_stream(action)
            case RunOver():
                self._outward(self._run_over)
            case Paused():
                self._outward(lambda: self._soon(self._paused))
            case RollBack():
                self._world.checkers.rolls_back(action.checkpoint)
                self._when_stored(lambda: self._soon(lambda: self.roll_back(action.checkpoint, ReasonCode.ALL_LOST)))
            case _:
                self._send_shards(action)

    # ------------------------------------------------------------ suspension

    @property
    def asleep(self) -> bool:
        return self._asleep_since_ns is not None

    def sleep(self) -> None:
        """Suspend the syncer: it neither reads nor sends."""
        if self._asleep_since_ns is None and self.alive:
            self._asleep_since_ns = self._world.clock.now_ns

    def wake(self) -> None:
        """Resume, and handle queued events first."""
        if self._asleep_since_ns is None:
            return
        gap_ns = self._world.clock.now_ns - self._asleep_since_ns
        self._asleep_since_ns = None
        if gap_ns > self._world.config.clock_jump_min_ns:
            self.feed(ClockJumped(gap_ns))
        while self._queue and self._asleep_since_ns is None:
            self._queue.popleft()()

    def awake(self, act: Callable[[], None]) -> None:
        """Call `act` now, or when the syncer resumes. Calls to a dead syncer are lost."""
        if not self.alive:
            return
        if self._asleep_since_ns is not None:
            self._queue.append(act)
        else:
            act()

    # ------------------------------------------------------------ actions

    def _send(self, action: Send) -> None:
        agent = self.streams.get(action.stream)
        if agent is not None:
            self._world.checkers.sent(action.stream, agent.name, action.message)
            self._outward(partial(agent.receive, action.stream, action.message))

    def _close_stream(self, action: CloseStream) -> None:
        agent = self.streams.pop(action.stream, None)
        if agent is not None:
            self._closing[action.stream] = agent
            self._outward(lambda: self._closing.pop(action.stream).stream_closed_by_syncer(action.stream))

    def _write(self, action: Write) -> None:
        self.tape.append(action.record)
        self.disk.append("tape", action.record)
        if action.sync and (self.disk.full or self._held is not None):
            self._when_stored(lambda: None)
        elif action.sync:
            self.disk.sync_now("tape")

    def _outward(self, act: Callable[[], None]) -> None:
        if self._held is None:
            act()
        else:
            self._held.append(act)

    def _when_stored(self, act: Callable[[], None]) -> None:
        self._held = self._held or deque()
        self._held.append(act)
        self._flush()

    def _soon(self, act: Callable[[], object]) -> None:
        """Call `act` after the present event."""
        self._world.clock.call_after(0, self.living(lambda: self.awake(self.living(act))))

    def _send_shards(self, action: Any) -> None:
        """Send an action to all connected shards; others receive it when they are back."""
        if isinstance(action, Discard):
            self._truths.pop(action.id, None)
        for shard in self.shards:
            if shard.number not in self.core.shards.away:
                shard.receive(action)
        self._world.checkers.told_shards(action)

    def _publish(self, action: Publish) -> None:
        self._send_shards(action)
        found = self.published[action.fragment] = Published(action.version, action.slot, dict(action.merged))
        self._world.checkers.published(action.fragment, found)

    def truth(self, key: ContributionId, announce: Announce) -> tuple[bool, bool, float]:
        """Return (hash ok, finite, norm) of a contribution, equal for all its parts and repetitions."""
        if key not in self._truths:
            hash_ok, finite, norm = self._truths[key] = self._world.fault_of(announce)
            self._world.checkers.arrived(key, ok=hash_ok and finite, norm=whole_norm(norm, len(self.shards)))
        return self._truths[key]

    def _commit(self, action: Commit) -> None:
        self._world.checkers.committing(action.record)
        self.disk.append("tape", action.record)
        self._commits.append(action.record)
        self._flush()

    def _flush(self) -> None:
        """Store the lines so far, retrying while that fails. Then finish the commits, and release what waits."""
        if self._flushing or not (self._commits or self._held):
            return
        self._flushing = True
        commits = len(self._commits)
        held = len(self._held or ())

        def stored(ok: bool) -> None:
            if not ok:
                self._world.clock.call_after(RETRY_NS, self.living(again))
                return
            for _ in range(held):
                assert self._held is not None
                self._held.popleft()()
            self._held = self._held or None
            for _ in range(commits):
                self.tape.append(record := self._commits.popleft())
                self.feed(CommitDone(record))
            again()

        def again() -> None:
            self._flushing = False
            self._flush()

        self.disk.sync("tape", self.living(lambda ok: self.awake(self.living(partial(stored, ok)))))

    def _set_timer(self, action: SetTimer) -> None:
        self._timer.set(action.at_ns)

    def _run_over(self) -> None:
        self.over = True

    # ------------------------------------------------------------ called by the network

    def stream_opened(self, stream: int, agent: Peer, hello: Hello) -> None:
        if self.asleep:  # an earlier event in the queue may end the syncer, so the checks are repeated
            self.awake(partial(self.stream_opened, stream, agent, hello))
        elif self.alive:
            self.streams[stream] = agent
            self.feed(StreamOpened(stream, hello))
        else:
            agent.syncer_died(stream)

    def stream_closed(self, stream: int) -> None:
        def closed() -> None:
            self.streams.pop(stream, None)
            self.feed(StreamClosed(stream))

        self.awake(closed)

    def received(self, stream: int, message: object) -> None:
        for old in self._superseded:
            if stream in old.streams:
                old.feed(Received(stream, message))

        def read() -> None:
            if stream in self.streams:
                self.feed(Received(stream, message))

        self.awake(read)
