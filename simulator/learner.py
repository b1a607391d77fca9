"""Runs the real `LearnerCore` in virtual time, with a simulated model, agent and training loop."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Protocol, assert_never

from atoll.common.state_machine import Wake
from atoll.learner.endings import error_of_end
from atoll.learner.exchange.action_executor import DONE, ActionExecutor, PendingCopy
from atoll.learner.exchange.core import LearnerCore, ToAgent, split_off_updates
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.machine.events import (
    NEW_SHARE,
    AgentRestarted,
    ApplyUpdate,
    Capture,
    CaptureSeed,
    CopyOut,
    End,
    LearnerEvent,
    ModelAction,
    Revert,
    ShutdownRequested,
)
from atoll.learner.machine.learner import LearnerMachine
from atoll.method.weight_decay import NO_DECAY
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Announce, SessionId, Timings
from atoll.protocol.site_link.agent_messages import AgentHistory, FromLearner, StreamLost
from simulator.copies import SimCopies
from simulator.environment import Environment
from simulator.fake_models import SimulatedModel
from simulator.reader import SimReader
from simulator.specs import MS, TAIL_FACTOR, LearnerSpec

SHUTDOWN_TIMEOUT_NS = 8_000 * MS
"""Time from SIGTERM to the kill."""
WAKE_NS = 250 * MS
"""Interval at which a waiting thread checks for events, as in the real driver."""


@dataclass(slots=True)
class SharedBuffers:
    """The memory that a learner shares with its agent. It survives the agent."""

    uploads: dict[int, Any] = field(default_factory=dict)
    """The captured contribution of each fragment."""
    spares: dict[int, Any] = field(default_factory=dict)
    """Captures that wait because their fragment's upload buffer is still in use."""
    copies: dict[int, Any] = field(default_factory=dict)
    """Anchors that the syncer has requested for a recovery, by fragment."""
    inboxes: dict[int, Any] = field(default_factory=dict)
    """Downloaded updates, by inbox."""


class WaitLog:
    """Tracks why the training thread waits, and for how long in total."""

    def __init__(self, now_ns: int) -> None:
        self.cause = "parameters"
        """Cause of the newest wait."""
        self.total_ns: dict[str, int] = {}
        self._since_ns: int | None = now_ns

    @property
    def is_waiting(self) -> bool:
        return self._since_ns is not None

    def wait_for(self, cause: str, now_ns: int) -> None:
        """Begin a wait, or continue the current one if it has the same cause."""
        if self._since_ns is None or cause != self.cause:
            self.end(now_ns)
            self._since_ns = now_ns
            self.cause = cause

    def end(self, now_ns: int) -> None:
        """End the current wait, if there is one."""
        if self._since_ns is not None:
            self.total_ns[self.cause] = self.total_ns.get(self.cause, 0) + now_ns - self._since_ns
            self._since_ns = None


class Agent(Protocol):
    """The simulated agent, as its learner uses it."""

    spec: LearnerSpec
    settings: RunConfig
    learner: SimLearner | None
    buffers: SharedBuffers

    def feed(self, event: ToAgent, /) -> None: ...
    def when_awake(self, action: Callable[[], None], /) -> None: ...
    def start_successor(self, past: AgentHistory, /) -> Agent: ...
    def die(self) -> None: ...


def _reader_for(spec: LearnerSpec, dataset_rows: int) -> SimReader:
    reader = SimReader(dataset_rows, spec.rows, spec.batches_ahead)
    reader.usage.is_private = spec.private
    reader.usage.weight = spec.data_weight
    reader.usage.is_uneven = spec.uneven
    return reader


