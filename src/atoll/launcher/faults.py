"""Breaks processes of a run on purpose, and continues those that it has stopped."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from dataclasses import dataclass
from pathlib import Path

from atoll.common.script_events import Merged, append_event, events_file_of
from atoll.launcher.keeper import descendants
from atoll.launcher.process_registry import SYNCER, registered

AGENT = b"atoll.agent.main"
"""Appears in the command line of every agent."""
TRIES = 20


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault. weight: how often it is drawn, compared with others. most_s: longest duration; 0: a kill."""

    text: str
    target: str
    """learner | agent | syncer"""
    weight: int
    most_s: float = 0.0


KINDS = (
    Kind("killed learner {name}", "learner", 8),
    Kind("stopped learner {name} for {for_s:.0f} s", "learner", 5, 10.0),
    Kind("killed the agent of {name}", "agent", 2),
    Kind("disconnected {name} for {for_s:.0f} s", "agent", 4, 20.0),
    Kind("killed the syncer", "syncer", 1),
)


class Faults:
    """Strikes processes of one run on this machine."""

    def __init__(self, run_dir: Path, seed: int | None = None) -> None:
        self._run_dir = run_dir
        self._chance = random.Random(seed)
        self._stopped: dict[int, float] = {}
        """PIDs of stopped processes, with the time at which they continue."""

    def strike(self, learners: list[str]) -> str:
        """Inject a fault and return its description; empty if no target is running. learners: the active ones."""
        return next(filter(None, (self._try(learners) for _ in range(TRIES))), "") if learners else ""

    def _try(self, learners: list[str]) -> str:
        """Cause one random fault and describe it; empty if an earlier fault has ended the process that was drawn."""
        [kind] = self._chance.choices(KINDS, [kind.weight for kind in KINDS])
        name = SYNCER if kind.target == "syncer" else self._chance.choice(learners)
        process = registered(self._run_dir).get(name)
        if process is None or not process.alive:
            return ""
        pids = [process.pid, *descendants(process.pid)]
        if kind.target == "agent":
            pids = [pid for pid in pids if is_agent(pid)]
        for_s = self._chance.uniform(0.1, 1) * kind.most_s
        if kind.target == "learner":
            # The launcher must not count this start as the script's failure.
            append_event(events_file_of(self._run_dir / "logs" / f"{name}.log"), Merged())
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP if for_s else signal.SIGKILL)
            if for_s:
                self._stopped[pid] = time.monotonic() + for_s
        return kind.text.format(name=name, for_s=for_s) if pids else ""

    def wait(self, for_s: float) -> None:
        """Sleep, and continue stopped processes in time."""
        end_s = time.monotonic() + for_s
        while (now_s := time.monotonic()) < end_s:
            self.mend(now_s)
            time.sleep(max(0.0, min([end_s, *self._stopped.values()]) - time.monotonic()))

    def mend(self, until_s: float = float("inf")) -> None:
        """Continue the processes whose time is over; by default all."""
        for pid in [pid for pid, at_s in self._stopped.items() if at_s <= until_s]:
            del self._stopped[pid]
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def is_agent(pid: int) -> bool:
    """Whether a process is the agent of a learner."""
    with contextlib.suppress(OSError):
        return AGENT in Path(f"/proc/{pid}/cmdline").read_bytes()
    return False
