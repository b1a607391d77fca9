"""Computes the memory, disk and throughput that a run needs, and which limit it reaches first."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.common.memory_limits import CHECKPOINTS_BYTES, MODEL_BYTES, SYNCER_BYTES
from atoll.plan import measured
from atoll.plan.recommend import (
    BYTES,
    MERGING,
    Group,
    Setup,
    load,
    merged_bytes_per_s,
    model_bytes,
    pace_s,
    round_traffic,
)
from atoll.plan.sites import Sites
from atoll.protocol.config import INBOXES, INTERVAL

BOX_CHIPS = 8
"""Most chips in one machine."""
INBOX_BYTES = 4
"""Bytes per parameter of an inbox, which must hold the last updates in fp32 (R22)."""
RANK_BYTES = 4.7
"""Bytes per parameter that one of several ranks holds (`python -m benchmarks.speed.rank_memory`)."""


@dataclass(frozen=True, slots=True)
class Limit:
    """One resource, and the share of time for which it is busy."""

    what: str
    default_load: float
    """Load with one shard, and the default interval unless the file sets one."""
    planned_load: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Needs:
    """Requirements of a run with the planned settings. Where learners differ, the largest value counts."""

    first_machine_bytes: float
    """Host memory that Atoll adds on the machine of a learner's rank 0."""
    other_machine_bytes: float
    """Host memory on each further machine of a learner; 0 if there is none."""
    syncer_memory_bytes: float
    """Sum over all shards."""
    syncer_disk_bytes: float
    """Disk space without which the syncer does not start."""
    agent_bytes_per_s: float
    """Bytes on the wire, up and down together."""
    shard_bytes_per_s: float
    """Contributions that one shard merges, in bf16."""
    limits: tuple[Limit, ...]
    """Links, agent and syncer, in the order in which a growing model reaches them."""


def needs(sites: Sites, chosen: Setup) -> Needs:
    """Return the requirements of a run with these settings."""
    parameters, groups = sites.model.parameters, chosen.groups
    traffic = [round_traffic(sites, groups, group, chosen.interval, chosen.bits) for group in groups]
    remote_shares = [_machine_share(group) for group in groups if group.chips > BOX_CHIPS]
    contributions_bytes = 2 * chosen.learners * model_bytes(sites) / chosen.fragments
    return Needs(
        first_machine_bytes=max(_first_machine_bytes(sites, chosen, group) for group in groups),
        other_machine_bytes=RANK_BYTES * parameters * max(remote_shares, default=0),
        syncer_memory_bytes=SYNCER_BYTES * parameters + contributions_bytes,
        syncer_disk_bytes=(CHECKPOINTS_BYTES + MODEL_BYTES) * parameters,
        agent_bytes_per_s=max(each.up_bytes + each.down_bytes for each in traffic) / (chosen.interval * pace_s(groups)),
        shard_bytes_per_s=merged_bytes_per_s(sites, groups, chosen.interval) / chosen.shards,
        limits=_limits(sites, chosen),
    )


def _machine_share(group: Group) -> float:
    """Return the share of the model that the ranks of one machine hold under FSDP2."""
    return min(1.0, BOX_CHIPS / group.chips)


def _first_machine_bytes(sites: Sites, chosen: Setup, group: Group) -> float:
    """Return the size of the shared memory, the local ranks' anchors, and the agent's own copies."""
    shared_bytes = model_bytes(sites) + INBOXES * INBOX_BYTES * sites.model.parameters / chosen.fragments
    anchors_bytes = (RANK_BYTES if group.chips > 1 else BYTES) * sites.model.parameters * _machine_share(group)
    traffic = round_traffic(sites, chosen.groups, group, chosen.interval, chosen.bits)
    # Quantized updates are differences to a copy of the model, and quantized uploads are kept for a retry.
    copies_bytes = model_bytes(sites) + traffic.up_bytes if traffic.quantized else 0
    return shared_bytes + anchors_bytes + copies_bytes


def _limits(sites: Sites, chosen: Setup) -> tuple[Limit, ...]:
    interval = sites.run.interval or INTERVAL
    default = dict(load(sites, chosen.groups, interval, chosen.bits))
    one_shard = merged_bytes_per_s(sites, chosen.groups, interval) / measured.SHARD_BYTES_PER_S
    default[MERGING] = max(default[MERGING], one_shard)
    planned = load(sites, chosen.groups, chosen.interval, chosen.bits)
    limits = (Limit(what, default[what], used) for what, used in planned)
    return tuple(sorted(limits, key=lambda limit: -limit.default_load))
