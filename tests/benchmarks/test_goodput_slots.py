"""The slots of benchmarks.paper.goodput are those of the core: both meet the events of the same random worlds."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import pytest

from atoll.common.state_machine import Wake
from atoll.protocol.messages import Report, SessionId
from atoll.storage.tape.records import ClosedLine, QuorumLine, SlotLine
from atoll.syncer.machine.events import ClockJumped, CommitDone, Received, SyncerAction, SyncerEvent, Write
from atoll.syncer.machine.syncer import Syncer
from benchmarks.paper.goodput.slots import Slots
from tests.simulation.faults import FaultWorld, NoProgress
from tests.simulation.random_plans import LOSSES, draw

BUSY = ("waiting", "merging", "staging", "committing", "retrying")
SIDE_BY_SIDE = 25
"""Worlds whose slots are decided at once."""


@dataclass
class Moment:
    """One event of the syncer, as it was when slots were looked at."""

    now_ns: int
    first: bool = True
    """False: the syncer looks again, after a change that it made itself."""
    wakes: bool = False
    report: tuple[int, int] | None = None
    """(learner, new steps)"""
    committed: int = 0
    joined: list[int] = field(default_factory=list)
    returned: list[int] = field(default_factory=list)
    ready: list[int] = field(default_factory=list)
    named: list[tuple[int, int, int]] = field(default_factory=list)
    """(learner, fragment, slot)"""
    busy: list[int] = field(default_factory=list)
    last: int = 0

    def matters(self, before: Moment) -> bool:
        """Something is new, or time is up."""
        happened = self.report or self.committed or self.joined or self.returned or self.wakes
        return bool(happened) or replace(self, now_ns=before.now_ns, first=before.first, wakes=before.wakes) != replace(
            before, report=None, committed=0, joined=[], returned=[]
        )


class Unwatched:
    """In the place of a world's checkers: the search has them, and here they would take most of the time."""

    def __init__(self, core: Syncer) -> None:
        self._core = core

    def __getattr__(self, name: str) -> Unwatched:
        return self

    def __call__(self, *args: object, **kwargs: object) -> None:
        return None

    def sent(self, stream: int, name: str, message: object) -> SessionId | None:
        """The one thing that a world asks its checkers: whose stream it is."""
        member = self._core.roster.by_stream(stream)
        return member.session if member is not None else None


class Schedule:
    """What a world's syncer met, and what it decided."""

    def __init__(self, seed: int) -> None:
        # The goodput simulator models the paper: a given quorum, a fixed interval, equal batches and a length in steps.
        plan = draw(seed)
        settings = plan.settings | {"tokens": 0, "epochs": 0, "steps": plan.settings["steps"] or 240}
        settings["quorum"] = settings.get("quorum") or (settings["learners"] + 1) // 2
        settings |= {"stretch_max": 1, "start_wait_ns": 0, "recipe_batch_tokens": 0}
        # That simulator has no handovers, no restarts of syncer or shards, and no `atoll set`.
        plan = replace(
            plan, faults=tuple(f for f in plan.faults if f.kind not in ("syncer dies", "shard dies", "set", *LOSSES))
        )
        faults = tuple(replace(each, kind="crash") if each.kind == "terminate" else each for each in plan.faults)
        self.world = FaultWorld(replace(plan, settings=settings, faults=faults))
        self.moments: list[Moment] = []
        self.sessions: dict[SessionId, int] = {}
        self._steps: dict[int, int] = {}
        core = self.world.syncer.core
        self.world.checkers = Unwatched(core)
        self._core = core
        self._handle = core.handle
        self._try_start = core.finish.try_start
        core.handle = self._watched
        core.finish.try_start = self._looked_at
        try:
            self.world.run_plan()
        except NoProgress:
            pytest.fail(f"seed {seed} does not end")
        pairs = zip(self.moments, self.moments[1:], strict=False)
        self.moments = [*self.moments[:1], *(now for before, now in pairs if now.matters(before))]

    def _watched(self, event: SyncerEvent, *, now_ns: int) -> list[SyncerAction]:
        self._now = now_ns
        self._event = event
        self._seen = False
        self._busy: list[int] = []
        actions = self._handle(event, now_ns=now_ns)
        if self._seen:
            first = next(m for m in reversed(self.moments) if m.first)
            # Any event may find the grace window over, just before the timer does.
            first.wakes |= any(isinstance(a, Write) and isinstance(a.record, ClosedLine) for a in actions)
        return actions

    def _looked_at(self) -> bool:
        """What the syncer does first after it has taken an event in, and again after each change of its own."""
        started = self._try_start()
        busy = [slot.fragment for slot in self._core.slots.live.values() if slot.state in BUSY]
        if not self._seen:
            self.moments.append(self._moment())
        elif busy != self._busy:
            self.moments.append(
                replace(self.moments[-1], first=False, report=None, committed=0, joined=[], returned=[])
            )
        self.moments[-1].busy = self._busy = busy
        self._seen = True
        return started

    def _moment(self) -> Moment:
        core = self._core
        event = self._event
        moment = Moment(self._now, wakes=isinstance(event, Wake | ClockJumped))
        for member in core.roster:
            if member.session not in self.sessions:
                self.sessions[member.session] = len(self.sessions)
                moment.joined.append(self.sessions[member.session])
            who = self.sessions[member.session]
            if member.pace.catching_up and member.pace.returned_ns == self._now:
                moment.returned.append(who)
            if member.ready:
                moment.ready.append(who)
        for member in core.roster.with_settling():
            who = self.sessions[member.session]
            moment.named += [(who, f, c.announce.slot) for f, c in member.open.items()]
        if isinstance(event, CommitDone) and isinstance(event.record, SlotLine):
            moment.committed = event.record.slot * (not event.record.exact)
        if isinstance(event, Received) and isinstance(event.message, Report):
            reporter = core.roster.by_stream(event.stream)
            if reporter is not None:
                who = self.sessions[reporter.session]
                steps = event.message.counters.steps
                moment.report = (who, steps - self._steps.get(who, 0))
                self._steps[who] = steps
        moment.last = core.slots.last if core.finish.phase == "running" else 0
        return moment