class SimLearner:
    """One session of a learner, and the `Host` of its core during that session."""

    _was_asked_to_restart = False
    step_tokens: int
    """Tokens of the step that it is training."""

    def __init__(self, world: Environment, agent: Agent, session: SessionId, before: SimLearner | None = None) -> None:
        """Start a session. If it replaces the session `before`, it reuses that session's core and reader (R28)."""
        self._world = world
        self.agent = agent
        self.session = session
        self.body: SimulatedModel = world.make_body(world, session)
        spec = agent.spec
        self.reader: SimReader = before.reader if before else _reader_for(spec, world.dataset_rows)
        executor = ActionExecutor(self._begin, Timers(), async_copies=spec.copy_ns > 0)
        self._core: LearnerCore
        if before is None:
            self._core = LearnerCore(self, agent.settings, world.layout, session, executor, self.reader)
        else:
            self._core = before._core
            self._core.host = self
            self._core.executor = executor
        self.machine = self._core.machine
        self._successor: SimLearner | None = None
        self.held: list[tuple[int, int]] = [(-1, -1)] * len(world.fragment_bytes)
        """The (term, n) of the newest applied version of each fragment."""
        self.hung_until_ns = 0
        self.slow = 1.0
        self.alive = True
        self._chance = random.Random(f"{world.seed}/{session.name}/{session.generation}")
        self._queue: deque[LearnerEvent] = deque()
        self._waits = WaitLog(world.clock.now_ns)
        self._shutdown: ShutdownRequested | None = None
        """Set after SIGTERM."""
        self._diverted: set[int] = set()
        """Fragments whose captures go to the spare buffer."""
        self._copies = SimCopies(world, spec, self._chance, lambda: self.agent.when_awake(self._check_copies))
        self._busy = False
        self._agent_died = False
        world.clock.call_after(WAKE_NS, self._wake)  # It begins with a wait for its parameters.

    @property
    def blocked(self) -> bool:
        """Whether the training thread is waiting (R9)."""
        return self._waits.is_waiting

    @property
    def terminated(self) -> bool:
        """Whether it has received SIGTERM, or the syncer has asked it to restart."""
        return self._shutdown is not None or self._was_asked_to_restart

    @property
    def queued(self) -> Iterable[LearnerEvent]:
        """Events to be handled at the next step boundary."""
        return self._queue

    @property
    def cause(self) -> str:
        """Cause of the newest wait."""
        return self._waits.cause

    @property
    def blocked_ns(self) -> dict[str, int]:
        """Total time of the waits that have ended, by cause."""
        return self._waits.total_ns

    def push(self, event: LearnerEvent) -> None:
        """Add an event from the agent. Most wait for the next step boundary, unless the thread is waiting."""
        if not self.alive:
            return
        self._queue.append(event)
        if self._busy:
            return
        if self.blocked:
            self._drain()
            self._continue()
        elif self._core.executor.async_copies:
            updates, others = split_off_updates(self._queue)
            self._queue = deque(others)
            for update in updates:
                self._handle(update)

    def die(self) -> None:
        self.alive = False

    def terminate(self, *, yielding: bool = False) -> None:
        """Simulate SIGTERM: the learner hands over its work at its next step boundary, or now if it is waiting."""
        self._shutdown = ShutdownRequested(self._world.clock.now_ns + SHUTDOWN_TIMEOUT_NS, yielding)
        if self.blocked:
            self.agent.when_awake(self._shut_down)

    def _shut_down(self) -> None:
        if self._shutdown is not None and self.alive and not self.machine.over:
            self._handle(self._shutdown)

    def _handle(self, event: LearnerEvent) -> None:
        self._world.checkers.sessions.receives(self, event)
        self._call_core(self._core.handle, event)

    def _call_core(self, method: Callable[..., None], *arguments: object) -> None:
        """Call a method of the core. Afterward, end the session or start its successor if the call requires that."""
        self._world.checkers.touched(self)
        self._busy = True
        method(*arguments)
        self._busy = False
        if self.machine.ended is not None and self.alive:
            self._end(self.machine.ended)
        if self._successor is not None:
            successor = self._successor
            self._successor = None
            successor._busy = False
            successor._drain()
            successor._continue()

    def _drain(self) -> None:
        """Handle all queued events, and replace the agent if it has died."""
        while self._queue and self.alive:
            self._handle(self._queue.popleft())
        if self._agent_died and self.alive:
            self._agent_died = False
            self.agent = self.agent.start_successor(self.machine.agent_history())
            self._handle(AgentRestarted())

    def agent_died(self) -> None:
        self._agent_died = True
        self.push(StreamLost("the agent ended", of_agent=True))

    # ------------------------------------------------------------ called by the core

    def now_ns(self) -> int:
        return self._world.clock.now_ns

    def send(self, item: ToAgent) -> None:
        self.agent.feed(item)

    def divert(self, fragment: int) -> None:
        self._diverted.add(fragment)

    def timings(self) -> Timings:
        return Timings(tuple(sorted(self.blocked_ns.items())))

    def on_session_replaced(self, old: LearnerMachine) -> None:
        """Create the learner of the next session. It stays idle until the current call of the core returns."""
        self.alive = False
        self._world.checkers.sessions.succeeded(self.session)
        successor = SimLearner(self._world, self.agent, self._core.session, self)
        self._successor = successor
        self.agent.learner = successor
        self._world.sessions.append(successor)
        successor.hung_until_ns = self.hung_until_ns
        successor.slow = self.slow
        successor._shutdown = self._shutdown
        successor._queue = self._queue
        successor._busy = True

    def _begin(self, action: ModelAction) -> PendingCopy:
        match action:
            case Capture():
                return self._capture(action.announce)
            case ApplyUpdate():
                return self._apply(action)
            case Revert():
                self.body.revert(action.fragment)
            case CaptureSeed():
                self.agent.buffers.uploads.update(enumerate(self.body.capture_seed()))
            case CopyOut():
                self.agent.buffers.copies[action.fragment] = self.body.copy_anchor(action.fragment)
            case _:
                assert_never(action)
        return DONE

    # ------------------------------------------------------------ the model

    def _capture(self, announce: Announce) -> PendingCopy:
        self._world.checkers.captured(self, announce)
        payload = self.body.capture(announce)
        buffers = self.agent.buffers.spares if announce.fragment in self._diverted else self.agent.buffers.uploads
        return self._copies.capture(announce, lambda: buffers.update({announce.fragment: payload}))

    def _check_copies(self) -> None:
        """Announce finished captures. If the thread is waiting, also end the updates that are ready."""
        if not self.alive or self._busy:
            return
        if self.blocked:
            self._end_copies()
            self._continue()
        else:
            self._call_core(self._core.announce_captures)

    def _end_copies(self) -> None:
        executor = self._core.executor
        if executor.captures.ready or executor.ready_updates:
            self._call_core(self._core.end_copies, executor.captures.ready, executor.ready_updates)

    def _apply(self, action: ApplyUpdate) -> PendingCopy:
        assert tuple(action.version) > self.held[action.fragment], "updates are applied once, and versions only grow"
        payload = self.agent.buffers.inboxes[action.inbox]

        def applied() -> None:
            self.held[action.fragment] = (action.version.term, action.version.n)
            self.body.apply(action, payload)

        return self._copies.apply(action, applied)

    def _end(self, action: End) -> None:
        self._world.checkers.sessions.ends(self, action)
        self.alive = False
        has_failed = error_of_end(action) is not None
        if has_failed and self.machine.unsent_work is not None:
            self.agent.die()
        if action.reason == NEW_SHARE.text:
            self._world.restart_later(self.agent.spec)

    # ------------------------------------------------------------ steps and waits

    def _continue(self) -> None:
        """Train the next step, or keep waiting."""
        if not self.alive or self.machine.over:
            return
        now_ns = self._world.clock.now_ns
        cause = self.machine.waiting
        if cause is not None:
            self._world.checkers.waits_for(self, cause)
            if not self.blocked:
                self._world.clock.call_after(WAKE_NS, self._wake)
            self._waits.wait_for(cause, now_ns)
            return
        self._waits.end(now_ns)
        self.step_tokens = self.agent.spec.step_tokens(self.machine.run_progress.accumulation)
        self._world.checkers.waits.begins(self)
        self._world.clock.call_after(self._step_ns(), self._stepped)

    def _read_batch(self) -> None:
        self._world.checkers.received_rows(self, self.reader.next_batch())
        request = self.reader.stepped(self._world.clock.now_ns)
        if request is not None:
            self.agent.feed(FromLearner(request))

    def _step_ns(self) -> float:
        spec = self.agent.spec
        factor = self.slow * (1 + spec.jitter * self._chance.uniform(-1, 1))
        if spec.tail and self._chance.random() < spec.tail:
            factor *= TAIL_FACTOR
        return spec.step_ns * factor * (self.step_tokens / spec.tokens)

    def _wake(self) -> None:
        self.agent.when_awake(self._check_events)

    def _check_events(self) -> None:
        if self.blocked and self.alive:
            self._end_copies()
            self._handle(Wake())
            self._drain()
            self._continue()
            self._world.clock.call_after(WAKE_NS, self._wake)

    def _stepped(self) -> None:
        self.agent.when_awake(self._boundary)

    def _boundary(self) -> None:
        """Finish a step: handle the queued events, count the step, and begin the next step or a wait."""
        if not self.alive:
            return
        now_ns = self._world.clock.now_ns
        if now_ns < self.hung_until_ns:
            self._world.clock.call_at(self.hung_until_ns, self._stepped)
            return
        self._drain()
        self._shut_down()
        if not self.alive:
            return
        tokens = self.step_tokens
        decay = NO_DECAY
        if self.machine.counts_steps:
            self._world.checkers.steps(self)
            decay = self.body.step(tokens) or NO_DECAY
            self.reader.usage.loader_passes = 1 / self.agent.spec.batches if self.agent.spec.batches else None
            self._read_batch()
        self._was_asked_to_restart |= self.machine.run_progress.must_restart
        self._call_core(self._core.step, tokens, 1.0, decay)
        self._world.after_learner(self)
        if self.machine.waiting is not None:
            self._drain()
        self._continue()
