"""A simulated shard.

The shard of a single-shard run is in the syncer's own process: messages arrive at once, and both are suspended
together. Several shards are separate processes: messages take time, and each learner sends and fetches a part of every
fragment.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from math import ceil, hypot, sqrt
from typing import Any, Protocol, assert_never

from atoll.protocol.messages import Announce, ContributionId, Merged, SessionId, Version
from atoll.syncer.machine.events import (
    Accept,
    ContributionArrived,
    Discard,
    DropValues,
    ExpectValues,
    FromShard,
    Hold,
    Load,
    Loaded,
    Merge,
    MergeDone,
    Prune,
    Publish,
    Save,
    Saved,
    SaveFailed,
    ShardAction,
    ShardAnswer,
    ShardBack,
    ShardLost,
    SyncerEvent,
    ValuesArrived,
)
from atoll.tensors.bits import CHAIN_MAX, PLAIN
from simulator.disk import Disk
from simulator.environment import Environment
from simulator.links import Line

SAVE_MERGES = 10
"""Duration of a checkpoint, in merges."""
WAIT_NS = 5_000_000_000
"""How long uploads and downloads wait for the syncer's matching message, which may arrive later than they do."""
NO_SPACE = "no space left on device"
Answer = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Published:
    """Result of downloading a fragment."""

    version: Version
    slot: int
    newest_merged: dict[SessionId, int]
    payload: Any = None
    chain: tuple[tuple[Version, int], ...] = ()
    """Base and size of the differences that led to it, oldest first."""

    def download_bytes(self, held: Version | None, whole_bytes: int) -> int:
        """Return the size of the download for a learner that holds this version."""
        if held == self.version:
            return 0
        if held is None or held not in dict(self.chain):
            return whole_bytes
        return min(whole_bytes, sum(size_bytes for base, size_bytes in self.chain if base >= held))

    def merged_for(self, session: SessionId) -> Merged:
        """Return the newest merged seq of `session` in this version."""
        seq = self.newest_merged.get(session)
        return Merged() if seq is None else Merged(session.generation, seq)


class Coordinator(Protocol):
    """The syncer, as its shards use it."""

    disk: Disk
    shards: list[SimShard]

    def feed(self, event: SyncerEvent, /) -> None: ...
    def awake(self, action: Callable[[], None], /) -> None: ...
    def living(self, action: Callable[[], None], /) -> Callable[[], None]: ...
    def truth(self, key: Any, announce: Any, /) -> tuple[bool, bool, float]: ...


@dataclass(slots=True)
class _Contributions:
    """The contributions that a shard expects or has received."""

    expected: dict[ContributionId, Accept] = field(default_factory=dict)
    held: dict[ContributionId, int] = field(default_factory=dict)
    """The withdrawn admission of each held contribution."""
    payloads: dict[ContributionId, Any] = field(default_factory=dict)
    checks: dict[ContributionId, object] = field(default_factory=dict)
    """A token for the current check of each payload, so that the result of an earlier check is ignored."""
    results: dict[ContributionId, ContributionArrived] = field(default_factory=dict)
    discarded: dict[tuple[SessionId, int], int] = field(default_factory=dict)
    """Newest discarded seq, by session and fragment."""

    def accept(self, action: Accept) -> None:
        self.held.pop(action.id, None)
        self.expected[action.id] = action

    def hold(self, action: Hold) -> None:
        self._forget(action.id)
        self.held[action.id] = action.admission

    def discard(self, key: ContributionId) -> None:
        self._forget(key)
        self.held.pop(key, None)
        newest = self.discarded.get((key.session, key.fragment), 0)
        self.discarded[key.session, key.fragment] = max(newest, key.seq)

    def refusal(self, key: ContributionId, admission: int) -> str | None:
        """Return the answer to an upload that is held or discarded; None for any other."""
        if admission <= self.held.get(key, -1):
            return "held"
        if key.seq <= self.discarded.get((key.session, key.fragment), 0):
            return "unwanted"
        return None

    def _forget(self, key: ContributionId) -> None:
        for table in (self.expected, self.payloads, self.checks, self.results):
            table.pop(key, None)


