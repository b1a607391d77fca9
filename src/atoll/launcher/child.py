"""One command of a run: its process, its log, and when it is restarted."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from atoll.common.script_events import EventReader, events_file_of
from atoll.launcher import crash_log, keeper

FROM_OUTSIDE = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
"""Any other fatal signal, such as SIGSEGV, is the command's own crash."""


def start_kept(command: Sequence[str], grace_s: float, **options: Any) -> tuple[subprocess.Popen[bytes], int]:
    """Start a command below a keeper. Return the keeper, and a pipe whose closing ends the command's processes.

    options: for `subprocess.Popen`.
    """
    theirs, ours = os.pipe()
    words = [sys.executable, "-I", "-S", keeper.__file__, str(theirs), str(grace_s), *command]
    try:
        kept = subprocess.Popen(words, stdin=subprocess.DEVNULL, pass_fds=(theirs,), start_new_session=True, **options)
    finally:
        os.close(theirs)
    return kept, ours


@dataclass(slots=True)
class Backoff:
    """Decides when a process that died starts again."""

    steady_s: float = 20.0
    """A process other than a script has worked if it has lived for this many seconds."""
    failures_max: int | None = 3
    """Failed starts in a row after which it is given up; None: never."""
    first_delay_s: float = 0.5
    delay_max_s: float = 60.0
    failures: int = 0

    def after(self, *, worked: bool) -> float | None:
        """Count an end. Returns the seconds until the next start, or None to give up."""
        self.failures = 0 if worked else self.failures + 1
        if self.failures_max is not None and self.failures >= self.failures_max:
            return None
        return self.delay_s(self.failures)

    def delay_s(self, failures: int) -> float:
        """Return the seconds until the next start, after this many failures in a row."""
        return min(self.delay_max_s, self.first_delay_s * 2.0 ** max(0, min(failures - 1, 16)))


@dataclass(slots=True, kw_only=True)
class Child:
    """A named command. After a restart it is a new process with the same name."""

    name: str
    command: Sequence[str]
    log: Path
    environ: Mapping[str, str]
    grace_s: float = 8.0
    """Seconds between SIGTERM and SIGKILL for processes behind a wrapper, or if the launcher dies."""
    backoff: Backoff = field(default_factory=Backoff)
    started_s: float = 0.0
    restart_at_s: float | None = None
    _process: subprocess.Popen[bytes] | None = None
    _pipe: int = -1
    """Closes with the launcher, however it ends."""
    killed_for: str = ""
    """Why the launcher has killed this start, or is about to."""
    events: EventReader = field(init=False)
    _log_from: int = 0
    """Where the log of this start begins."""

    def __post_init__(self) -> None:
        self.events = EventReader(events_file_of(self.log))
        self.events.clear()

    def start(self) -> None:
        """Start the command with an empty stdin and its output in the log. Ctrl-C reaches only the launcher."""
        self.restart_at_s = None
        self.started_s = time.monotonic()
        self.killed_for = ""
        self.events.clear()
        with open_log(self.log) as log:
            self._log_from = log.tell()
            self._process, self._pipe = start_kept(self.command, self.grace_s, stdout=log, stderr=log, env=self.environ)

    @property
    def code(self) -> int | None:
        """Exit status, above 128 if a signal ended it; None while it runs or before its start."""
        if self._process is None:
            return None
        code = self._process.poll()
        if code is not None and self._pipe >= 0:
            os.close(self._pipe)
            self._pipe = -1
        return code if code is None or code >= 0 else 128 - code

    @property
    def was_killed(self) -> bool:
        """Whether somebody other than the launcher has ended it with a signal."""
        return (self.code or 0) - 128 in FROM_OUTSIDE and not self.killed_for

    @property
    def keeper_pid(self) -> int:
        """PID of the keeper; 0 before the first start."""
        return 0 if self._process is None else self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self.code is None

    @property
    def pid(self) -> int | None:
        """PID of the command itself, for people who want to see or kill it."""
        if self._process is None or not self.running:
            return None
        return next(iter(keeper.descendants(self._process.pid)), None)

    def restart_delay_s(self) -> float | None:
        """Count an end. Returns the seconds until the next start, or None if the command is given up."""
        return self.backoff.after(worked=time.monotonic() - self.started_s >= self.backoff.steady_s)

    @property
    def due(self) -> bool:
        """Whether it is time for a restart."""
        return self.restart_at_s is not None and time.monotonic() >= self.restart_at_s

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the command; do nothing if it has ended."""
        if self._process is not None and self.running:
            self._process.send_signal(number)

    def kill(self) -> None:
        """End everything that the command has started, at once."""
        if self._process is not None and self.running:
            # A keeper without children may be about to start the command, which then dies with it.
            for pid in keeper.descendants(self._process.pid) or [self._process.pid]:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    continue

    def wait(self, until_s: float) -> bool:
        """Wait for its end, until `until_s` by time.monotonic(). Returns whether it has ended."""
        try:
            if self._process is not None:
                self._process.wait(max(0.0, until_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            return False
        return not self.running

    @property
    def log_bytes(self) -> int:
        """Size of its log."""
        try:
            return self.log.stat().st_size
        except OSError:
            return 0

    def output(self, start_bytes: int = 0, stop_bytes: int | None = None) -> list[str]:
        """Return the last lines of this start, or those between two offsets of its log."""
        stop_bytes = self.log_bytes if stop_bytes is None else stop_bytes
        return crash_log.read_tail(self.log, max(self._log_from, start_bytes), stop_bytes)

    def last_error(self) -> str:
        """Return the last line since its start that explains an error, or else the last line with a word."""
        return crash_log.last_error(self.output())

    def how_it_ended(self) -> str:
        """Return "exit status 1: last line of its log", or "killed by SIGKILL"."""
        code = self.code or 0
        if code > 128:
            return self.killed_for or f"killed by {signal_name(code - 128)}"
        error = self.last_error()
        own = f"exit status {code}: {error}" if error else f"exit status {code}"
        if killed := crash_log.KILLED_RANK.search(error):
            own = f"a rank was killed by {killed[1]}"
        return f"{self.killed_for}; here, {own}" if self.killed_for else own


def changed_ns(path: Path) -> int:
    """Return when a file was last changed; 0 if it is missing."""
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0


def signal_name(number: int) -> str:
    """Return the name of a signal, or "signal N"."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def open_log(path: Path) -> IO[bytes]:
    """Open the log for a child's output. If that fails, for example on a full disk, the output is discarded."""
    try:
        path.parent.mkdir(exist_ok=True)
        return path.open("ab")
    except OSError:
        return open(os.devnull, "ab")
