"""Decides the way of each rank's blocks to and from the agent's memory, which only the ranks on its machine can map.

    agent's memory ── a rank there ── first replica ─┬─ replica ── the next one on its machine
                                                     └─ replica ─┬─ ...

Ranks that hold the same blocks are *replicas*. Only the first of them fetches an update, and the machines pass it on
in a binary tree. So the agent's machine sends one copy of the model and any other at most two, however many there are.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import cycle, pairwise

from atoll.learner.ranks.regions import Block


@dataclass(slots=True)
class Route:
    """The ranks with which one rank exchanges blocks."""

    source: int | None = None
    """Gives it its updates, and takes its uploads. None if it maps the agent's memory."""
    replicas: list[int] = field(default_factory=list)
    """It passes its updates on to these."""
    served: dict[int, tuple[Block, ...]] = field(default_factory=dict)
    """It copies the blocks of these ranks to and from the agent's memory."""


def routes_of(blocks: Sequence[tuple[Block, ...]], machines: Sequence[str]) -> list[Route]:
    """Return the route of each rank, given its blocks and its machine. The agent is on that of rank 0."""
    routes = [Route() for _ in blocks]
    # Rank 0 has enough to do with the messages of all ranks.
    servers = cycle([rank for rank, machine in enumerate(machines) if rank and machine == machines[0]] or [0])
    for ranks in _remote_replicas(blocks, machines):
        first = ranks[0]  # the others upload nothing, because the lowest rank that holds a block does
        routes[first].source = server = next(servers)
        routes[server].served[first] = blocks[first]
        for parent, child in _tree(ranks, machines):
            routes[child].source = parent
            routes[parent].replicas.append(child)
    return routes


def _remote_replicas(blocks: Sequence[tuple[Block, ...]], machines: Sequence[str]) -> list[list[int]]:
    groups: dict[Hashable, list[int]] = defaultdict(list)
    for rank, own in enumerate(blocks):
        if machines[rank] != machines[0]:
            groups[tuple((block.name, block.region) for block in own)].append(rank)
    return list(groups.values())


def _tree(ranks: Sequence[int], machines: Sequence[str]) -> Iterator[tuple[int, int]]:
    """Yield (parent, child). An update enters each machine once."""
    by_machine = defaultdict(list)
    for rank in ranks:
        by_machine[machines[rank]].append(rank)
    groups = list(by_machine.values())
    for index, group in enumerate(groups):
        if index:
            yield groups[(index - 1) // 2][0], group[0]
        yield from pairwise(group)
