"""Starts the agent process, restarts it if it dies, and exchanges messages with it.

gRPC never runs in the training process, so that data loader workers may be forked at any time. An agent
that dies or hangs is replaced by a new one of the same session, and training continues meanwhile (R28).
"""

import contextlib
import logging
import os
import selectors
import signal
import socket
import subprocess
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

from atoll.common.host.cores import allow_all_cores
from atoll.common.python_process import held_signals, python_command
from atoll.errors import JoinError, RunError
from atoll.learner.machine.events import AgentRestarted
from atoll.learner.process.default_name import release_name
from atoll.protocol.site_link.agent_messages import AgentHistory, StreamLost
from atoll.protocol.site_link.agent_pipe import AgentGoodbye, BulkTrouble, Pipe, Setup
from atoll.protocol.site_link.frames import LinkLostError
from atoll.protocol.site_link.shared_memory import SharedMemory, create_file

_log = logging.getLogger("atoll")
EXIT_WAIT_S = 5.0
RESTART_FIRST_S = 1.0
RESTART_LAST_S = 60.0
STEADY_S = 60.0
"""If an agent has run for this many seconds before it dies, the next agent starts without a delay."""
HUNG_S = 60.0
"""Seconds without a heartbeat in shared memory after which an agent counts as hung."""
START_S = 300.0
"""Limit for the first heartbeat, which takes long if many processes load their code from one slow disk."""
RECHECK_S = 5.0
"""Seconds until a silent agent is checked a second time. It may only seem silent because this process was suspended."""
_clients: weakref.WeakSet[AgentClient] = weakref.WeakSet()
"""Clients of this process."""


