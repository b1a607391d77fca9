"""Drives the syncer's state machine."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from atoll.common.state_machine import SetTimer, Wake
from atoll.protocol.messages import Announce, ContributionId, Hello, SyncerMessage
from atoll.simulator.clock import Timer
from atoll.simulator.disk import Disk
from atoll.simulator.environment import Environment
from atoll.simulator.shard import NO_SPACE, Published, SimShard, whole_norm
from atoll.storage.committed import Committed
from atoll.storage.records import Record
from atoll.storage.run_snapshot import RunSnapshot
from atoll.syncer.machine.events import (
    ClockJumped,
    CloseStream,
    Commit,
    CommitDone,
    Discard,
    DiskFailed,
    Notice,
    Paused,
    Publish,
    Received,
    RunOver,
    Send,
    Started,
    StreamClosed,
    StreamOpened,
    SyncerAction,
    SyncerEvent,
    Write,
    WriteModel,
)
from atoll.syncer.machine.syncer import Syncer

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
        self.over = False
        self.models_written = 0
        """Number of models written before the end of the run."""
        link_ns = shard_link_ns if shards > 1 else None
        self.shards = [SimShard(world, self, number, merge_ns=merge_ns, link_ns=link_ns) for number in range(shards)]
        self.published: dict[int, Published] = {}
        """Newest published version of each fragment."""
        self._truths: dict[ContributionId, tuple[bool, bool, float]] = {}
        self.committed = Committed()
        """Committed fragments according to the synced lines."""
        self.lost = False
        """Whether the files of the committed fragments are lost (R12)."""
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

    def die(self, for_ns: int, *, lost: bool = False) -> bool:
        """Simulate kill -9 of the syncer and its shards, followed by a restart from disk after a time.

        lost: only the tape survives.
        """
        if not self.alive or self._asleep_since_ns is not None:
            return False
        self.alive = False
        self._term += 1
        streams, self.streams = self.streams, {}
        for stream, peer in streams.items():
            peer.syncer_died(stream)
        for shard in self.shards:
            shard.halt()
            if lost:
                shard.lose_files()
        self.lost |= lost and bool(self.committed.rows())
        self._world.clock.call_after(for_ns, self._restart)
        return True

    def _restart(self) -> None:
        """Restart. All written lines are there, synced or not, because the page cache survives a process."""
        records = self.disk.read("tape")
        previous = {id(record) for record in self.tape}
        for record in records:
            if id(record) not in previous:  # this line's commit was in progress, and now counts
                self.tape.append(record)
                self.committed.feed(record)
        standing = RunSnapshot(self._world.config.norm_steps_max)
        for record in records:
            standing.feed(record)
        self.disk.sync_now("tape")
        self.alive = True
        self.core = self._machine(len(self.shards))
        self._timer = Timer(self._world.clock, self.living(lambda: self.feed(Wake())))
        self._truths.clear()
        self._world.checkers.syncer_restarts()
        for shard in self.shards:
            shard.go_on()
        self.feed(Started(self._term, False, standing.record(), standing.committed.rows(), self.lost))

    def living(self, act: Callable[..., None]) -> Callable[..., None]:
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
                self._run_over(action)
            case WriteModel():
                self.models_written += 1
            case Paused():
                self._world.clock.call_after(0, lambda: self.die(PAUSED_NS))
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
            agent.receive(action.stream, action.message)

    def _close_stream(self, action: CloseStream) -> None:
        agent = self.streams.pop(action.stream, None)
        if agent is not None:
            agent.stream_closed_by_syncer(action.stream)

    def _write(self, action: Write) -> None:
        self.tape.append(action.record)
        self.disk.append("tape", action.record)
        if action.sync:
            self.disk.sync_now("tape")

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
        previous = self.published.get(action.fragment)
        found = self.published[action.fragment] = Published(action.version, action.slot, dict(action.merged))
        if previous is None or previous.version != action.version:
            self._world.checkers.published(action.fragment, found)

    def truth(self, key: ContributionId, announce: Announce) -> tuple[bool, bool, float]:
        """Return (hash ok, finite, norm) of a contribution, equal for all its parts and repetitions."""
        if key not in self._truths:
            hash_ok, finite, norm = self._truths[key] = self._world.fault_of(announce)
            self._world.checkers.arrived(key, ok=hash_ok and finite, norm=whole_norm(norm, len(self.shards)))
        return self._truths[key]

    def _commit(self, action: Commit) -> None:
        """Write and sync the line that commits a slot."""
        self._world.checkers.committing(action.record)

        def lined(ok: bool) -> None:
            if ok:
                self.tape.append(action.record)
                self.committed.feed(action.record)
                self.lost &= bool(action.slot)
            else:
                self.disk.retract("tape", action.record)
            self.feed(CommitDone(action.slot) if ok else DiskFailed(action.slot, NO_SPACE))

        if not self.disk.full:
            self.disk.append("tape", action.record)
        self.disk.sync("tape", self.living(lined))

    def _set_timer(self, action: SetTimer) -> None:
        self._timer.set(action.at_ns)

    def _run_over(self, action: RunOver) -> None:
        self.over = True

    # ------------------------------------------------------------ called by the network

    def stream_opened(self, stream: int, agent: Peer, hello: Hello) -> None:
        def opened() -> None:
            self.streams[stream] = agent
            self.feed(StreamOpened(stream, hello))

        if self.alive:
            self.awake(opened)
        else:
            agent.syncer_died(stream)

    def stream_closed(self, stream: int) -> None:
        def closed() -> None:
            self.streams.pop(stream, None)
            self.feed(StreamClosed(stream))

        self.awake(closed)

    def received(self, stream: int, message: object) -> None:
        def read() -> None:
            if stream in self.streams:
                self.feed(Received(stream, message))

        self.awake(read)
