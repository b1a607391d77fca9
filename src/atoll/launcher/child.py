"""One command of a run: its process, its log, and when it is restarted."""

from __future__ import annotations

import contextlib
import math
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from atoll.common.script_state import STATE_FILE, advice_file, merged_file, read_state, stages_file, warnings_file
from atoll.common.units import duration
from atoll.errors import CANNOT_START, OTHER_MODEL, SAME_VERSION
from atoll.launcher import keeper
from atoll.launcher.environment import has_lost_the_hook

LOG_TAIL_BYTES = 262_144
"""Enough for the tracebacks of eight ranks."""
EXIT_PYTHON = 1
"""Exit status of Python after a traceback, and of `torchrun`."""
FROM_OUTSIDE = (signal.SIGKILL, signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
"""Any other fatal signal, such as SIGSEGV, is the command's own crash."""
JOIN_SLOW_S = 600.0
"""Seconds after which a notice says that a script has not joined, if there is no sign that it trains."""
ADVICE_AFTER_S = 5.0
"""Seconds that a script has to join after an optimizer step. It may only be warming up."""
HOOKLESS_S = 20.0
SILENT_NOTICE_S = 300.0
ADD_JOIN = (
    "Atoll attaches to torchtitan, Megatron, MaxText, Hugging Face's Trainer and Lightning; any other script must call "
    "atoll.join"
)
KEEP_PATH = "its command replaces PYTHONPATH, so Atoll cannot attach to a Trainer; use PYTHONPATH=$PYTHONPATH:DIR"
ERROR = re.compile(r"atoll: (.+)|(?:\[rank\d+\]: )?([\w.]*(?:Error|Exception): .+)")
"""A line that explains an end: one of Atoll's, or the last one of a traceback."""
WRONG_SCRIPT = re.compile(
    r"(atoll\.errors\.Config|Syntax|Indentation|Name|Attribute|Type|Import|ModuleNotFound)Error: "
)
"""Matches the last line of a traceback for errors that a restart cannot fix."""
LOCKED_OUT = re.compile(
    rf"atoll\.errors\.((DataKind|Optimizer)Error: |(Evicted|Join)Error: .*(ticket: the ticket of site |{CANNOT_START}))"
)
"""Last line of a traceback if the run refuses this learner for good, even after it has trained."""
EXCUSED = re.compile(
    r"killed by SIG(TERM|HUP)|SignalException: |JoinError: (no syncer answers|.* but its shard)|SyncerLostError"
)
"""Ends by preemption or an absent syncer or shard. SIGKILL is not one, because running out of memory looks alike."""
ECHO = re.compile(r"subprocess\.CalledProcessError|RunError: rank \d+ |Connection (closed|reset) by peer")
"""Errors that only repeat the failure of a child process or of another rank, without its cause."""
KILLED_RANK = re.compile(r"traceback : Signal \d+ \((\w+)\)")
"""How torchrun reports a rank that a signal has ended."""
FILLER = re.compile(r"To enable traceback see|error_file: <N/A>")
"""The last lines of torchrun, after the exit status of a rank."""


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

    def after(self, *, worked: bool, excused: bool = False) -> float | None:
        """Return the seconds until the next start, or None to give up. excused: the end was not the process's fault."""
        self.failures = 0 if worked else self.failures + (not excused)
        if self.failures_max is not None and self.failures >= self.failures_max:
            return None
        return min(self.delay_max_s, self.first_delay_s * 2.0 ** max(0, min(self.failures - 1, 16)))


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
    _warnings_bytes: int = 0
    _log_from: int = 0
    """Where the log of this start begins."""

    def start(self) -> None:
        """Start the command with an empty stdin and its output in the log. Ctrl-C reaches only the launcher."""
        self.restart_at_s, self.started_s, self.killed_for = None, time.monotonic(), ""
        if STATE_FILE in self.environ:
            state = Path(self.environ[STATE_FILE])
            for stale in (state, stages_file(state), advice_file(state), merged_file(state)):
                with contextlib.suppress(OSError):
                    stale.unlink()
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

    def new_warnings(self) -> list[str]:
        """Return the warnings of Atoll in this command since the last call."""
        try:
            with warnings_file(self.log).open("rb") as file:
                file.seek(self._warnings_bytes)
                lines = [line for line in file.readlines(LOG_TAIL_BYTES) if line.endswith(b"\n")]
        except OSError:
            return []
        self._warnings_bytes += sum(map(len, lines))
        return [line.decode(errors="replace").rstrip() for line in lines]

    def last_error(self) -> str:
        """Return the last line since its start that explains an error, or else the last line with a word."""
        try:
            with self.log.open("rb") as log:
                log.seek(max(self._log_from, log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES))
                lines = log.read().decode(errors="replace").splitlines()
        except OSError:
            return ""
        errors = (ERROR.match(line) for line in lines if not line.startswith("atoll: joined "))
        explained = [found[1] or found[2] for found in errors if found]
        explained = [line for line in explained if not ECHO.search(line)] or explained
        words = [line.strip() for line in lines if any(map(str.isalnum, line)) and not FILLER.search(line)]
        return (explained or words or [""])[-1]

    def how_it_ended(self) -> str:
        """Return "exit status 1: last line of its log", or "killed by SIGKILL"."""
        code = self.code or 0
        if code > 128:
            return self.killed_for or f"killed by {signal_name(code - 128)}"
        error = self.last_error()
        own = f"exit status {code}: {error}" if error else f"exit status {code}"
        if killed := KILLED_RANK.search(error):
            own = f"a rank was killed by {killed[1]}"
        return f"{self.killed_for}; here, {own}" if self.killed_for else own


@dataclass(slots=True, kw_only=True)
class Script:
    """A learner's script."""

    child: Child
    state_file: Path
    hang_timeout_s: float = math.inf
    crash: str = ""
    """How the previous start ended, if by an error of its own."""
    done: bool = False
    warned: bool = False
    trained: bool = False
    """Whether it has made a step since the launcher started it."""
    _advised_s: float = 0.0
    _is_hookless: bool = False
    _fruitless_s: float = 0.0
    """Time of the starts since the last one with a merge. Even with an excuse, they must not be billed forever."""
    _activity: object = None
    _active_s: float = 0.0
    _silence_reported: bool = False

    @property
    def state(self) -> str:
        return read_state(self.state_file)

    @property
    def advice(self) -> str:
        """How this script could join."""
        return read_state(advice_file(self.state_file)) or (KEEP_PATH if self._is_hookless else ADD_JOIN)

    def restart_delay_s(self, *, excused: bool = False) -> float | None:
        """Like `Child.restart_delay_s`, but a start has worked only if it brought a merge, however long it took."""
        child = self.child
        error = child.last_error() if child.code == EXIT_PYTHON else ""
        is_refused = LOCKED_OUT.match(error) or OTHER_MODEL in error or SAME_VERSION in error
        if is_refused or (WRONG_SCRIPT.match(error) and not self.trained):
            return None
        worked, excused = merged_file(self.state_file).exists(), excused or bool(EXCUSED.search(child.how_it_ended()))
        self._fruitless_s = 0.0 if worked else self._fruitless_s + time.monotonic() - child.started_s
        self.crash = "" if excused or child.was_killed else child.how_it_ended()
        return child.backoff.after(worked=worked, excused=excused and self._fruitless_s < self.hang_timeout_s)

    def watch_silence(self) -> str:
        """Kill the script after `hang_timeout_s` without a step or any output. Returns a warning well before."""
        limit_s = self.hang_timeout_s
        now_s, activity = time.monotonic(), (self.child.started_s, *map(changed_ns, (self.child.log, self.state_file)))
        if activity != self._activity:
            self._activity, self._active_s, self._silence_reported = activity, now_s, False
        silence = f"no step and no output for {duration(now_s - self._active_s)}"
        if now_s >= self._active_s + limit_s:
            self.child.killed_for = f"it hung, with {silence}; if it was working, raise --hang-timeout"
            self.child.kill()
        elif now_s >= self._active_s + min(SILENT_NOTICE_S, limit_s / 2) and not self._silence_reported:
            self._silence_reported = True
            return f"has had {silence}; it will be killed after {duration(limit_s)} of silence (--hang-timeout)"
        return ""

    def why_unjoined(self) -> str:
        """Return a sentence if this running script should have joined by now. Call this while it has not."""
        now_s, has_stepped = time.monotonic(), advice_file(self.state_file).exists()
        self._advised_s = (self._advised_s or now_s) * has_stepped
        if has_stepped:
            waited = now_s > self._advised_s + ADVICE_AFTER_S
            return f"is training but has not joined the run, so its work is not merged; {self.advice}" if waited else ""
        self._is_hookless = self._is_hookless or any(map(has_lost_the_hook, keeper.descendants(self.child.keeper_pid)))
        if (lived_s := now_s - self.child.started_s) < (HOOKLESS_S if self._is_hookless else JOIN_SLOW_S):
            return ""
        return f"has run for {duration(lived_s)} without joining; {self.advice}"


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
