"""Learners and metrics that several test files share."""

from __future__ import annotations

import itertools
from collections import defaultdict
from typing import Any

from atoll.storage.tape.records import NoticeLine, QuorumLine, SessionEndLine, SlotLine
from simulator.specs import LearnerSpec, S
from tests.simulation.world import World


def equal(count: int, **spec: Any) -> list[LearnerSpec]:
    return [LearnerSpec(name=f"l{i}", **spec) for i in range(count)]


def regular(world: World) -> list[SlotLine]:
    return [s for s in world.records(SlotLine) if s.slot <= world.slots]


def merged_slots(world: World) -> dict[tuple[str, int], list[int]]:
    """(name, fragment) -> slots in which it was merged."""
    rows: dict[tuple[str, int], list[int]] = defaultdict(list)
    for slot in regular(world):
        for merged in slot.merged:
            rows[merged.id.session.name, slot.fragment].append(slot.slot)
    return rows


def merges_of(world: World, name: str) -> int:
    return sum(len(slots) for (who, _), slots in merged_slots(world).items() if who == name)


def longest_gap_rounds(world: World, name: str, *, first: int = 1) -> float:
    """Longest time without a merge of any fragment of `name`, in rounds of P slots, from slot `first` to the end."""
    rows = merged_slots(world)
    worst = 0
    for fragment in range(world.config.fragments):
        marks = [first, *(s for s in rows[name, fragment] if s >= first), world.syncer.core.slots.last]
        worst = max(worst, *(b - a for a, b in itertools.pairwise(marks)))
    return worst / world.config.fragments


def ends(world: World) -> list[SessionEndLine]:
    return world.records(SessionEndLine)


def yield_of(world: World) -> float:
    computed = sum(e.tokens * world.config.fragments for e in ends(world))
    return sum(sum(e.merged) for e in ends(world)) / computed


def notices(world: World) -> str:
    return "\n".join(line.text for line in world.records(NoticeLine))


def training_s(world: World) -> float:
    world.run()
    return world.records(QuorumLine)[-1].now_ns / S
