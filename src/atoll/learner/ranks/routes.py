"""Routes each rank's blocks to and from the agent's memory, which only the ranks on the agent's machine can map.

    agent's memory ── a rank there ── first primary ─┬─ primary of another machine ─┬─ ...
                                                     └─ primary of another machine

Ranks that hold the same blocks are *replicas*. The lowest one on each machine is its *primary*, and the others there
read that rank's memory (shared_buffers.py). Only the first primary fetches an update, and the machines pass it on in a
binary tree. So the agent's machine sends one copy of the model and any other at most two, however many there are.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import cycle

from atoll.learner.ranks.regions import Block


@dataclass(slots=True)
class BlockRoute:
    """The ranks with which one rank exchanges blocks."""

    source: int | None = None
    """The rank that sends it updates and receives its uploads; None on the agent's machine, and for a secondary."""
    replicas: list[int] = field(default_factory=list)
    """The ranks on other machines to which it forwards its updates."""
    served: dict[int, tuple[Block, ...]] = field(default_factory=dict)
    """The remote ranks whose blocks it copies to and from the agent's memory, with these blocks."""
    primary: int | None = None
    """The replica on its machine whose inboxes it reads; None if it has buffers of its own."""
    secondaries: list[int] = field(default_factory=list)
    """The replicas on its machine that read its inboxes."""


def routes_of(blocks: Sequence[tuple[Block, ...]], machines: Sequence[str]) -> list[BlockRoute]:
    """Return the route of each rank, given its blocks and its machine. The agent is on rank 0's machine."""
    routes = [BlockRoute() for _ in blocks]
    local_followers = [rank for rank, machine in enumerate(machines) if rank and machine == machines[0]]
    servers = cycle(local_followers or [0])  # Rank 0 is busy with the messages of all ranks, so it is the last choice.
    for replicas in _replicas(blocks, machines):
        for primary, *secondaries in replicas:
            routes[primary].secondaries = secondaries
            for secondary in secondaries:
                routes[secondary].primary = primary
        remote_primaries = [primary for primary, *_ in replicas if machines[primary] != machines[0]]
        if not remote_primaries:
            continue
        first = remote_primaries[0]  # Of all replicas, only the lowest rank uploads.
        server = next(servers)
        routes[first].source = server
        routes[server].served[first] = blocks[first]
        for parent, child in _tree(remote_primaries):
            routes[child].source = parent
            routes[parent].replicas.append(child)
    return routes


def sent_values(
    routes: Sequence[BlockRoute], blocks: Sequence[tuple[Block, ...]], machines: Sequence[str], *, is_quantized: bool
) -> Counter[str]:
    """Return the number of values that each machine sends to the others per round."""
    values = Counter(dict.fromkeys(machines, 0))
    downloads = 2 if is_quantized else 1  # With quantization, a rank also fetches the values that were sent.
    for route, own, machine in zip(routes, blocks, machines, strict=True):
        if route.source is not None:
            size = sum(block.region.size for block in own)
            values[machines[route.source]] += downloads * size
            if any(block.uploads for block in own):
                values[machine] += size
    return values


def busiest_values(
    routes: Sequence[BlockRoute], blocks: Sequence[tuple[Block, ...]], machines: Sequence[str], *, is_quantized: bool
) -> int:
    """Return the values that the busiest machine moves per round, one after another.

    Each rank has one transfer thread, so the first machine receives uploads only while it sends no update.
    """
    values = sent_values(routes, blocks, machines, is_quantized=is_quantized)
    for own, machine in zip(blocks, machines, strict=True):
        if machine != machines[0] and any(block.uploads for block in own):
            values[machines[0]] += sum(block.region.size for block in own)
    return max(values.values())


def _replicas(blocks: Sequence[tuple[Block, ...]], machines: Sequence[str]) -> list[list[list[int]]]:
    """Group the ranks by the blocks that they hold, and each group by machine."""
    groups: dict[Hashable, dict[str, list[int]]] = defaultdict(lambda: defaultdict(list))
    for rank, own in enumerate(blocks):
        held = tuple((block.name, block.region) for block in own)
        groups[held][machines[rank]].append(rank)
    return [list(by_machine.values()) for by_machine in groups.values()]


def _tree(ranks: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Yield the (parent, child) edges of a binary tree."""
    for index, child in enumerate(ranks[1:]):
        yield ranks[index // 2], child
