"""Drives the learner's state machine."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, assert_never

from atoll.common.state_machine import Wake
from atoll.learner.machine.events import (
    AgentRestarted,
    ApplyUpdate,
    Capture,
    Captured,
    CaptureSeed,
    End,
    Free,
    LearnerEvent,
    Revert,
    SendMessage,
    ShutdownRequested,
    Stepped,
    UpdateApplied,
)
from atoll.learner.machine.learner import LearnerMachine
from atoll.plan.simulator.reader import SimReader
from atoll.plan.simulator.specs import MS, TAIL_FACTOR
from atoll.protocol.agent_messages import (
    FromLearner,
    MessageReceived,
    SeedOffered,
    SessionBegun,
    StagingFreed,
    StreamLost,
)
from atoll.protocol.messages import Announce, Leave, Report, RowsGranted, SessionId, Timings, Welcome

if TYPE_CHECKING:
    from atoll.plan.simulator.agent import SimAgent
    from atoll.plan.simulator.world import World

SHUTDOWN_TIMEOUT_NS = 8_000 * MS
"""Time from SIGTERM to the kill."""
WAKE_NS = 250 * MS
"""Interval at which a waiting thread checks for events, as in the real driver."""


class SimLearner:
    """Driver of the learner's state machine in virtual time."""

    def __init__(self, world: World, agent: SimAgent, session: SessionId, before: SimLearner | None = None) -> None:
        """before: the previous session, which the syncer no longer accepts; this one continues it (R28)."""
        self._world = world
        self.agent = agent
        self.session = session
        self.core: LearnerMachine = LearnerMachine(
            world.config,
            world.layout,
            session.name,
            session.generation,
            in_place=before is not None,
            progress=0.0 if before is None else before.core.progress,
            async_copies=agent.spec.copy_ns > 0,
        )
        self._copies: deque[tuple[int, Callable[[], None]]] = deque()
        """Copies in progress: when each ends, and what to do at the first step boundary after that."""
        self.body = world.make_body(world, session)
        rows = world.dataset_rows, agent.spec.rows, agent.spec.batches_ahead
        self.reader: SimReader = before.reader if before is not None else SimReader(*rows)
        self.held: list[tuple[int, int]] = [(-1, -1)] * len(world.fragment_bytes)
        self.blocked_ns: dict[str, int] = {}
        self.hung_until_ns = 0
        self.slow = 1.0
        self.alive = True
        self._continues = before is not None
        self._chance = random.Random(f"{world.seed}/{session.name}/{session.generation}")
        self._queue: deque[LearnerEvent] = deque()
        self._blocked_since_ns: int | None = world.clock.now_ns
        self._cause = "parameters"
        self._terminated_ns: int | None = None
        """Time at which the process is killed, after SIGTERM."""
        self._busy = False
        self._agent_died = False

    @property
    def blocked(self) -> bool:
        """Whether the training thread is waiting (R9)."""
        return self._blocked_since_ns is not None

    @property
    def holds(self) -> bool:
        """Whether it is running with values of the run's model and was not asked to leave."""
        return self.alive and self._terminated_ns is None and self.trained

    @property
    def terminated(self) -> bool:
        """Whether it has received SIGTERM."""
        return self._terminated_ns is not None

    @property
    def trained(self) -> bool:
        """Whether it has ever had values of the run's model, in this session or an earlier one."""
        return self.core.state != "joining" or self._continues

    @property
    def queued(self) -> Iterable[LearnerEvent]:
        """Events to be handled at the next step boundary."""
        return self._queue

    @property
    def cause(self) -> str:
        """Cause of the newest wait."""
        return self._cause

    def push(self, event: LearnerEvent) -> None:
        """Add an event from the agent. It is handled at the next step boundary, or now if the thread is waiting."""
        if not self.alive:
            return
        self._queue.append(event)
        if self.blocked and not self._busy:
            self._drain()
            self._continue()

    def die(self) -> None:
        self.alive = False

    def terminate(self) -> None:
        """Simulate SIGTERM: the learner uploads its work from its next step boundary on, or from now on if it is
        waiting.
        """
        self._terminated_ns = self._world.clock.now_ns + SHUTDOWN_TIMEOUT_NS
        if self.blocked:
            self.agent.awake(self._shut_down)

    def _shut_down(self) -> None:
        if self._terminated_ns is not None and self.alive and not self.core.over:
            self._handle(ShutdownRequested(self._terminated_ns))

    def _handle(self, event: LearnerEvent) -> None:
        self._world.checkers.touched(self)
        self._world.checkers.sessions.receives(self, event)
        self._busy = True
        for action in self.core.handle(event, now_ns=self._world.clock.now_ns):
            match action:
                case SendMessage():
                    self._send(action)
                case Capture():
                    self._capture(action)
                case ApplyUpdate():
                    self._apply(action)
                case Free():
                    self.agent.feed(StagingFreed(action.staging))
                case Revert():
                    self.body.revert(action.fragment)
                case CaptureSeed():
                    self._capture_seed(action)
                case End():
                    self._end(action)
                case _:
                    assert_never(action)
        self._busy = False

    def _drain(self) -> None:
        while self._queue and self.alive:
            if self._is_another_session(self._queue[0]):
                self._begin_session()
                return
            event = self._queue.popleft()
            if isinstance(event, MessageReceived) and isinstance(event.message, RowsGranted):
                self.reader.rows.granted(event.message)
            self._handle(event)
        if self._agent_died and self.alive:
            self._agent_died = False
            self.agent = self.agent.heir(self.core.past())
            self._handle(AgentRestarted())

    # ------------------------------------------------------------ new agents and new sessions (R28)

    def agent_died(self) -> None:
        self._agent_died = True
        self.push(StreamLost("the agent ended"))

    def _is_another_session(self, event: LearnerEvent) -> bool:
        message = event.message if isinstance(event, MessageReceived) else None
        return isinstance(message, Welcome) and message.generation != self.session.generation

    def _begin_session(self) -> None:
        """Continue in the new generation that the syncer granted."""
        self.alive = False
        self._world.checkers.sessions.succeeded(self.session)
        welcome = self._queue[0]
        assert isinstance(welcome, MessageReceived)
        assert isinstance(welcome.message, Welcome)
        session = SessionId(self.session.name, welcome.message.generation)
        heir = SimLearner(self._world, self.agent, session, self)
        self.agent.learner = heir
        self._world.sessions.append(heir)
        heir.reader.rows.begin_session()
        heir.hung_until_ns, heir.slow, heir._terminated_ns = self.hung_until_ns, self.slow, self._terminated_ns
        self.agent.feed(SessionBegun(session.generation))
        for staging in self.core.staged():
            self.agent.feed(StagingFreed(staging))
        heir._queue = self._queue
        heir._drain()
        heir._continue()

    # ------------------------------------------------------------ actions

    def _capture(self, action: Capture) -> None:
        announce = action.announce
        self._world.checkers.captured(self, announce)
        payload = self.body.capture(announce)

        def captured() -> None:
            self.agent.uploads[announce.fragment] = payload

        self._copy(captured, Captured(announce.fragment))

    def _copy(self, end: Callable[[], None], event: LearnerEvent) -> None:
        """Simulate a copy. It takes time with an accelerator; in main memory it completes at once, without an event."""
        copy_ns = self.agent.spec.copy_ns
        if not copy_ns:
            end()
            return

        def ended() -> None:
            end()
            self._handle(event)

        until_ns = self._world.clock.now_ns + int(self._chance.uniform(0.5, 1.5) * copy_ns)
        self._copies.append((until_ns, ended))
        self._world.clock.call_at(until_ns, lambda: self.agent.awake(self._check_copies))

    def _check_copies(self) -> None:
        """Finish copies if the thread is waiting, without delaying them to the next step."""
        if self.blocked and self.alive and not self._busy:
            self._end_copies()
            self._continue()

    def _end_copies(self) -> None:
        while self._copies and self._copies[0][0] <= self._world.clock.now_ns and self.alive:
            self._copies.popleft()[1]()

    def _capture_seed(self, action: CaptureSeed) -> None:
        payloads = self.body.capture_seed(anchors=action.anchors)
        if action.anchors:
            self._world.checkers.waits.uploaded(self, payloads)
        self.agent.uploads.update(enumerate(payloads))
        self.agent.feed(SeedOffered(tuple(self._world.fragment_bytes)))

    def _apply(self, action: ApplyUpdate) -> None:
        assert tuple(action.version) > self.held[action.fragment], "updates are applied once, and versions only grow"
        payload = self.agent.staging_buffers[action.staging]

        def applied() -> None:
            self.held[action.fragment] = (action.version.epoch, action.version.n)
            self.body.apply(action.fragment, payload, action.how, subtract_sent=action.subtract_sent)

        self._copy(applied, UpdateApplied(action.fragment))

    def _send(self, action: SendMessage) -> None:
        message = action.message
        if isinstance(message, Report | Announce | Leave):
            spec, rows = self.agent.spec, self.reader.rows.read
            counters = replace(message.counters, rows=rows, private=spec.private, data_weight=spec.data_weight)
            message = replace(message, counters=counters)
        if isinstance(message, Report):
            message = replace(message, timings=Timings(tuple(sorted(self.blocked_ns.items()))))
        self.agent.feed(FromLearner(message))

    def _end(self, action: End) -> None:
        self._world.checkers.sessions.ends(self, action)
        self.alive = False
        if not action.ok:
            self.agent.die()

    # ------------------------------------------------------------ steps and waits

    def _continue(self) -> None:
        """Train the next step, or keep waiting."""
        if not self.alive or self.core.over:
            return
        now_ns = self._world.clock.now_ns
        cause = self.core.waiting
        if cause is not None:
            self._world.checkers.waits_for(self, cause)
            if self._blocked_since_ns is None:
                self._world.clock.call_after(WAKE_NS, self._wake)
            elif cause != self._cause:
                self._record_wait(self._blocked_since_ns)
            if self._blocked_since_ns is None or cause != self._cause:
                self._blocked_since_ns, self._cause = now_ns, cause
            return
        if self._blocked_since_ns is not None:
            self._record_wait(self._blocked_since_ns)
            self._blocked_since_ns = None
        self._world.checkers.waits.begins(self)
        self._world.clock.call_after(self._step_ns(), self._stepped)

    def _read_batch(self) -> None:
        self._world.checkers.received_rows(self, self.reader.next_batch())
        request = self.reader.stepped(self._world.clock.now_ns)
        if request is not None:
            self.agent.feed(FromLearner(request))

    def _record_wait(self, since_ns: int) -> None:
        spent_ns = self._world.clock.now_ns - since_ns
        self.blocked_ns[self._cause] = self.blocked_ns.get(self._cause, 0) + spent_ns

    def _step_ns(self) -> float:
        spec = self.agent.spec
        factor = self.slow * (1 + spec.jitter * self._chance.uniform(-1, 1))
        if spec.tail and self._chance.random() < spec.tail:
            factor *= TAIL_FACTOR
        return spec.step_ns * factor

    def _wake(self) -> None:
        self.agent.awake(self._check_events)

    def _check_events(self) -> None:
        if self.blocked and self.alive:
            self._end_copies()
            self._handle(Wake())
            self._drain()
            self._continue()
            self._world.clock.call_after(WAKE_NS, self._wake)

    def _stepped(self) -> None:
        self.agent.awake(self._boundary)

    def _boundary(self) -> None:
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
        tokens = self.agent.spec.tokens
        if self.core.counts:
            self._world.checkers.steps(self)
            self.body.step(tokens)
            self._read_batch()
        self._handle(Stepped(tokens, 1.0))
        self._end_copies()
        self._world.after_learner(self)
        if self.core.waiting is not None:
            self._drain()
        self._continue()
