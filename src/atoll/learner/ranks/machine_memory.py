"""Adds up the host memory that a learner's ranks need on each machine, at their peak."""

from collections import Counter
from collections.abc import Sequence

from atoll.learner.exchange.fragment_parts import part_values
from atoll.learner.ranks.blocks import payload_sizes
from atoll.learner.ranks.regions import Block
from atoll.learner.ranks.remote_ranks import SERVER_THREADS
from atoll.learner.ranks.replica_copies import SecondaryFragments
from atoll.learner.ranks.routes import BlockRoute
from atoll.protocol.config import RunConfig
from atoll.protocol.site_link.shared_memory import plan_of
from atoll.tensors.layout import PAYLOAD_BYTES, Layout


def bytes_by_machine(
    layout: Layout,
    settings: RunConfig,
    routes: Sequence[BlockRoute],
    blocks: Sequence[tuple[Block, ...]],
    machines: Sequence[str],
) -> dict[str, int]:
    """Return the bytes of each machine, given each rank's route, blocks and machine. The first also has the agent."""
    sizes = [payload_sizes(layout, own, settings.payload) for own in blocks]
    totals = Counter({machines[0]: plan_of(layout, settings).total_bytes})
    for route, machine, (usual_bytes, fp32_bytes) in zip(routes, machines, sizes, strict=True):
        totals[machine] += _temporary_bytes(max(fp32_bytes), is_secondary=route.primary is not None)
        served_bytes = sorted(max(sizes[rank].fp32_bytes) for rank in route.served)
        totals[machine] += sum(served_bytes[-SERVER_THREADS:])
        if route.primary is None:
            totals[machine] += _own_buffer_bytes(usual_bytes, fp32_bytes, settings.inboxes)
        if route.secondaries:
            totals[machine] += settings.inboxes * 2 * max(usual_bytes)  # Each also holds an anchor and sent values.
    return dict(totals)


def _temporary_bytes(fragment_bytes: int, *, is_secondary: bool) -> int:
    """Return the fp32 values that the plain path holds, which the first and the last update take."""
    if not is_secondary:
        return fragment_bytes
    value_bytes = PAYLOAD_BYTES["fp32"]
    return value_bytes * part_values(fragment_bytes // value_bytes, SecondaryFragments.plain_parts)


def _own_buffer_bytes(usual_bytes: Sequence[int], fp32_bytes: Sequence[int], inboxes: int) -> int:
    """Return the anchors, uploads and inboxes of a rank. A final anchor replaces an anchor and an upload."""
    return 2 * sum(usual_bytes) + inboxes * max(fp32_bytes)
