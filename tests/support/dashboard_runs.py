"""Tapes with what the dashboard must show: falling losses, rollbacks, a fork, many learners, and a month of slots."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from dataclasses import replace
from functools import cache

from atoll.protocol.config import Length
from atoll.protocol.messages import SessionId
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import (
    ClosedLine,
    MemberLine,
    QuorumLine,
    Record,
    ReportLine,
    SlotLine,
)
from simulator.specs import LearnerSpec, S
from simulator.world import World
from tests.support.spiking_runs import train_until, with_losses
from tests.support.world_tapes import equal, tape_of

CLOUD_NAME = "ip-10-128-214-107.us-central1-a.c.pretraining-prod.internal"
MONTH_NS = 30 * 24 * 3600 * S


def falling_loss(name: str, at_s: float) -> float:
    noise = random.Random(f"{name} {at_s}").gauss(0, 0.02)
    return 1.5 + 3 * math.exp(-at_s / 6) + noise


def lines_of(world: World) -> list[Record]:
    """Return a world's tape with a falling loss and a learning rate."""
    lines = with_losses(world, falling_loss)
    return [replace(line, lr=3e-4) if isinstance(line, ReportLine) else line for line in lines]


def until(lines: list[Record], stop_s: float) -> list[Record]:
    return [line for line in lines if line.now_ns < stop_s * S]


def new_world(learners: list[LearnerSpec], steps: int = 300) -> World:
    return World(seed=1, learners=learners, fragments=4, interval=8, steps=steps)


@cache
def healthy() -> list[Record]:
    """Two learners train 300 steps in 30 s."""
    world = new_world(equal(2))
    world.run()
    return lines_of(world)


@cache
def abandoned() -> list[Record]:
    """Both learners are killed after 10 s, and the tape goes on for another 10 s."""
    world = new_world(equal(2))
    train_until(world, 10)
    world.crash("l0")
    world.crash("l1")
    world.at(20 * S, lambda: None)
    train_until(world, 20)
    return lines_of(world)


@cache
def rolled_back(times: int = 1) -> list[Record]:
    """After 15 s, and then every 2 s, the run returns to the same checkpoint. Then it trains to its end."""
    world = new_world(equal(2))
    train_until(world, 15)
    target = world.syncer.snapshot().committed.ancestors()[-3]
    for number in range(times):
        train_until(world, 15 + 2 * number)
        assert world.syncer.roll_back(target, ReasonCode.ROLLED_BACK)
    world.run()
    return lines_of(world)


@cache
def forked() -> list[Record]:
    """A fork from about the middle of `healthy`, trained to its end."""
    world = new_world(equal(2))
    train_until(world, 15)
    target = world.syncer.snapshot().committed.ancestors()[-1]
    for spec in world.learners:
        world.crash(spec.name, back_after_ns=2 * S)
    assert world.syncer.continue_as_fork(target, S)
    world.run()
    return lines_of(world)


@cache
def sixteen() -> list[Record]:
    """l1 is killed and returns, l2 leaves as planned, and five learners are killed for good, one with a long name."""
    world = new_world([*equal(15), LearnerSpec(name=CLOUD_NAME)], steps=200)
    world.at(3 * S, lambda: world.crash("l1", back_after_ns=5 * S))
    world.at(6 * S, lambda: world.agents["l2"].learner.terminate())
    for name in ("l3", "l4", "l5", "l6", CLOUD_NAME):
        world.at(11 * S, lambda name=name: world.crash(name))
    train_until(world, 14)
    return lines_of(world)


def month(learner_count: int, slot_count: int) -> Iterator[Record]:
    """Yield a month of copies of one slot, at a constant speed. Each day, one learner is offline for five hours."""
    world = new_world(equal(learner_count))
    train_until(world, 2)
    lines = tape_of(world)
    merge = next(line for line in lines if isinstance(line, SlotLine) and len(line.merged) == learner_count)
    quorum = next(line for line in lines if isinstance(line, QuorumLine))
    closed = next(line for line in lines if isinstance(line, ClosedLine))
    start = next(index for index, line in enumerate(lines) if line is quorum)
    first, *others = [line for line in lines[:start] if not isinstance(line, ReportLine)]
    yield replace(first, plan=first.plan.with_length(Length(steps=2 * slot_count + 200)))
    yield from others

    reports = {work.id.session: ReportLine(0, work.id.session, 0, 0, 0.0, 0) for work in merge.merged}
    sessions = sorted(reports)
    offline: SessionId | None = None
    for slot in range(1, slot_count + 1):
        now_ns = slot * MONTH_NS // slot_count
        day, hour = divmod(now_ns // (3600 * S), 24)
        was_offline = offline
        offline = sessions[day % learner_count] if 10 <= hour < 15 else None
        if offline and not was_offline:
            yield MemberLine(now_ns, offline, "ready", "away", Reason(ReasonCode.DISCONNECTED))
        if was_offline and not offline:
            yield MemberLine(now_ns, was_offline, "away", "ready", Reason(ReasonCode.BACK))
        progress = slot / (slot_count + 100)
        online = [session for session in sessions if session != offline]
        for session in online:
            report = reports[session]
            loss = falling_loss(session.name, 30 * progress)
            report = replace(report, now_ns=now_ns, steps=report.steps + 2, lr=3e-4 * (1 - progress))
            reports[session] = replace(report, tokens=report.tokens + 10**6, loss_sum=report.loss_sum + 10**6 * loss)
            yield reports[session]
        shared = {"now_ns": now_ns, "slot": slot}
        works = tuple(replace(work, c_tokens=4 * 10**6) for work in merge.merged if work.id.session != offline)
        yield replace(quorum, **shared, ready=len(online), progress=progress, steps=2 * slot)
        yield replace(closed, **shared, ready=len(online), fragment=slot % 4)
        yield replace(merge, **shared, fragment=slot % 4, merged=works)
