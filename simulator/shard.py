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
    """The quantized differences that led to this version, oldest first, as (base version, size in bytes)."""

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
    def when_awake(self, action: Callable[[], None], /) -> None: ...
    def unless_dead(self, action: Callable[[], None], /) -> Callable[[], None]: ...
    def check_result(self, key: Any, announce: Any, /) -> tuple[bool, bool, float]: ...


@dataclass(slots=True)
class _Contributions:
    """The contributions that a shard expects or has received."""

    expected: dict[ContributionId, Accept] = field(default_factory=dict)
    held: dict[ContributionId, int] = field(default_factory=dict)
    """For each contribution that waits for memory, the number of the upload attempt that was stopped."""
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
        self._has_own_process = link_ns is not None
        self._merge_times = _MergeTimes(world, number, merge_ns, varies=self._has_own_process)
        self._down = Line(world.clock, link_ns or 0)
        self._up = Line(world.clock, link_ns or 0)
        self._deaths = 0
        """Number of times that the shard has died. Callbacks from before its last death are ignored."""
        self._deaths_seen_by_syncer = 0
        """The value of `_deaths` when the shard last connected. Actions for an earlier process are dropped."""
        self._merger = world.make_merger(world)
        self._clear_memory()

    def _clear_memory(self) -> None:
        """Start with empty memory."""
        self._contributions = _Contributions()
        self._waiting_transfers: dict[Callable[[], bool], Callable[[], None]] = {}
        """Transfers that arrived before the syncer's message about them.

        Each key retries a transfer, and returns whether it was handled. Its value is called if the shard dies.
        """
        self._value_requests: dict[int, ExpectValues] = {}
        self._newest_turns: dict[int, int] = {}
        """Number of the syncer's newest request for each fragment's values."""
        self.states: dict[int, Any] = {}
        """Committed states, by fragment."""
        self._uncommitted: dict[int, Any] = {}
        """States from a merge or an upload that wait for their Publish, by fragment."""
        self._loaded: dict[int, Any] = {}
        """States from a checkpoint that wait for their Publish, by fragment."""
        self._chains: dict[int, tuple[Version, tuple[tuple[Version, int], ...]]] = {}
        """For each fragment's newest merge, its version and the quantized differences that lead to that version."""
        self.published: dict[int, Published] = {}

    # ------------------------------------------------------------ between syncer and shard

    def receive(self, action: ShardAction) -> None:
        """Receive an action from the syncer."""
        if not self._has_own_process:
            self._perform(action)
            return
        deaths = self._deaths_seen_by_syncer
        self._down.send(lambda: self._perform(action) if deaths == self._deaths else None)

    def _perform(self, action: ShardAction) -> None:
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
                self._perform_on_values(action)
        if self._waiting_transfers:
            self._later(0, lambda: self.when_awake(self._retry_waiting_transfers))

    def _perform_on_values(self, action: ExpectValues | DropValues | Save | Load | Prune) -> None:
        match action:
            case ExpectValues():
                self._uncommitted.pop(action.fragment, None)
                self._value_requests[action.fragment] = action
                self._newest_turns[action.fragment] = action.turn
            case DropValues():
                self._uncommitted.pop(action.fragment, None)
                self._value_requests.pop(action.fragment, None)
            case Save():
                self._save(action)
            case Load():
                self._load(action)
            case Prune():
                self._prune(action)
            case _:
                assert_never(action)

    def _retry_waiting_transfers(self) -> None:
        self._waiting_transfers = {
            check: on_shard_death for check, on_shard_death in self._waiting_transfers.items() if not check()
        }

    def _answer(self, event: ShardAnswer) -> None:
        syncer = self._syncer
        if self._has_own_process:
            self._send_syncer(lambda: syncer.feed(FromShard(self.number, event)))
        else:
            syncer.feed(event)

    def _later(self, delay_ns: float, act: Callable[[], None]) -> None:
        """Call `act` after a delay, unless the shard dies before."""
        deaths = self._deaths
        self._world.clock.call_after(delay_ns, lambda: act() if deaths == self._deaths else None)

    def when_awake(self, act: Callable[[], None]) -> None:
        """Call `act` now. If this shard runs inside a suspended syncer, call it when the syncer resumes."""
        if self._has_own_process or not self.alive:
            act()
        else:
            self._syncer.when_awake(act)

    def die(self, for_ns: int) -> bool:
        """Simulate kill -9, followed by a restart after a time. Returns False if it cannot die separately."""
        if not self._has_own_process or not self.alive:
            return False
        self.halt()
        self._send_syncer(lambda: self._syncer.feed(ShardLost(self.number)))
        self._later(for_ns, self._restart)
        return True

    def _send_syncer(self, send: Callable[[], None]) -> None:
        """Send something to the syncer; it is lost if the syncer dies in the meantime."""
        self._up.send(self._syncer.unless_dead(send))

    def halt(self) -> None:
        """Lose all memory, and break all transfers. Unlike `die`, this neither notifies the syncer nor restarts."""
        self.alive = False
        self._deaths += 1
        for on_shard_death in self._waiting_transfers.values():
            on_shard_death()
        self._clear_memory()
        for agent in self._world.processes:
            agent.shard_died(self.number)

    def resume(self) -> None:
        """Continue beside a restarted syncer."""
        self.alive = True
        self._deaths_seen_by_syncer = self._deaths

    def _restart(self) -> None:
        self.alive = True
        deaths = self._deaths
        syncer = self._syncer

        def back() -> None:
            self._deaths_seen_by_syncer = deaths
            syncer.feed(ShardBack(self.number))

        self._send_syncer(lambda: syncer.when_awake(back))

    # ------------------------------------------------------------ merge and serve (R11)

    def _merge(self, action: Merge) -> None:
        """Compute a merge at once, and answer when its simulated duration has passed."""
        world = self._world
        payloads = [self._contributions.payloads[weighted.id] for weighted in action.inputs]
        assert self.published[action.fragment].version == action.base
        state = self.states[action.fragment]
        announces = [self._contributions.expected[weighted.id].announce for weighted in action.inputs]
        new_state = self._merger.merge(action, state, payloads, announces)
        self._uncommitted[action.fragment] = new_state
        coded_bytes = 0 if action.bits == PLAIN else world.wire_bytes(action.fragment, action.bits)
        chain = (*self.published[action.fragment].chain, (action.base, coded_bytes)) if coded_bytes else ()
        self._chains[action.fragment] = action.version, chain[-CHAIN_MAX:]
        size_bytes = self.part_bytes(world.fragment_bytes[action.fragment]) * (2 if action.exact else 1)
        done = MergeDone(
            action.slot,
            world.merge_is_finite(),
            self._merger.hash(new_state),
            size_bytes,
            1.0,
            coded_bytes=self.part_bytes(coded_bytes),
            bands_ns=world.bands_ns(action.band_rows),
            transfer_load=world.transfer_load(),
            transfer_cpu_load=world.transfer_cpu_load(),
        )
        self._later(self._merge_times.enqueue(done.bands_ns), lambda: self._answer(done))

    def part_bytes(self, size_bytes: int) -> int:
        """Return the size of one shard's part, rounded up."""
        return ceil(size_bytes / len(self._syncer.shards))

    def _publish(self, action: Publish) -> None:
        """Serve a committed version. Its state comes from a merge or an upload, or else from a checkpoint."""
        fragment = action.fragment
        loaded = self._loaded.pop(action.fragment, None)
        state = self._uncommitted.pop(fragment, loaded)
        self.states[fragment] = state
        chain_version, chain = self._chains.pop(fragment, (None, ()))
        payload = self._merger.payload(state)
        chain = chain if chain_version == action.version else ()
        self._value_requests.pop(fragment, None)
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

    def _wait(
        self, check: Callable[[], bool], on_give_up: Callable[[], None], on_shard_death: Callable[[], None]
    ) -> None:
        """Let a transfer wait for the syncer's message about it.

        `check` runs after each message of the syncer, until it returns True. If that takes longer than WAIT_NS,
        `on_give_up` is called. If the shard dies first, `on_shard_death` is called.
        """
        self._waiting_transfers[check] = on_shard_death

        def on_timeout() -> None:
            if self._waiting_transfers.pop(check, None) is not None:
                on_give_up()

        self._later(WAIT_NS, lambda: self.when_awake(on_timeout))

    # ------------------------------------------------------------ checkpoints and values (R12, R39)

    def _save(self, action: Save) -> None:
        """Write all fragments to one file after a delay, and report whether the disk had space."""
        # Committed states take precedence. Only version 0 is saved before its commit.
        states = self._uncommitted | self.states
        deaths = self._deaths
        hashes = tuple(self._merger.hash(states[index]) for index in range(self._world.config.fragments))

        def stored(ok: bool) -> None:
            if deaths == self._deaths:
                self._answer(Saved(action.name, hashes) if ok else SaveFailed(action.name, NO_SPACE, no_space=True))

        file = f"{action.name}/{self.number}"
        disk = self._syncer.disk
        self._later(
            SAVE_MERGES * self._merge_times.draw_ns(), lambda: disk.replace(file, (action.full, states), stored)
        )

    def _load(self, action: Load) -> None:
        """Drop all values in memory, read the action's checkpoints in order, and answer after a delay."""
        self.states = {}
        self.published = {}
        self._uncommitted = {}
        self._loaded = {}
        self._value_requests = {}
        self._chains = {}
        answer = Loaded(action.turn)
        merger = self._merger
        for checkpoint in action.checkpoints:
            found = self._syncer.disk.read_synced(f"{checkpoint.name}/{self.number}")
            if not found:
                answer = Loaded(action.turn, checkpoint.name, "a file is missing")
                break
            [(full, states)] = found
            for index, state in states.items():
                # A checkpoint that is not full lacks the momentum, which then comes from the previous checkpoint.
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
        request = self._value_requests.get(key.fragment)
        if self._newest_turns.get(fragment, -1) < admission:
            return False
        if request is None or (request.session, request.turn) != (key.session, admission):
            answer("unwanted")
            return True
        new_state = self._merger.state_of(fragment, payload)
        self._uncommitted[fragment] = new_state
        del self._value_requests[fragment]
        self._answer(ValuesArrived(fragment, admission, True, self._merger.hash(new_state)))
        answer("ok")
        return True

    # ------------------------------------------------------------ what learners send (R6, R27)

    def _accept(self, action: Accept) -> None:
        """Expect a contribution. If the syncer requests bytes that are already here, report their arrival again."""
        self._contributions.accept(action)
        found = self._contributions.results.get(action.id)
        if found is not None and found.admission < action.admission:
            self._report_arrival(found)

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
        """Store a contribution and start its check. Return False if the syncer's Accept has not arrived yet."""
        refusal = self._contributions.refusal(key, admission)
        if refusal is not None:
            answer(refusal)
            return True
        expected = self._contributions.expected.get(key)
        if expected is None:
            return False
        if key not in self._contributions.payloads:  # a new agent may repeat an upload of the previous one
            self._contributions.payloads[key] = payload
            hash_ok, finite, norm = self._check_part(key, expected.announce)
            wire_bytes = self.part_bytes(self._world.wire_bytes(key.fragment, expected.announce.bits))
            found = ContributionArrived(key, str(key), hash_ok, finite, norm, wire_bytes=wire_bytes)
            found = self._merger.measured(found, payload)
            check = object()
            self._contributions.checks[key] = check
            self._later(
                self._merge_times.usual_ns // 2, lambda: self.when_awake(lambda: self._finish_check(found, check))
            )
        answer("ok")
        return True

    def _finish_check(self, found: ContributionArrived, check: object) -> None:
        """Report the result of a check, unless the bytes were dropped meanwhile."""
        if self._contributions.checks.get(found.id) is check:
            self._report_arrival(found)

    def _report_arrival(self, found: ContributionArrived) -> None:
        found = replace(found, admission=self._contributions.expected[found.id].admission)
        self._contributions.results[found.id] = found
        self._answer(found)

    def _check_part(self, key: ContributionId, announce: Announce) -> tuple[bool, bool, float]:
        """Return (hash ok, finite, norm) of this shard's part. A contribution's fault shows on only one shard."""
        hash_ok, finite, norm = self._syncer.check_result(key, announce)
        count = len(self._syncer.shards)
        gets_fault = announce.seq % count == self.number
        return hash_ok or not gets_fault, finite or not gets_fault, norm if count == 1 else norm / sqrt(count)


def whole_norm(norm: float, shards: int) -> float:
    """Return a norm after splitting it over the shards and combining it, with the state machine's rounding errors."""
    return norm if shards == 1 else hypot(*[norm / sqrt(shards)] * shards)
