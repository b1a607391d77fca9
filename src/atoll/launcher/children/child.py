"""One command of a run: its process, its log, and when it is restarted."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from atoll.common.host.disk_space import describe_full_disk, reserve_space
from atoll.common.script_events import EventReader, events_file_of
from atoll.common.stdio import SIGNAL_STATUS
from atoll.launcher.children import keeper
from atoll.launcher.scripts import crash_log

EVENTS_BYTES = 262_144
"""Disk space reserved for the events of one start, so that a command can report its end on a full disk."""
EXTERNAL_SIGNALS = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
"""Any other fatal signal, such as SIGSEGV, is the command's own crash."""


def start_under_keeper(
    command: Sequence[str], grace_s: float, **popen_options: Any
) -> tuple[subprocess.Popen[bytes], int]:
    """Start a command below a keeper. Return the keeper, and a pipe whose closing ends the command's processes."""
    read_end, write_end = os.pipe()
    words = [sys.executable, "-I", "-S", keeper.__file__, str(read_end), str(grace_s), *command]
    try:
        process = subprocess.Popen(
            words, stdin=subprocess.DEVNULL, pass_fds=(read_end,), start_new_session=True, **popen_options
        )
    finally:
        os.close(read_end)
    return process, write_end


@dataclass(slots=True)
class Backoff:
    """Decides when a process that died starts again."""

    steady_s: float = 20.0
    """Seconds for which one of Atoll's own processes must run before its start counts as a success."""
    failures_max: int | None = 3
    """Failed starts in a row after which it is given up; None: never."""
    first_delay_s: float = 0.5
    delay_max_s: float = 60.0
    failures: int = 0

    def count_exit(self, *, has_worked: bool) -> float | None:
        """Return the seconds until the next start, or None to give up."""
        self.failures = 0 if has_worked else self.failures + 1
        if self.failures_max is not None and self.failures >= self.failures_max:
            return None
        return self.delay_s(self.failures)

    def delay_s(self, failures: int) -> float:
        """Return the seconds until the next start, after this many failures in a row."""
        doublings = max(0, min(failures - 1, 16))
        return min(self.delay_max_s, self.first_delay_s * 2.0**doublings)