def replay(schedules: Sequence[Schedule]) -> Slots:
    """The same events for the arrays, all worlds side by side."""
    steps = max(s.world.length.steps for s in schedules)
    slots = Slots([s.world.config for s in schedules], max(len(s.sessions) for s in schedules), steps)
    for step in range(max(len(s.moments) for s in schedules)):
        runs = np.array([i for i, s in enumerate(schedules) if step < len(s.moments)])
        moments = [schedules[i].moments[step] for i in runs]
        now_ns = np.array([m.now_ns for m in moments])
        for run, moment in zip(runs, moments, strict=True):
            _happened(slots, np.array([run]), moment)
        slots.decide(runs, now_ns)
    return slots


def _happened(slots: Slots, run: np.ndarray[Any, Any], moment: Moment) -> None:
    now_ns = np.array([moment.now_ns])
    for who in moment.joined:
        slots.joins(run, np.array([who]))
    for who in moment.returned:
        slots.returns(run, np.array([who]), now_ns)
    if moment.committed:
        slots.committed(run, np.array([moment.committed]), now_ns)
    if moment.report is not None:
        who, steps = moment.report
        slots.report(run, np.array([who]), now_ns, np.array([steps]))
    i = run[0]
    slots.ready[i] = False
    slots.named[i] = 0
    slots.busy[i] = False
    slots.ready[i, moment.ready] = True
    for who, fragment, slot in moment.named:
        slots.named[i, who, fragment] = slot
    slots.busy[i, moment.busy] = True
    slots.last[i] = moment.last


def decisions(schedule: Schedule) -> Iterator[tuple[Any, ...]]:
    """(slot, K_eff, when, grace, closed when, how many ready, who took part), as the syncer wrote them down."""
    quorums = {line.slot: line for line in schedule.world.records(QuorumLine)}
    for line in schedule.world.records(ClosedLine):
        if line.slot in quorums:
            q = quorums[line.slot]
            took_part = {schedule.sessions[c.session] for c in line.participants}
            yield line.slot, q.needed, q.now_ns, q.grace_ns, line.now_ns, line.ready, took_part


def compare(seeds: Sequence[int]) -> int:
    """How many slots were equal; fails at the first that is not."""
    schedules = [Schedule(seed) for seed in seeds]
    slots = replay(schedules)
    count = 0
    for run, (seed, schedule) in enumerate(zip(seeds, schedules, strict=True)):
        for expected in decisions(schedule):
            n = expected[0]
            took_part = set(np.flatnonzero(slots.participants[run, n]).tolist())
            figures = (slots.needed, slots.quorum_ns, slots.grace_ns, slots.closed_ns, slots.ready_then)
            assert (n, *(int(f[run, n]) for f in figures), took_part) == expected, f"seed {seed}"
            count += 1
        assert slots.reached[run] == schedule.world.syncer.core.slots.reached, f"seed {seed}"
    return count


@pytest.mark.slow
def test_slots_are_those_of_the_core__in_100_worlds() -> None:
    assert sum(compare(range(n, n + SIDE_BY_SIDE)) for n in range(0, 100, SIDE_BY_SIDE)) > 8000
