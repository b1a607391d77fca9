"""Checks before a run begins that it has enough memory and disk space."""

from __future__ import annotations

import os
from pathlib import Path

from atoll.common.memory_limits import free_memory, gib
from atoll.errors import ConfigError, RunError
from atoll.protocol.config import RunConfig
from atoll.syncer.machine.admission import memory_bytes_min
from atoll.tensors.layout import Layout

SHARE = 4
"""Contributions may use one part in this many of the free memory."""
STATE_BYTES = 16
"""Bytes per value on disk: parameters and momentum in fp32, of the newest version and the one before."""
PAYLOADS = 4
"""Copies in the payload format: the update, its chain of differences, and the shadows of two versions."""
MODEL_BYTES = 4
"""Bytes per value of the final model."""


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


def check_disk(directory: Path, config: RunConfig, layout: Layout) -> None:
    """Raise RunError if the first merges would fill the disk. Kept contributions are not counted."""
    values = sum(fragment.size for fragment in layout.fragments)
    needed_bytes = values * (STATE_BYTES + MODEL_BYTES) + PAYLOADS * sum(layout.payload_sizes(config.payload))
    while not directory.exists():
        directory = directory.parent
    found = os.statvfs(directory)
    free_bytes = found.f_bavail * found.f_frsize
    if free_bytes < needed_bytes:
        raise RunError(
            f"the run needs {gib(needed_bytes)} on the disk of {directory}, which has {gib(free_bytes)} free; free "
            "some space, or choose a directory on another disk"
        )