class AgentClient:
    """The agent of one learner, as seen by its training process. One agent process may follow another."""

    def __init__(self, setup: Setup, *, hung_s: float = HUNG_S) -> None:
        self._setup = setup
        with _explain_start_failure():
            self._memory_fd = create_file()
        self.memory = SharedMemory(self._memory_fd)
        self.goodbye: AgentGoodbye | None = None
        self.bulk_trouble: BulkTrouble | None = None
        self.restarts = 0
        self.lock = threading.RLock()
        """Whoever calls a method holds this lock, once the learner has threads that work between its steps."""
        self._pid = os.getpid()
        self._get_state: Callable[[], AgentHistory] | None = None
        self._waiting_items: list[Any] = []
        self._closing = False
        self._closed = False
        self._hang_detector = HangDetector(hung_s)
        self._restart_at_s = 0.0
        self._restart_wait_s = 0.0
        with contextlib.ExitStack() as undo:
            undo.callback(self.memory.release)
            with _explain_start_failure():
                self._start(setup)
            undo.pop_all()
        _clients.add(self)

    def enable_restart(self, get_state: Callable[[], AgentHistory], run_id: str) -> None:
        """Replace agents that end from now on. `get_state` returns the session's state for the next one."""
        self._get_state = get_state
        self._setup = replace(self._setup, run_id=run_id, name_wait_ns=0)

    def _start(self, setup: Setup) -> None:
        learner_end, agent_end = socket.socketpair()
        self.pipe: Pipe | None = Pipe(learner_end)
        self._started_s = time.monotonic()
        self._hang_detector.begin(self.memory.heartbeats, self._started_s)
        with agent_end:
            numbers = [str(agent_end.fileno()), str(self._memory_fd), str(self._pid)]
            try:
                with held_signals():
                    self.process = subprocess.Popen(
                        python_command("atoll.agent.main", *numbers),
                        pass_fds=(agent_end.fileno(), self._memory_fd),
                        stdin=subprocess.DEVNULL,
                    )
            except OSError:
                self.pipe.close()
                self.pipe = None
                raise
        # This rank may be bound to one core or to its GPU's NUMA node, but the agent works for the whole site.
        allow_all_cores(self.process.pid)
        self.pipe.send(setup)

    # ------------------------------------------------------------ frames

    def flush(self) -> None:
        """Make the agent read what was sent. Called once per step, so that it wakes up once."""
        if self.pipe is not None:
            try:
                self.pipe.flush()
            except LinkLostError as error:
                self._drop_agent(str(error))

    def receive(self) -> list[Any]:
        """Return received items without blocking. Raises RunError if the agent ended before the session began."""
        if self.pipe is not None:
            try:
                self._waiting_items += self._filter_status(self.pipe.receive())
            except LinkLostError as error:
                self._drop_agent(str(error))
        items = self._waiting_items
        self._waiting_items = []
        return items

    def poll(self) -> list[Any]:
        """Like `receive`, but also replace an agent that has ended or hangs."""
        self._drop_if_hung()
        # The new agent starts only after the old one's messages are handled: its buffers are in use until then.
        return self.receive() or self._restart_if_due()

    @property
    def waiting_count(self) -> int:
        """Number of items that were read from the pipe, and wait for the next `poll`."""
        return len(self._waiting_items)

    def put_back(self, items: list[Any]) -> None:
        """Let the next `poll` return these items first."""
        self._waiting_items = items + self._waiting_items

    def wait(self, timeout_s: float) -> list[Any]:
        """Return the items that arrive within `timeout_s`; an empty list if none does."""
        self.flush()
        if self._waiting_items:
            return self.poll()
        if self.pipe is None:
            time.sleep(max(0.0, min(timeout_s, self._restart_at_s - time.monotonic())))
            return self.poll()
        # `select` cannot be used: a training process may have more than 1,024 open files.
        with selectors.DefaultSelector() as selector:
            wanted = selectors.EVENT_READ
            if self.pipe.sending:
                wanted |= selectors.EVENT_WRITE
            selector.register(self.pipe.sock, wanted)
            ready = selector.select(max(0.0, timeout_s))
        if not ready:
            self._drop_if_hung()
            return []
        return self.poll()

    def send(self, item: Any) -> None:
        """Send an item at the next `flush` or `wait`.

        If no agent is running, the item is dropped. The state machine repeats what matters to the next agent.
        """
        if self.pipe is not None:
            try:
                self.pipe.put(item)
            except LinkLostError as error:
                self._drop_agent(str(error))

    def _filter_status(self, items: list[Any]) -> list[Any]:
        """Record the agent's reports about itself, and return all other items."""
        for item in items:
            if isinstance(item, AgentGoodbye):
                self.goodbye = item
            elif isinstance(item, BulkTrouble):
                self.bulk_trouble = item if item.reason else None
        return [item for item in items if not isinstance(item, AgentGoodbye | BulkTrouble)]

    # ------------------------------------------------------------ an agent that ends or hangs

    def _drop_if_hung(self) -> None:
        if self.pipe is not None and self._hang_detector.is_hung(self.memory.heartbeats, time.monotonic()):
            self._drop_agent(f"it has sent no heartbeat for {self._hang_detector.limit_s:.0f} s")

    def _drop_agent(self, reason: str) -> None:
        """Abandon this agent, keep its last messages, and schedule a replacement."""
        assert self.pipe is not None
        with contextlib.suppress(LinkLostError):
            while message := self.pipe.receive():
                self._waiting_items += self._filter_status(message)
        self.pipe.close()
        self.pipe = None
        how = self._end_process(reason)
        if self._closing:
            return
        if self._get_state is None:
            raise RunError(f"the agent process of this learner {how} before it had joined; start the script again")
        lived_s = time.monotonic() - self._started_s
        self._schedule_restart(with_delay=self.restarts > 0 and lived_s < STEADY_S)
        after = f" in {self._restart_wait_s:.0f} s" if self._restart_wait_s else ""
        _log.warning("the agent process of this learner %s; training continues, and a new one starts%s", how, after)
        self._waiting_items.append(StreamLost(f"the agent process {how}", of_agent=True))

    def _schedule_restart(self, *, with_delay: bool) -> None:
        """Set the time of the next start. Each delay in a row is twice as long as the last."""
        doubled_s = max(2 * self._restart_wait_s, RESTART_FIRST_S)
        self._restart_wait_s = min(doubled_s, RESTART_LAST_S) if with_delay else 0.0
        self._restart_at_s = time.monotonic() + self._restart_wait_s

    def _end_process(self, reason: str) -> str:
        """Make sure that the process has ended and cannot write to the memory any more. Returns how it ended."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(1.0)
        code = self.process.returncode
        if code is None:
            self.process.kill()
            self.process.wait()
            return f"was ended ({reason})"
        return f"was killed by signal {_signal_name(-code)}" if code < 0 else f"ended (status {code})"

    def hurry_restart(self) -> None:
        """Shorten the delay before the next agent, because the learner's last work waits for it."""
        self._restart_at_s = min(self._restart_at_s, time.monotonic() + RESTART_FIRST_S)

    def _restart_if_due(self) -> list[Any]:
        """Start the next agent if it is due. Returns the event for the state machine, if there is one."""
        if self.pipe is not None or self._closing or self._get_state is None or time.monotonic() < self._restart_at_s:
            return []
        self.restarts += 1
        try:
            self._start(replace(self._setup, past=self._get_state()))
        except (OSError, LinkLostError) as error:
            self.pipe = None
            self._schedule_restart(with_delay=True)
            _log.warning("no agent process can be started (%s); retrying in %.0f s", error, self._restart_wait_s)
            return []
        return [AgentRestarted()]

    # ------------------------------------------------------------ the end

    def wait_for_end(self, timeout_s: float) -> None:
        """Wait until the agent has exited, or has sent its last message, which sets `self.goodbye`."""
        self._closing = True
        deadline = time.monotonic() + timeout_s
        with contextlib.suppress(ValueError, OSError):  # The pipe may be closed already.
            while self.pipe is not None and self.goodbye is None and time.monotonic() < deadline:
                self.wait(deadline - time.monotonic())

    def finish(self) -> None:
        """Let the agent deliver the last message and end, then clean up. May be called repeatedly."""
        if os.getpid() == self._pid and not self._closed:
            self.wait_for_end(EXIT_WAIT_S)
            self._close(EXIT_WAIT_S)

    def abandon(self) -> None:
        """End the agent at once, because joining failed."""
        self._closing = True
        self.process.kill()
        self._close(EXIT_WAIT_S)

    def _close(self, wait_s: float) -> None:
        self._closed = True
        if self.pipe is not None:
            self.pipe.close()
        try:
            if self.goodbye is None or not self.goodbye.stays:
                self.process.wait(wait_s)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self.memory.release()
        release_name(self._setup.name)

    def drop_in_child(self) -> None:
        """Close a forked child's copies of the sockets, which would keep the agent alive and the name in use."""
        release_name(self._setup.name)
        if self.pipe is not None:
            with contextlib.suppress(OSError):
                self.pipe.close()


