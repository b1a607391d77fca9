"""Checks before a run begins that it has enough memory and disk space."""

from __future__ import annotations

import shutil
from math import ceil
from pathlib import Path

import psutil

from atoll.common.bucket import Location, local_folder
from atoll.common.memory_limits import free_memory, gib
from atoll.errors import ConfigError, RunError
from atoll.protocol.config import SHARDS_MAX, RunConfig
from atoll.syncer.machine.learners.admission import memory_bytes_min
from atoll.syncer.shard.buffers import drop_spares
from atoll.syncer.workers.placement import Placement
from atoll.tensors.layout import Layout

SYNCER_BYTES = 13
"""Memory of a syncer per value: parameters and momentum in fp32, the update in bf16, and working space."""
WORKER_BYTES = 150_000_000
"""Memory of a worker process besides its values: Python, gRPC and their buffers."""
CHECKPOINTS_BYTES = 20
"""Disk bytes per value for two checkpoints. Any older ones are removed when the disk is full."""
MODEL_BYTES = 4
"""Bytes per value of the final model."""
FREE_MEMORY_DIVISOR = 4
"""By default, contributions may use the free memory divided by this number."""


def memory_for_contributions(memory_bytes: int | None, config: RunConfig, layout: Layout, machines: int = 1) -> int:
    """Return the memory in bytes that contributions may use on all machines together.

    `memory_bytes` is the user's setting. Without one, it is a quarter of the free memory, or the required minimum.
    Raises ConfigError if the setting is below that minimum.
    """
    sizes = layout.payload_sizes(config.payload)
    least_bytes = memory_bytes_min(config.learners, sizes)
    if memory_bytes is None:
        memory = free_memory()
        return max(least_bytes, 0 if memory is None else machines * memory.free_bytes // FREE_MEMORY_DIVISOR)
    if memory_bytes < least_bytes:
        raise ConfigError(
            f"memory={gib(memory_bytes)} is too little: {config.learners} learners that send {gib(max(sizes))} each "
            f"need {gib(least_bytes)}; raise it, or use more fragments"
        )
    return memory_bytes


def needed_memory_bytes(config: RunConfig, layout: Layout, placement: Placement) -> int:
    """Return the memory that a machine needs for its workers, its values, and the contributions to one slot."""
    model_bytes = SYNCER_BYTES * sum(fragment.size for fragment in layout.fragments)
    contribution_bytes = memory_bytes_min(config.learners, layout.payload_sizes(config.payload))
    share = len(placement.shards) / placement.run_shards
    return int(share * (model_bytes + contribution_bytes)) + WORKER_BYTES * len(placement.workers)


def check_memory(config: RunConfig, layout: Layout, placement: Placement) -> None:
    """Raise RunError if this machine has too little memory for its share of the run."""
    # Unmap the buffers that wait for reuse. They would count twice below, as free and as resident memory.
    drop_spares()
    memory = free_memory()
    if memory is None:
        return
    needed_bytes = needed_memory_bytes(config, layout, placement)
    # A standby that has served the run before may not have released the old values yet.
    available_bytes = memory.free_bytes + psutil.Process().memory_info().rss
    if available_bytes < needed_bytes:
        machines = min(SHARDS_MAX, ceil(placement.machines * needed_bytes / available_bytes))
        raise RunError(
            f"the syncer needs {gib(needed_bytes)} of memory on this machine, but {memory.where} leaves only "
            f"{gib(available_bytes)}; give it more, or use more such machines with `--syncer-machines {machines}`"
        )


def check_disk(run: Location, layout: Layout) -> None:
    """Raise RunError if checkpoints and the final model would fill the disk. Kept contributions are not counted."""
    directory = local_folder(run)
    needed_bytes = sum(layout.fragment_sizes) * _disk_bytes_per_value(run)
    while not directory.exists():
        directory = directory.parent
    free_bytes = shutil.disk_usage(directory).free
    if free_bytes < needed_bytes:
        raise RunError(
            f"the run needs {gib(needed_bytes)} on the disk of {directory}, which has {gib(free_bytes)} free; free "
            "some space, or choose a directory on another disk"
        )


def _disk_bytes_per_value(run: Location) -> int:
    if isinstance(run, Path):
        return MODEL_BYTES + CHECKPOINTS_BYTES
    return MODEL_BYTES  # Checkpoints go to the bucket.


def describe_capacity(run: Location) -> str:
    """Return how large a model this machine can merge, so that users see it before their model has loaded."""
    limits = {"disk space": shutil.disk_usage(local_folder(run)).free / _disk_bytes_per_value(run)}
    memory = free_memory()
    if memory is not None:
        limits["memory"] = memory.free_bytes / SYNCER_BYTES
    scarce = min(limits, key=limits.__getitem__)
    return f"this machine has the {scarce} to merge up to {limits[scarce] / 1e9:.1f}B trained parameters"
