"""Free memory, by machine and control group.

Shared memory is allocated page by page at first access. If a page cannot be allocated, the kernel kills the process in
the middle of training, with a bus error or as out of memory. Learners therefore check before they join.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from atoll.common.control_groups import CGROUPS, PROC, groups_of, lines_of

NAMES = {
    1: ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_inactive_file ", "total_active_file ")),
    2: ("memory.max", "memory.current", ("inactive_file ", "active_file ")),
}
"""Limit, usage and reclaimable cache, by version of control groups."""
GIB = 2**30


@dataclass(frozen=True, slots=True)
class FreeSpace:
    """Free bytes, and the name of the limit."""

    free_bytes: int
    where: str


def free_memory(proc: Path = PROC, cgroups: Path = CGROUPS) -> FreeSpace | None:
    """Return the tightest limit, or None if the system reports none."""
    return min([*_of_machine(proc), *_of_groups(proc, cgroups)], key=lambda memory: memory.free_bytes, default=None)


def free_disk(fd: int) -> FreeSpace:
    """Return the free space of the file system of an open file."""
    stat = os.fstatvfs(fd)
    return FreeSpace(stat.f_bavail * stat.f_frsize, "the temporary folder (TMPDIR)")


def _of_machine(proc: Path) -> Iterator[FreeSpace]:
    free = {line.split(":")[0]: line.split()[1] for line in lines_of(proc / "meminfo") if ":" in line}
    if "MemAvailable" in free:
        kib = int(free["MemAvailable"]) + int(free.get("SwapFree", 0))
        yield FreeSpace(1024 * kib, "this machine's memory")


def _of_groups(proc: Path, cgroups: Path) -> Iterator[FreeSpace]:
    for version, group in groups_of("memory", proc, cgroups):
        yield from _of_group(group, *NAMES[version])


def _of_group(group: Path, limit: str, usage: str, cache: tuple[str, ...]) -> Iterator[FreeSpace]:
    """Yield one group's limit. Cached files, such as a model that was just loaded, count as free memory."""
    with contextlib.suppress(ValueError, IndexError):  # "max" means no limit; the file may also be missing
        limit_bytes = int(lines_of(group / limit)[0])
        used_bytes = int(lines_of(group / usage)[0])
        idle = [int(line.split()[1]) for line in lines_of(group / "memory.stat") if line.startswith(cache)]
        yield FreeSpace(max(0, limit_bytes - used_bytes + sum(idle)), f"the memory limit of this job ({limit})")


def gib(size_bytes: int) -> str:
    """Format a size."""
    return f"{size_bytes / GIB:.2f} GiB" if size_bytes >= GIB / 100 else f"{size_bytes / 2**20:.1f} MiB"
