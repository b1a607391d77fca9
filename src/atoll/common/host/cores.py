"""The number of cores that this process may use, and whether it has to wait for them."""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from atoll.common.host.control_groups import CGROUPS, PROC, groups_of, lines_of
from atoll.common.thread_pool import in_background

THIS_THREAD = 0
CORES_MAX = 8192
"""Limit of Linux. The number of cores would not do, because they may be numbered with gaps."""
SAMPLE_NS = 100_000_000
STARVED_NS = 5_000_000_000
STARVED_SHARE = 0.02
"""A thread that waits for a core for more than this share of the time counts as starved for the next STARVED_NS."""


def usable_cores(proc: Path = PROC, cgroups: Path = CGROUPS) -> int:
    """Return the number of cores that the calling thread may use within the limits of its container, at least 1.

    More threads would be slower, because the kernel pauses all of them when the container's CPU quota is used up.
    """
    return _within_quotas(_available_cores(), proc, cgroups)


def job_cores(proc: Path = PROC, cgroups: Path = CGROUPS) -> int:
    """Like `usable_cores`, but count all cores of the cpuset. OpenMP may have bound the calling thread to one."""

    def count_unbound() -> int:
        allow_all_cores(THIS_THREAD)
        return _available_cores()

    cores = in_background(count_unbound).result()  # Each thread has its own affinity, so the caller keeps its own.
    return _within_quotas(cores, proc, cgroups)


def _within_quotas(cores: int, proc: Path, cgroups: Path) -> int:
    for quota in _quotas(proc, cgroups):
        cores = min(cores, int(quota))
    return max(1, cores)


def _available_cores() -> int:
    if hasattr(os, "sched_getaffinity"):  # macOS lacks this call
        return len(os.sched_getaffinity(THIS_THREAD))
    return os.cpu_count() or 1


def allow_all_cores(pid: int) -> None:
    """Let a process that has just been started use all cores. The kernel limits them to its cpuset."""
    if hasattr(os, "sched_setaffinity"):
        with contextlib.suppress(OSError):
            os.sched_setaffinity(pid, range(CORES_MAX))


class Starvation:
    """Measures how long one thread waits for a core. Only Linux reports that; elsewhere the wait counts as zero."""

    def __init__(self) -> None:
        self._sampled_ns = 0
        self._waited_ns = 0
        # The thread counts as starved at first, because there is no sample yet, and a starting machine is busy.
        self._starved_until_ns = time.monotonic_ns() + STARVED_NS

    def is_starved(self, now_ns: int) -> bool:
        """Return whether the calling thread has recently waited long for a core. `now_ns` is time.monotonic_ns()."""
        elapsed_ns = now_ns - self._sampled_ns
        if elapsed_ns >= SAMPLE_NS:
            waited_ns = _total_wait_ns()
            if waited_ns - self._waited_ns > STARVED_SHARE * elapsed_ns:
                self._starved_until_ns = now_ns + STARVED_NS
            self._sampled_ns = now_ns
            self._waited_ns = waited_ns
        return now_ns < self._starved_until_ns


class Load(NamedTuple):
    """The shares of the time in which a thread has work, from 0 to 1."""

    busy: float
    """It runs, or waits for a core."""
    running: float


class ThreadLoad:
    """Measures the load of one thread. Use it only in that thread."""

    def __init__(self) -> None:
        self._restart()

    def _restart(self) -> None:
        self._sampled_ns = time.monotonic_ns()
        self._running_ns = time.thread_time_ns()
        self._waiting_ns = _total_wait_ns()

    def sample(self) -> Load:
        """Return the load since the previous call."""
        elapsed_ns = max(1, time.monotonic_ns() - self._sampled_ns)
        running = (time.thread_time_ns() - self._running_ns) / elapsed_ns
        waiting = max(0, _total_wait_ns() - self._waiting_ns) / elapsed_ns
        self._restart()
        return Load(busy=min(running + waiting, 1.0), running=min(running, 1.0))


def _total_wait_ns() -> int:
    """Return the time that the calling thread has spent in the kernel's run queue."""
    return sum(int(line.split()[1]) for line in lines_of(PROC / "thread-self/schedstat"))


def _quotas(proc: Path, cgroups: Path) -> Iterator[float]:
    """Yield the number of cores that each control group of this process allows."""
    for version, group in groups_of("cpu", proc, cgroups):
        with contextlib.suppress(ValueError, IndexError, ZeroDivisionError):  # "max" means no limit
            if version == 2:
                quota, period = lines_of(group / "cpu.max")[0].split()
            else:
                quota = lines_of(group / "cpu.cfs_quota_us")[0]
                period = lines_of(group / "cpu.cfs_period_us")[0]
            if int(quota) > 0:
                yield int(quota) / int(period)
