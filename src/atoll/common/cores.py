"""The number of cores that this process may use, and whether it has to wait for them."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from atoll.common.control_groups import CGROUPS, PROC, groups_of, lines_of

SAMPLE_NS = 100_000_000
STARVED_NS = 5_000_000_000
STARVED_SHARE = 0.02
"""Share of a sample that a thread has waited for a core if it is starved. It then counts as such for STARVED_NS."""


def usable_cores(proc: Path = PROC, cgroups: Path = CGROUPS) -> int:
    """Return the number of cores within the limits of this process's container, at least 1.

    More threads would be slower, because the kernel pauses all of them when the container's CPU quota is used up.
    """
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(1, min([cores, *(int(quota) for quota in _quotas(proc, cgroups))]))


class Starvation:
    """Follows how long one thread waits for a core. Only Linux reports that; elsewhere it is never starved."""

    def __init__(self) -> None:
        self._sampled_ns = self._waited_ns = 0
        self._until_ns = time.monotonic_ns() + STARVED_NS  # nothing is known yet, and starts are busy

    def is_starved(self, now_ns: int) -> bool:
        """Return whether the calling thread has recently waited for long. now_ns: from time.monotonic_ns()."""
        if (span_ns := now_ns - self._sampled_ns) >= SAMPLE_NS:
            waited_ns = sum(int(line.split()[1]) for line in lines_of(PROC / "thread-self/schedstat"))
            if waited_ns - self._waited_ns > STARVED_SHARE * span_ns:
                self._until_ns = now_ns + STARVED_NS
            self._sampled_ns = now_ns
            self._waited_ns = waited_ns
        return now_ns < self._until_ns


def _quotas(proc: Path, cgroups: Path) -> Iterator[float]:
    for version, group in groups_of("cpu", proc, cgroups):
        with contextlib.suppress(ValueError, IndexError, ZeroDivisionError):  # "max" means no limit
            if version == 2:
                quota, period = lines_of(group / "cpu.max")[0].split()
            else:
                quota, period = (lines_of(group / f"cpu.cfs_{name}_us")[0] for name in ("quota", "period"))
            if int(quota) > 0:
                yield int(quota) / int(period)
