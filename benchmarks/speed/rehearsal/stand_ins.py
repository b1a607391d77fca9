"""Measures the CPU time of a real syncer and its sites' agents, with TLS on the loopback.

The sites train nothing, and leave the cores to Atoll. The syncer only averages.
"""

import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import DEVNULL
from typing import NamedTuple

import psutil

from atoll.storage.directory.run_directory import read_layout
from atoll.testing.waiting import wait_for
from benchmarks.speed.players import SyncerProcess
from benchmarks.speed.processes import kill, merges_of
from tests.support.wan.runs import STAND_IN

SITES = 4
FRAGMENTS = 4
STEP_S_PER_VALUE = 2.5e-8
"""This keeps two cores about half busy."""
THREAD_KINDS = {"asyncio": "workers", "atoll-network": "relay"}
"""By the beginning of a thread's name."""


class Measured(NamedTuple):
    """CPU nanoseconds for one value that one site uploads and downloads."""

    agent_ns: float
    agent_serial_ns: float
    """The event loop or the workers, whichever takes longer. The workers handle one fragment at a time."""
    syncer_ns: float
    """With the site's share of the merge, and with the relay."""
    syncer_loop_ns: float
    relay_ns: float


def _cpu_s(processes: Iterable[psutil.Process]) -> Counter[str]:
    """Return the CPU seconds so far, in all and by the kind of thread."""
    spent_s = Counter[str]()
    for process in processes:
        spent_s["all"] += sum(process.cpu_times()[:2])
        for thread in process.threads():
            with suppress(OSError):  # gRPC ends idle threads.
                name = Path(f"/proc/{thread.id}/comm").read_text()
                kind = next((kind for start, kind in THREAD_KINDS.items() if name.startswith(start)), "other")
                spent_s["loop" if thread.id == process.pid else kind] += thread.user_time + thread.system_time
    return spent_s


def measure(bits: int, values: int, duration_s: float) -> Measured:
    """Time whole rounds of a run, for at least this long."""
    step_s = STEP_S_PER_VALUE * values
    settings = {"merge": "average", "bits": bits, "fragments": FRAGMENTS, "interval": FRAGMENTS}
    words = ["--steps", str(10**6), "--expected-learners", str(SITES)]
    words += [f"--set={name}={value}" for name, value in settings.items()]
    with ExitStack() as stack:
        run = Path(stack.enter_context(tempfile.TemporaryDirectory()), "run")
        syncer = SyncerProcess(run, words)
        stack.callback(syncer.end)
        sites = []
        for number in range(SITES):
            environ = os.environ | {"ATOLL_JOIN": syncer.ticket, "ATOLL_NAME": f"site{number}"}
            sites.append(
                psutil.Popen([sys.executable, STAND_IN, str(values), str(step_s)], env=environ, stderr=DEVNULL)
            )
            stack.callback(kill, sites[-1])

        def sample_after(merges: int) -> tuple[int, Counter[str], Counter[str]]:
            wait_for(lambda: len(merges_of(run)) >= merges, f"{merges} merges", of=syncer.popen)
            agents = [agent for site in sites for agent in site.children()]
            return len(merges_of(run)), _cpu_s(agents), _cpu_s([syncer.popen])

        first, agents_before_s, syncer_before_s = sample_after(2 * FRAGMENTS)
        time.sleep(duration_s)
        last, agents_s, syncer_s = sample_after(len(merges_of(run)) + 1)
        sizes = read_layout(run).fragment_sizes
        moved_values = sum(len(line.merged) * sizes[line.fragment] for line in merges_of(run)[first:last])
    agents_s -= agents_before_s
    syncer_s -= syncer_before_s
    serial_s = max(agents_s["loop"], agents_s["workers"])
    times_s = agents_s["all"], serial_s, syncer_s["all"], syncer_s["loop"], syncer_s["relay"]
    return Measured(*(1e9 * time_s / moved_values for time_s in times_s))
