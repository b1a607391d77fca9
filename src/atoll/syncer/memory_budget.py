"""Checks before a run begins that it has enough memory and disk space."""

from __future__ import annotations

import os
from pathlib import Path

from atoll.common.bucket import Location, local_folder
from atoll.common.memory_limits import CHECKPOINTS_BYTES, MODEL_BYTES, SYNCER_BYTES, free_memory, gib
from atoll.errors import ConfigError, RunError
from atoll.protocol.config import RunConfig
from atoll.syncer.machine.admission import memory_bytes_min
from atoll.tensors.layout import Layout

SHARE = 4
"""Contributions may use one part in this many of the free memory."""


def memory_for_contributions(memory_bytes: int | None, config: RunConfig, layout: Layout) -> int:
    """Return the memory in bytes that contributions may use.

    memory_bytes: the user's setting, or None for a quarter of the free memory, but at least the required minimum.
    Raises ConfigError if the setting is below that minimum.
    """
    sizes = layout.payload_sizes(config.payload)
    least_bytes = memory_bytes_min(config.learners, sizes)
    if memory_bytes is None:
        memory = free_memory()
        return max(least_bytes, 0 if memory is None else memory.free_bytes // SHARE)
    if memory_bytes < least_bytes:
        raise ConfigError(
            f"memory={gib(memory_bytes)} is too little: {config.learners} learners that send {gib(max(sizes))} each "
            f"need {gib(least_bytes)}; raise it, or use more fragments"
        )
    return memory_bytes


def scratch_notice(layout: Layout, folder: Path) -> str:
    """Return a notice if the values of a shard do not fit into memory, and go to unnamed files in `folder`."""
    needed_bytes, memory = SYNCER_BYTES * sum(fragment.size for fragment in layout.fragments), free_memory()
    if memory is None or memory.free_bytes >= needed_bytes:
        return ""
    return (
        f"the model needs {gib(needed_bytes)} of memory, and {memory.where} has {gib(memory.free_bytes)} left, so its "
        f"values go to scratch files in {folder}, which every round rewrites; add memory, or use --shards"
    )


def check_disk(run: Location, layout: Layout) -> None:
    """Raise RunError if checkpoints and the final model would fill the disk. Kept contributions are not counted."""
    directory, values = local_folder(run), sum(fragment.size for fragment in layout.fragments)
    needed_bytes = values * (MODEL_BYTES + CHECKPOINTS_BYTES * isinstance(run, Path))
    while not directory.exists():
        directory = directory.parent
    found = os.statvfs(directory)
    free_bytes = found.f_bavail * found.f_frsize
    if free_bytes < needed_bytes:
        raise RunError(
            f"the run needs {gib(needed_bytes)} on the disk of {directory}, which has {gib(free_bytes)} free; free "
            "some space, or choose a directory on another disk"
        )
