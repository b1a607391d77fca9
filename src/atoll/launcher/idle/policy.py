"""Decides when a borrowed machine is busy, and when its learners start and stop. Reads no clock and no file."""

from __future__ import annotations

import re
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from atoll.errors import ConfigError

WAIT_MAX_S = 3600.0
"""Limit up to which short idle periods lengthen the wait."""
BUSY_CORES = 0.5
BUSY_SHARE = 0.25
"""Foreign CPU load, and share of all cores, above either of which the machine is busy. On a single core, the owner's
job competes with the learner, and never gets more than half."""
OWN_LOAD_ERROR = 0.02
"""Share of our own load that may appear as foreign, because the kernel counts the two differently."""
FREE_MEMORY_MIN = 0.1
"""Share of the memory that must be available."""
MINUTES_PER_DAY = 24 * 60
_HOURS = re.compile(r"(\d\d?)(?::([0-5]\d))?-(\d\d?)(?::([0-5]\d))?")


class Hours(NamedTuple):
    """A part of each day, in minutes since midnight. It may span midnight."""

    start_minute: int
    stop_minute: int

    def __str__(self) -> str:
        return " to ".join(f"{minute // 60:02}:{minute % 60:02}" for minute in self)

    def contains(self, minute: int) -> bool:
        """Return whether this minute of the day lies within the hours."""
        length = (self.stop_minute - self.start_minute) % MINUTES_PER_DAY or MINUTES_PER_DAY
        return (minute - self.start_minute) % MINUTES_PER_DAY < length


def hours_of(text: str) -> Hours:
    """Parse a range such as 19:30-7. Raises ConfigError."""
    if found := _HOURS.fullmatch(text):
        start, stop = (60 * int(found[group]) + int(found[group + 1] or 0) for group in (1, 3))
        if start != stop and max(start, stop) <= MINUTES_PER_DAY:
            return Hours(start, stop)
    raise ConfigError(f"idle_hours={text!r:.60} must be two different times of day, such as 19:00-07:00")


class Usage(NamedTuple):
    """One sample of the machine. CPU times are totals since any fixed moment."""

    at_s: float
    cpu_s: float
    own_cpu_s: float
    total_bytes: int
    available_bytes: int
    own_bytes: int


class LoadJudge:
    """Judges a machine without GPUs by its foreign CPU load and its free memory."""

    def __init__(self, cores: int) -> None:
        self.busy_cores = min(BUSY_CORES, BUSY_SHARE * cores)
        self._last: Usage | None = None
        self._loads: deque[float] = deque([0.0, 0.0], maxlen=2)

    def busy(self, usage: Usage) -> str:
        """Take the next sample. Returns why the machine is busy; empty if it is idle."""
        last = self._last
        self._last = usage
        if last is not None and (span_s := usage.at_s - last.at_s) > 0:
            own = (usage.own_cpu_s - last.own_cpu_s) / span_s
            foreign = (usage.cpu_s - last.cpu_s) / span_s - own
            self._loads.append(foreign if foreign > self.busy_cores + OWN_LOAD_ERROR * own else 0.0)
        # Two samples in a row must agree, because a sample misses the time of our processes that exit during it.
        if all(self._loads):
            return f"other programs use {min(self._loads):.1f} cores"
        foreign_bytes = usage.total_bytes - usage.available_bytes - usage.own_bytes
        if usage.available_bytes < FREE_MEMORY_MIN * usage.total_bytes and foreign_bytes > usage.own_bytes:
            return f"only {usage.available_bytes / usage.total_bytes:.0%} of the memory is free"
        return ""


class Decision(NamedTuple):
    """What to do with a learner now, and what to print about it."""

    action: str = ""
    """start | stop | kill | supervise (restart it if it fails); empty: nothing"""
    text: str = ""


@dataclass(frozen=True, kw_only=True)
class Seen:
    """The state of one learner and its part of the machine."""

    now_s: float
    busy: str = ""
    """Why the owner needs the machine; empty if it is idle."""
    running: bool = False
    trained: bool = False
    """Whether the script has made a step since its start."""
    online: bool = True
    """Whether the syncer answers."""


class IdlePolicy:
    """Starts one learner after its devices were idle for a while, and stops it when they are busy.

        waiting --idle--> borrowed --busy--> yielding --exited--> waiting

    Args:
        wait_s: Seconds for which the devices must be idle.
        kill_after_s: Seconds that the learner has to exit.
    """

    def __init__(self, wait_s: float, kill_after_s: float) -> None:
        self._usual_wait_s = self.wait_s = wait_s
        self._kill_after_s = kill_after_s
        self.state = "waiting"
        self._idle_since_s: float | None = None
        self._shown_busy = False
        self._started_s = self._stopped_s = self._kill_at_s = 0.0
        self._training_since_s: float | None = None

    def decide(self, seen: Seen) -> Decision:
        """Return what to do now. Call it several times per second."""
        if seen.busy or self._idle_since_s is None:
            self._idle_since_s = None if seen.busy else seen.now_s
        if self.state == "waiting":
            return self._while_waiting(seen)
        return self._while_borrowed(seen) if self.state == "borrowed" else self._while_yielding(seen)

    def _while_waiting(self, seen: Seen) -> Decision:
        if self._idle_since_s is None:
            is_new = not self._shown_busy
            self._shown_busy = True
            return Decision(text=f"is waiting: {seen.busy}" if is_new else "")
        if seen.now_s < self._idle_since_s + self.wait_s or not seen.online:
            return Decision()
        self.state = "borrowed"
        self._started_s = seen.now_s
        self._training_since_s = None
        return Decision("start", "is starting: the machine is idle")

    def _while_borrowed(self, seen: Seen) -> Decision:
        if seen.trained and self._training_since_s is None:
            self._training_since_s = seen.now_s
        if seen.busy:
            self.state = "yielding"
            self._stopped_s = seen.now_s
            self._shown_busy = True
            self._kill_at_s = seen.now_s + self._kill_after_s
            return Decision("stop", f"is yielding: {seen.busy}")
        if not seen.running and not seen.online:  # a restart would occupy the devices for nothing
            self.state = "waiting"
            return Decision()
        return Decision("supervise")

    def _while_yielding(self, seen: Seen) -> Decision:
        if seen.running and seen.now_s < self._kill_at_s:
            return Decision()
        if seen.running:
            self._kill_at_s = seen.now_s + max(1.0, self._kill_after_s)
            hint = "if its steps take longer, raise --shutdown-timeout"
            return Decision("kill", f"did not exit within {self._kill_after_s:g} s and was killed; {hint}")
        self.state = "waiting"
        return Decision(text=f"has exited; {self._next_wait()}")

    def _next_wait(self) -> str:
        """Double the wait if training was shorter than joining, and describe it."""
        began_s = self._stopped_s if self._training_since_s is None else self._training_since_s
        joining_s = began_s - self._started_s
        training_s = self._stopped_s - began_s
        if training_s >= joining_s:
            self.wait_s = self._usual_wait_s
            return f"it will restart after {self.wait_s:g} s of idle time"
        self.wait_s = max(self._usual_wait_s, min(max(2 * self.wait_s, joining_s), WAIT_MAX_S))
        return (
            f"it spent {joining_s:.0f} s joining and only {training_s:.0f} s training, so it now waits for "
            f"{self.wait_s:.0f} s of idle time"
        )