class _MergeTimes:
    """Draws the durations of a shard's merges, which run one at a time."""

    def __init__(self, world: Environment, number: int, usual_ns: int, *, varies: bool) -> None:
        self._world = world
        self.usual_ns = usual_ns
        self._varies = varies
        self._chance = random.Random(f"shard/{world.seed}/{number}")
        self._busy_until_ns = 0

    def draw_ns(self) -> int:
        """Return the duration of one merge."""
        if not self._varies:
            return self.usual_ns
        return int(self.usual_ns * self._chance.uniform(*self._world.merge_spread))

    def enqueue(self, extra_ns: int) -> int:
        """Queue a merge behind the others, and return the time from now until it ends."""
        now_ns = self._world.clock.now_ns
        self._busy_until_ns = max(self._busy_until_ns, now_ns) + self.draw_ns() + extra_ns
        return self._busy_until_ns - now_ns


class SimShard:
    """One shard of a world."""

    def __init__(
        self, world: Environment, syncer: Coordinator, number: int, *, merge_ns: int, link_ns: int | None
    ) -> None:
        """Start a shard with a latency of `link_ns` to the syncer, or in the syncer's process if that is None."""
        self._world = world
        self._syncer = syncer
        self.number = number
        self.alive = True
        self._apart = link_ns is not None
        self._merge_times = _MergeTimes(world, number, merge_ns, varies=self._apart)
        self._down = Line(world.clock, link_ns or 0)
        self._up = Line(world.clock, link_ns or 0)
        self._session = 0
        """Number of its deaths. Callbacks from before the last one are ignored."""
        self._session_at_syncer = 0
        """The value of `_session` that the syncer's messages are meant for."""
        self._merger = world.make_merger(world)
        self._begin()

    def _begin(self) -> None:
        """Start with empty memory."""
        self._contributions = _Contributions()
        self._early: dict[Callable[[], bool], Callable[[], None]] = {}
        """Uploads and downloads that arrived before the syncer's message about them: a function that returns True once
        it could handle them, and a callback for a broken connection."""
        self._wanted: dict[int, ExpectValues] = {}
        self._turns: dict[int, int] = {}
        """Newest request for each fragment's values."""
        self.states: dict[int, Any] = {}
        """Committed states, by fragment."""
        self._made: dict[int, Any] = {}
        self._loaded: dict[int, Any] = {}
        self._chains: dict[int, tuple[Version, tuple[tuple[Version, int], ...]]] = {}
        """Version and chain of each fragment's newest merge."""
        self.published: dict[int, Published] = {}

    # ------------------------------------------------------------ between syncer and shard

    def receive(self, action: ShardAction) -> None:
        """Receive an action from the syncer."""
        if not self._apart:
            self._do(action)
            return
        session = self._session_at_syncer
        self._down.send(lambda: self._do(action) if session == self._session else None)

    def _do(self, action: ShardAction) -> None:
        match action:
            case Accept():
                self._accept(action)
            case Hold():
                self._contributions.hold(action)
            case Discard():
                self._contributions.discard(action.id)
            case Merge():
                self._merge(action)
            case Publish():
                self._publish(action)
            case _:
                self._do_with_values(action)
        if self._early:
            self._later(0, lambda: self.awake(self._retry_early))

    def _do_with_values(self, action: ExpectValues | DropValues | Save | Load | Prune) -> None:
        match action:
            case ExpectValues():
                self._made.pop(action.fragment, None)
                self._wanted[action.fragment] = action
                self._turns[action.fragment] = action.turn
            case DropValues():
                self._made.pop(action.fragment, None)
                self._wanted.pop(action.fragment, None)
            case Save():
                self._save(action)
            case Load():
                self._load(action)
            case Prune():
                self._prune(action)
            case _:
                assert_never(action)

    def _retry_early(self) -> None:
        self._early = {check: broken for check, broken in self._early.items() if not check()}

    def _answer(self, event: ShardAnswer) -> None:
        syncer = self._syncer
        if self._apart:
            self._send_syncer(lambda: syncer.feed(FromShard(self.number, event)))
        else:
            syncer.feed(event)

    def _later(self, delay_ns: float, act: Callable[[], None]) -> None:
        """Call `act` after a delay, unless the shard dies before."""
        session = self._session
        self._world.clock.call_after(delay_ns, lambda: act() if session == self._session else None)

    def awake(self, act: Callable[[], None]) -> None:
        """Call `act` now, or when the syncer resumes if this shard is alive and part of its process."""
        if self._apart or not self.alive:
            act()
        else:
            self._syncer.awake(act)

    def die(self, for_ns: int) -> bool:
        """Simulate kill -9, followed by a restart after a time. Returns False if it cannot die separately."""
        if not self._apart or not self.alive:
            return False
        self.halt()
        self._send_syncer(lambda: self._syncer.feed(ShardLost(self.number)))
        self._later(for_ns, self._return)
        return True

    def _send_syncer(self, send: Callable[[], None]) -> None:
        """Send something to the syncer; it is lost if the syncer dies in the meantime."""
        self._up.send(self._syncer.living(send))

    def halt(self) -> None:
        """Die together with the syncer."""
        self.alive = False
        self._session += 1
        for broken in self._early.values():
            broken()
        self._begin()
        for agent in self._world.processes:
            agent.shard_died(self.number)

    def go_on(self) -> None:
        """Continue beside a restarted syncer."""
        self.alive = True
        self._session_at_syncer = self._session

    def _return(self) -> None:
        self.alive = True
        session = self._session
        syncer = self._syncer

        def back() -> None:
            self._session_at_syncer = session
            syncer.feed(ShardBack(self.number))

        self._send_syncer(lambda: syncer.awake(back))

    # ------------------------------------------------------------ merge and serve (R11)

    def _merge(self, action: Merge) -> None:
        world = self._world
        payloads = [self._contributions.payloads[weighted.id] for weighted in action.inputs]
        assert self.published[action.fragment].version == action.base
        state = self.states[action.fragment]
        announces = [self._contributions.expected[weighted.id].announce for weighted in action.inputs]
        made = self._merger.merge(action, state, payloads, announces)
        self._made[action.fragment] = made
        coded_bytes = 0 if action.bits == PLAIN else world.wire_bytes(action.fragment, action.bits)
        chain = (*self.published[action.fragment].chain, (action.base, coded_bytes)) if coded_bytes else ()
        self._chains[action.fragment] = action.version, chain[-CHAIN_MAX:]
        size_bytes = self.part_bytes(world.fragment_bytes[action.fragment]) * (2 if action.exact else 1)
        done = MergeDone(
            action.slot,
            world.merge_is_finite(),
            self._merger.hash(made),
            size_bytes,
            1.0,
            coded_bytes=self.part_bytes(coded_bytes),
            bands_ns=world.bands_ns(action.band_rows),
            threads=world.cores,
        )
        self._later(self._merge_times.enqueue(done.bands_ns), lambda: self._answer(done))

    def part_bytes(self, size_bytes: int) -> int:
        """Return the size of one shard's part, rounded up."""
        return ceil(size_bytes / len(self._syncer.shards))

    def _publish(self, action: Publish) -> None:
        fragment = action.fragment
        loaded = self._loaded.pop(action.fragment, None)
        state = self._made.pop(fragment, loaded)
        self.states[fragment] = state
        made, chain = self._chains.pop(fragment, (None, ()))
        payload = self._merger.payload(state)
        chain = chain if made == action.version else ()
        self._wanted.pop(fragment, None)
        self.published[fragment] = Published(action.version, action.slot, dict(action.merged), payload, chain)
        self._world.checkers.values.served(fragment, self.published[fragment])

    def serve(self, fragment: int, version: Version, answer: Callable[[Published | None], None]) -> None:
        """Start a download of at least this version. The answer is None if the shard is dead or does not have it."""
        if not self.alive:
            answer(None)
            return

        def check() -> bool:
            found = self.published.get(fragment)
            if found is None or found.version < version:
                return False
            answer(found)
            return True

        if not check():
            self._wait(check, lambda: answer(None), lambda: answer(None))

    def _wait(self, check: Callable[[], bool], give_up: Callable[[], None], broken: Callable[[], None]) -> None:
        """Retry `check` after each message of the syncer, for up to WAIT_NS."""
        self._early[check] = broken

        def over() -> None:
            if self._early.pop(check, None) is not None:
                give_up()

        self._later(WAIT_NS, lambda: self.awake(over))

    # ------------------------------------------------------------ checkpoints and values (R12, R39)

    def _save(self, action: Save) -> None:
        states = self._made | self.states
        session = self._session
        hashes = tuple(self._merger.hash(states[index]) for index in range(self._world.config.fragments))

        def stored(ok: bool) -> None:
            if session == self._session:
                self._answer(Saved(action.name, hashes) if ok else SaveFailed(action.name, NO_SPACE, no_space=True))

        file = f"{action.name}/{self.number}"
        disk = self._syncer.disk
        self._later(
            SAVE_MERGES * self._merge_times.draw_ns(), lambda: disk.replace(file, (action.full, states), stored)
        )

    def _load(self, action: Load) -> None:
        self.states = {}
        self.published = {}
        self._made = {}
        self._loaded = {}
        self._wanted = {}
        self._chains = {}
        answer = Loaded(action.turn)
        merger = self._merger
        for checkpoint in action.checkpoints:
            found = self._syncer.disk.safe(f"{checkpoint.name}/{self.number}")
            if not found:
                answer = Loaded(action.turn, checkpoint.name, "a file is missing")
                break
            [(full, states)] = found
            for index, state in states.items():
                before = self._loaded.get(index)
                self._loaded[index] = state if full else merger.state_of(index, merger.payload(state), before)
        self._later(self._merge_times.draw_ns(), lambda: self._answer(answer))

    def _prune(self, action: Prune) -> None:
        for file in self._syncer.disk.names():
            name, _, shard = file.partition("/")
            if shard == str(self.number) and name <= action.newest and name not in action.kept:
                self._syncer.disk.remove(file)

    def _values_arrived(self, key: ContributionId, payload: Any, admission: int, answer: Answer) -> bool:
        """Handle the values of a fragment; return False if the syncer's request for them has not arrived yet."""
        fragment = key.fragment
        wanted = self._wanted.get(key.fragment)
        if self._turns.get(fragment, -1) < admission:
            return False
        if wanted is None or (wanted.session, wanted.turn) != (key.session, admission):
            answer("unwanted")
            return True
        made = self._merger.state_of(fragment, payload)
        self._made[fragment] = made
        del self._wanted[fragment]
        self._answer(ValuesArrived(fragment, admission, True, self._merger.hash(made)))
        answer("ok")
        return True

    # ------------------------------------------------------------ what learners send (R6, R27)

    def _accept(self, action: Accept) -> None:
        self._contributions.accept(action)
        found = self._contributions.results.get(action.id)
        if found is not None and found.admission < action.admission:
            self._send(found)

    def has(self, key: ContributionId) -> bool:
        """Whether all bytes of its part have arrived."""
        return key in self._contributions.payloads

    def upload_arrived(self, key: ContributionId, payload: Any, admission: int, answer: Answer) -> None:
        """Handle a complete upload. The answer is ok, unwanted, held, or broken if the shard has died."""

        def check() -> bool:
            if key.seq == 0:
                return self._values_arrived(key, payload, admission, answer)
            return self._upload_arrived(key, payload, admission, answer)

        if not self.alive:
            answer("broken")
        elif not check():
            self._wait(check, lambda: answer("unwanted"), lambda: answer("broken"))

    def _upload_arrived(self, key: ContributionId, payload: Any, admission: int, answer: Answer) -> bool:
        refusal = self._contributions.refusal(key, admission)
        if refusal is not None:
            answer(refusal)
            return True
        expected = self._contributions.expected.get(key)
        if expected is None:
            return False
        if key not in self._contributions.payloads:  # a new agent may repeat an upload of the previous one
            self._contributions.payloads[key] = payload
            hash_ok, finite, norm = self._part_of(key, expected.announce)
            wire_bytes = self.part_bytes(self._world.wire_bytes(key.fragment, expected.announce.bits))
            found = ContributionArrived(key, str(key), hash_ok, finite, norm, wire_bytes=wire_bytes)
            found = self._merger.measured(found, payload)
            check = object()
            self._contributions.checks[key] = check
            self._later(self._merge_times.usual_ns // 2, lambda: self.awake(lambda: self._checked(found, check)))
        answer("ok")
        return True

    def _checked(self, found: ContributionArrived, check: object) -> None:
        """Report the result of a check, unless the bytes were dropped meanwhile."""
        if self._contributions.checks.get(found.id) is check:
            self._send(found)

    def _send(self, found: ContributionArrived) -> None:
        found = replace(found, admission=self._contributions.expected[found.id].admission)
        self._contributions.results[found.id] = found
        self._answer(found)

    def _part_of(self, key: ContributionId, announce: Announce) -> tuple[bool, bool, float]:
        """Return (hash ok, finite, norm) of its part. Faults affect only one part."""
        hash_ok, finite, norm = self._syncer.truth(key, announce)
        count = len(self._syncer.shards)
        here = announce.seq % count == self.number
        return hash_ok or not here, finite or not here, norm if count == 1 else norm / sqrt(count)


def whole_norm(norm: float, shards: int) -> float:
    """Combine equal parts exactly as the syncer's state machine does."""
    return norm if shards == 1 else hypot(*[norm / sqrt(shards)] * shards)