@dataclass(slots=True, kw_only=True)
class Child:
    """A named command. After a restart it is a new process with the same name."""

    name: str
    command: Sequence[str]
    log: Path
    environ: Mapping[str, str]
    grace_s: float = 8.0
    """Seconds between SIGTERM and SIGKILL, unless the command reports that it needs more."""
    backoff: Backoff = field(default_factory=Backoff)
    started_s: float = 0.0
    restart_at_s: float | None = None
    _process: subprocess.Popen[bytes] | None = None
    _pid: int | None = None
    _keeper_pipe: int | None = None
    """The pipe whose closing ends the command. It closes with the launcher, however that ends."""
    kill_reason: str | None = None
    """Why the launcher has killed this start, or is about to."""
    events: EventReader = field(init=False)
    _log_start_bytes: int = 0
    """Offset in the log at which the output of this start begins."""

    def __post_init__(self) -> None:
        self.events = EventReader(events_file_of(self.log))
        self.events.clear()

    def start(self) -> None:
        """Start the command with an empty stdin and its output in the log. Ctrl-C reaches only the launcher."""
        self.restart_at_s = None
        self.started_s = time.monotonic()
        self.kill_reason = None
        self._pid = None
        self.events.clear()
        with open_log(self.log) as log:
            reserve_space(self.events.path, EVENTS_BYTES)
            self._log_start_bytes = log.tell()
            self._process, self._keeper_pipe = start_under_keeper(
                self.command, self.grace_s, stdout=log, stderr=log, env=self.environ
            )

    @property
    def exit_status(self) -> int | None:
        """Exit status, above 128 if a signal ended it; None while it runs or before its start."""
        returncode = None if self._process is None else self._process.poll()
        if returncode is None:
            return None
        if self._keeper_pipe is not None:
            os.close(self._keeper_pipe)
            self._keeper_pipe = None
        return keeper.shell_status(returncode)

    @property
    def was_killed(self) -> bool:
        """Whether somebody other than the launcher has ended it with a signal."""
        status = self.exit_status
        return status is not None and status - SIGNAL_STATUS in EXTERNAL_SIGNALS and self.kill_reason is None

    @property
    def stop_timeout_s(self) -> float:
        """Seconds that the command's learner may need after SIGTERM, by its own report."""
        return self.events.read().stop_timeout_s

    @property
    def keeper_pid(self) -> int | None:
        """PID of the keeper; None before the first start."""
        return None if self._process is None else self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self.exit_status is None

    @property
    def pid(self) -> int | None:
        """PID of the command itself, for people who want to see or kill it."""
        if not self.is_running:
            return None
        if self._pid is None:  # The search reads every process of the machine.
            self._pid = next(iter(self.process_tree()), None)
        return self._pid

    def process_tree(self) -> list[int]:
        """Return the PIDs of the command and of everything that it has started."""
        return [] if self._process is None else keeper.descendants(self._process.pid)

    def count_exit(self) -> float | None:
        """Return the seconds until the next start, or None if the command is given up."""
        lifetime_s = time.monotonic() - self.started_s
        return self.backoff.count_exit(has_worked=lifetime_s >= self.backoff.steady_s)

    def schedule_restart(self, delay_s: float) -> None:
        self.restart_at_s = time.monotonic() + delay_s

    @property
    def is_restart_due(self) -> bool:
        return self.restart_at_s is not None and time.monotonic() >= self.restart_at_s

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the command; do nothing if it has ended."""
        if self._process is not None and self.is_running:
            self._process.send_signal(number)

    def pass_notice(self, number: int) -> None:
        """Have the keeper deliver a signal such as SIGUSR1, unless the command has received it too."""
        if self.is_running and self._keeper_pipe is not None:
            with contextlib.suppress(BrokenPipeError):
                os.write(self._keeper_pipe, bytes([number]))

    def kill(self) -> None:
        """End everything that the command has started, at once."""
        if self._process is None or not self.is_running:
            return
        pids = self.process_tree()
        if not pids:  # The keeper may be about to start the command, which then dies with it.
            pids = [self._process.pid]
        for pid in pids:
            keeper.send_signal(pid, signal.SIGKILL)

    def wait(self, deadline_s: float) -> bool:
        """Wait for its end, until a deadline by time.monotonic(). Return whether it has ended."""
        try:
            if self._process is not None:
                self._process.wait(max(0.0, deadline_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            return False
        return not self.is_running

    @property
    def log_bytes(self) -> int:
        try:
            return self.log.stat().st_size
        except OSError:
            return 0

    def output(self, start_bytes: int = 0, stop_bytes: int | None = None) -> list[str]:
        """Return the last lines of this start, or those between two offsets of its log."""
        stop_bytes = self.log_bytes if stop_bytes is None else stop_bytes
        return crash_log.read_tail(self.log, max(self._log_start_bytes, start_bytes), stop_bytes)

    def last_error(self) -> str:
        """Return the last line since its start that explains an error, or else the last line with a word."""
        return crash_log.last_error(self.output())

    def how_it_ended(self) -> str:
        """Return "exit status 1: last line of its log", or "killed by SIGKILL"."""
        status = self.exit_status or 0
        if status > SIGNAL_STATUS:
            return f"killed by {signal_name(status - SIGNAL_STATUS)}" if self.kill_reason is None else self.kill_reason
        ending = self._describe_exit(status)
        return ending if self.kill_reason is None else f"{self.kill_reason}; here, {ending}"

    def _describe_exit(self, status: int) -> str:
        full_log_disk = describe_full_disk(self.log.parent)
        if full_log_disk is not None:  # The log lacks the error, and its last line would mislead.
            return f"exit status {status}, while {full_log_disk}"
        error = self.last_error()
        killed_rank = crash_log.KILLED_RANK.search(error)
        if killed_rank is not None:
            ending = f"a rank was killed by {killed_rank[1]}"
        elif error:
            ending = f"exit status {status}: {error}"
        else:
            ending = f"exit status {status}"
        full_disk = describe_full_disk(Path())
        if full_disk is not None:  # The error of torch.save, for example, does not say so.
            ending += f", while {full_disk}"
        return ending

    def restart_text(self, how_it_ended: str, delay_s: float) -> str:
        when = f" in {delay_s:.0f} s" if delay_s >= 1 else ""
        return f"{self.name} ended ({how_it_ended}); restarting it{when}"

    def given_up_text(self, how_it_ended: str) -> str:
        return f"{self.name} failed ({how_it_ended}) and is not restarted anymore; see {self.log}"

    def failure_text(self, how_it_ended: str) -> str:
        return f"{self.name} failed ({how_it_ended}); see {self.log}"


def modified_ns(path: Path) -> int | None:
    """Return when a file was last changed; None if it is missing."""
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return None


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