@contextlib.contextmanager
def _explain_start_failure() -> Iterator[None]:
    """Raise JoinError if the system lacks descriptors, processes or memory for an agent."""
    try:
        yield
    except OSError as error:
        raise JoinError(
            f"no agent process can be started for this learner ({error.strerror}); raise the limits of this process "
            "(`ulimit -n` for open files, `ulimit -u` for processes)"
        ) from error


class HangDetector:
    """Detects an agent whose heartbeats have stopped."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._recheck_s = min(RECHECK_S, limit_s / 2)
        self.begin(0, time.monotonic())

    @property
    def limit_s(self) -> float:
        """Seconds that the agent may be silent at present."""
        return max(START_S, self._limit_s) if self._starting else self._limit_s

    def begin(self, heartbeats: int, now_s: float) -> None:
        """Watch a new agent, which counts on from the `heartbeats` of its predecessors."""
        self._starting = True
        self._heartbeats = heartbeats
        self._changed_s = now_s
        self._suspect_s: float | None = None

    def is_hung(self, heartbeats: int, now_s: float) -> bool:
        """Record the current number of heartbeats, and return whether it has stood still for too long."""
        if heartbeats != self._heartbeats:
            self._starting = False
            self._heartbeats = heartbeats
            self._changed_s = now_s
            self._suspect_s = None
        elif now_s >= self._changed_s + self.limit_s:
            if self._suspect_s is None:
                self._suspect_s = now_s
            return now_s >= self._suspect_s + self._recheck_s
        return False


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return str(number)


def _drop_all_in_child() -> None:
    for client in list(_clients):
        client.drop_in_child()


os.register_at_fork(after_in_child=_drop_all_in_child)
