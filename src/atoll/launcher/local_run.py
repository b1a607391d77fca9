"""Starts a syncer and learners, restarts those that die, and ends them all together.

Every process runs under a keeper (launcher/keeper.py), so nothing survives this one. A run that was paused or killed is
continued by the same command from its tape.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any

from atoll.common.script_events import Ending
from atoll.common.stdio import EndRequests, ending_signals
from atoll.common.thread_pool import in_background
from atoll.errors import AtollError, RunError
from atoll.launcher import keeper
from atoll.launcher.child import Child, changed_ns
from atoll.launcher.idle.lender import Lender
from atoll.launcher.nodes.node import Node
from atoll.launcher.nodes.site import site_of
from atoll.launcher.process_registry import LAUNCHER, LISTENING_FILE, register
from atoll.launcher.restart_policy import Action
from atoll.launcher.script import Script
from atoll.protocol.messages import SessionId
from atoll.protocol.ticket import JOIN, source_of
from atoll.storage.directory.run_directory import TAPE_FOLDER, gone_text
from atoll.storage.directory.terms import PauseCause, announce_pause

POLL_S = 0.1
POLL_EMPTY_S = 0.25
"""Polling interval while no child runs. It is longer, to save CPU time on a borrowed machine."""
REGISTER_EVERY_S = 2.0
FOLLOW_SLOWER_MAX = 12
LAST_LINES_S = 10.0
SYNCER_TRIES = 3
"""Restarts of a syncer that says that it cannot work. A port, for example, may be free again."""
LAST_FIGURES_S = 30.0
"""Seconds that the tracker has to send its last metrics."""
WAITING_S = 30.0
"""Seconds after which the launcher says that it waits for the syncer to start, or for the run to end."""
EXIT_OVER = 0
EXIT_FAILED = 1
EXIT_WRONG = 2
EXIT_SIGNAL = 128


class Signals:
    """Records Ctrl-C, SIGTERM and SIGHUP within a `with` block. Outside the main thread it records nothing."""

    def __init__(self) -> None:
        self._requests = EndRequests()
        self._before: dict[signal.Signals, Any] = {}
        self.first = 0
        """Number of the first signal; 0: none yet."""

    @property
    def count(self) -> int:
        return self._requests.count

    def __enter__(self) -> Signals:
        if threading.current_thread() is threading.main_thread():
            self._before = {number: signal.signal(number, self._receive) for number in ending_signals()}
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _receive(self, number: int, frame: FrameType | None) -> None:
        self.first = self.first or number
        self._requests.receive(number)


@dataclass(kw_only=True)
class LocalRun:
    """The processes of one run on this machine.

    run_dir: the run's local folder. syncer: None if the learners join a run elsewhere. others: shards and the
    evaluation, which are restarted when they die. tracker: `atoll track`, which starts once the syncer listens.
    show: prints a line. follow: reads what is new on the tape, for the live view. lender: starts and stops the
    scripts, if the machine is only borrowed.
    """

    run_dir: Path
    scripts: list[Script]
    shutdown_timeout_s: float
    show: Callable[[str], None]
    syncer: Child | None = None
    others: list[Child] = field(default_factory=list)
    tracker: Child | None = None
    follow: Callable[[], object] = lambda: None
    follow_every_s: float = 0.0
    has_model: Callable[[], bool] = lambda: False
    lender: Lender | None = None
    pause_timeout_s: float = 0.0
    """Replaces a shorter `shutdown_timeout_s` unless SIGTERM has come, after which a kill may follow soon."""
    hang_timeout_s: float = math.inf
    failures: dict[str, str] = field(default_factory=dict)
    """A sentence about each process that has failed for good, by name."""
    is_paused: bool = False
    signals: Signals = field(default_factory=Signals)
    _strangers: frozenset[int] = field(default_factory=lambda: frozenset(keeper.descendants(os.getpid())))
    """Children that this process had before: a shell that started others may have become this process by `exec`."""
    _node: Node | None = None
    """Set if the only script is one of a learner's several nodes."""
    _registered_s: float = -REGISTER_EVERY_S
    _followed_s: float = -math.inf
    _following: Future[object] | None = None
    _began_s: float = field(default_factory=time.monotonic)
    _gone: bool = False
    _all_ended_s: float = 0.0

    @property
    def _children(self) -> list[Child]:
        first = [] if self.syncer is None else [self.syncer]
        last = [] if self.tracker is None else [self.tracker]
        return [*first, *self.others, *(script.child for script in self.scripts), *last]

    def run(self) -> int:
        """Run until the run is over, paused or hopeless; return the exit status. Leaves no process behind."""
        keeper.become_subreaper()
        for script in self.scripts:
            script.hang_timeout_s = self.hang_timeout_s
        with self.signals:
            try:
                before_ns = changed_ns(self.run_dir / LISTENING_FILE)
                if self.lender is None:
                    self._start_all()
                if self.syncer is not None:
                    self._await_syncer(self.syncer, before_ns)
                if self.tracker is not None:
                    self.tracker.start()
                while (code := self._look()) is None:
                    time.sleep(POLL_S if any(child.running for child in self._children) else POLL_EMPTY_S)
                return code
            finally:
                self._end_all()
                for _ in range(1 + bool(self._following)):  # a read in progress may have missed the last lines
                    self._follow(LAST_LINES_S)
                self._show_warnings()

    def _start_all(self) -> None:
        """Start all but the tracker. A node's script is only due, because it starts together with the other nodes."""
        first = self.scripts[0].child if len(self.scripts) == 1 else None
        if first is not None and (site := site_of(first.command, first.environ)):
            self._node = Node(site, self.scripts[0], self.show)
            first.restart_at_s = 0.0
        for child in self._children:
            if child is not self.tracker and not child.due:
                child.start()

    def _await_syncer(self, syncer: Child, before_ns: int) -> None:
        """Wait until the syncer listens. Raises RunError if it cannot. before_ns: when the run's last one did."""
        notice_at_s = time.monotonic() + WAITING_S
        while changed_ns(self.run_dir / LISTENING_FILE) == before_ns and not self.signals.count:
            if time.monotonic() >= notice_at_s:
                notice_at_s = math.inf
                self.show(f"the syncer has not started yet; check the run's store and {syncer.log}, or press Ctrl-C")
            if not syncer.running:
                said = syncer.last_error() if (syncer.code or 0) < EXIT_SIGNAL else ""
                raise RunError(said or f"the syncer did not start ({syncer.how_it_ended()}); see {syncer.log}")
            time.sleep(POLL_S / 2)

    def _look(self) -> int | None:
        """Check all processes once, and restart failed ones. Returns the exit status when the launcher should end."""
        self._follow_if_due()
        self._show_warnings()
        self._watch_silence()
        self._register()
        if self.signals.count:
            return self._pause(EXIT_SIGNAL + self.signals.first)
        if self.syncer is not None:
            code = self._look_after_syncer(self.syncer)
            if code is not None:
                return code
        for child in self.others:
            self._end_if_run_cannot_start(child)
            self._restart(child)
        if self.tracker is not None and not self._restart(self.tracker):
            self.tracker = None
        for script in self.scripts if self.lender is None else self.lender.look():
            self._look_after_script(script)
        self._look_after_node()
        return self._verdict()

    def _follow_if_due(self) -> None:
        # Each look at a bucket costs money, so they become rarer as the run goes on.
        every_s = self.follow_every_s * min(FOLLOW_SLOWER_MAX, 1 + (time.monotonic() - self._began_s) / 30)
        if time.monotonic() >= self._followed_s + every_s:
            self._follow(POLL_S)

    def _follow(self, wait_s: float) -> None:
        """Read the tape. For a bucket, a thread does it, so that a stall delays neither restarts nor Ctrl-C."""
        if not self.follow_every_s:
            self.follow()
            return
        self._following = self._following or in_background(self.follow)
        if wait([self._following], wait_s).done:
            done = self._following
            self._following = None
            self._followed_s = time.monotonic()
            with contextlib.suppress(BlockingIOError):  # the syncer reports what is wrong with the store
                done.result()

    def _show_warnings(self) -> None:
        """Show the learners' warnings, unless the tape brings them: at the syncer's site, until the run is over."""
        if self.syncer is not None:
            for message in self.syncer.events.take_messages():
                self.show(message.text)
        for script in self.scripts:
            for message in script.child.events.take_messages():
                if self.syncer is None or message.is_local or script.record.is_run_over:
                    self.show(f"{script.child.name}: {message.text}")

    def _watch_silence(self) -> None:
        for script in () if self._gone else self.scripts:
            if script.child.running and (text := script.watch_silence()):
                self.show(f"{script.child.name} {text}")

    def _register(self) -> None:
        """Write processes.json, for `atoll stop` and for people."""
        if time.monotonic() - self._registered_s < REGISTER_EVERY_S:
            return
        self._registered_s = time.monotonic()
        self._reap_orphans()
        was_gone = self._gone
        self._gone = not self.run_dir.exists()
        if not self._gone:
            register(self.run_dir, {LAUNCHER: os.getpid()} | {child.name: child.pid for child in self._children})
            self._warn_of_unjoined()  # this needs the events in run_dir
        elif not was_gone:
            self.show(f"{gone_text(self.run_dir)}; the run continues when it comes back")

    def _warn_of_unjoined(self) -> None:
        for script in self.scripts:
            if not script.child.running or script.record.has_joined or script.warned:
                continue
            why = script.why_unjoined()
            if why is not None:
                script.warned = True
                self.show(f"{script.child.name} {why}")

    # ------------------------------------------------------------ restarts

    def _look_after_syncer(self, syncer: Child) -> int | None:
        code = syncer.code
        if code == EXIT_OVER:
            return self._wait_after_the_run()
        if code in {EXIT_SIGNAL + number for number in ending_signals()}:
            self.show("the syncer was stopped by a signal, which pauses the run")
            return self._pause(code)
        if code == EXIT_WRONG and syncer.backoff.failures >= SYNCER_TRIES:  # the syncer's last line says what to change
            self._pause(EXIT_WRONG)
            raise RunError(syncer.last_error())
        if self.has_model() and "--standby" not in syncer.command:
            syncer.command = [*syncer.command, "--standby"]  # a standby elsewhere may be faster than the restart
        self._restart(syncer)
        return None

    def _wait_after_the_run(self) -> int:
        """Let scripts evaluate and save for as long as they need, and record those that have failed."""
        self._wait([script.child for script in self.scripts], time.monotonic() + self.shutdown_timeout_s)
        running = [script for script in self.scripts if script.child.running]
        late = [script for script in running if not script.record.has_trained and not script.record.is_run_over]
        for script in late:
            self.show(f"the run ended before {script.child.name} could join, so it saves no model")
            if script.crash:
                self._record_failure(script.child, script.crash)
        self._kill([script.child for script in late])
        ending = [script.child for script in self.scripts if script not in late] + self.others
        if names := [child.name for child in ending if child.running]:
            self.show(f"the run is over; waiting for the end of {', '.join(names)} (Ctrl-C ends them)")
        self._wait(ending, math.inf)
        # A learner that was killed during the run is a fault that the run has survived.
        killed = [s.child for s in self.scripts if not s.record.is_run_over and s.child.was_killed]
        for child in ending:
            if child.code != EXIT_OVER and child not in killed:
                self._record_failure(child)
        return EXIT_OVER

    def _record_failure(self, child: Child, crash: str = "") -> None:
        how = "was interrupted" if child.running and not crash else f"failed ({crash or child.how_it_ended()})"
        self.failures[child.name] = f"{child.name} {how}; see {child.log}"

    def _end_if_run_cannot_start(self, child: Child) -> None:
        """Pause and raise RunError if this process reported that the run cannot start, as with too little memory."""
        ended = child.events.read().ended
        if not child.running and ended is not None and ended.ending is Ending.CANNOT_START:
            self._pause(EXIT_WRONG)
            raise RunError(ended.error_text)

    def _restart(self, child: Child) -> bool:
        """Restart one of Atoll's own commands that died, after a growing delay. Returns False if it is given up."""
        if child.running or child.code == EXIT_OVER:
            return True
        if child.due:
            child.start()
        elif child.restart_at_s is None:
            self._end_orphans()
            delay_s = child.restart_delay_s()
            if delay_s is None:
                self._show_given_up(child, child.how_it_ended())
                return False
            self._schedule_restart(child, child.how_it_ended(), delay_s)
        return True

    def _schedule_restart(self, child: Child, how: str, delay_s: float) -> None:
        child.restart_at_s = time.monotonic() + delay_s
        when = f" in {delay_s:.0f} s" if delay_s >= 1 else ""
        self.show(f"{child.name} ended ({how}); restarting it{when}")

    def _show_given_up(self, child: Child, how: str) -> None:
        self.show(f"{child.name} failed ({how}) and is not restarted anymore; see {child.log}")

    def _end_orphans(self) -> None:
        """End the processes that a killed keeper left behind, which are now children of this process."""
        for orphan in set(keeper.all_children().get(os.getpid(), [])) - self._started_pids - self._strangers:
            for pid in () if keeper.is_uploader(orphan) else (orphan, *keeper.descendants(orphan)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    @property
    def _started_pids(self) -> set[int]:
        return {child.keeper_pid for child in self._children} | {self.lender.probe_pid if self.lender else 0}

    def _reap_orphans(self) -> None:
        """Collect the exit status of adopted processes, such as agents that outlived their learners."""
        with contextlib.suppress(ChildProcessError, AttributeError):  # macOS has no `waitid`, and adopts none
            while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                if ended.si_pid in self._started_pids | self._strangers:
                    break
                os.waitpid(ended.si_pid, 0)

    def _look_after_script(self, script: Script) -> None:
        child = script.child
        if script.done:
            return
        if child.running:
            self._follow_training(script)
        elif child.restart_at_s is None:
            self._handle_exit(script)
        elif child.due and (self._node is None or self._node.begin()):
            script.start()

    def _follow_training(self, script: Script) -> None:
        script.follow_steps()
        if script.record.has_trained and not script.trained:
            script.trained = True
            if self._node is not None:
                self.show(f"{script.child.name} has joined the run; `atoll status` shows how it is doing")

    def _handle_exit(self, script: Script) -> None:
        """Carry out the decision of launcher/restart_policy.py."""
        child = script.child
        self._end_orphans()
        self._show_warnings()
        has_lost_a_node = self._node is not None and self._node.is_excused
        decision = script.judge_exit(has_local_syncer=self.syncer is not None, has_lost_a_node=has_lost_a_node)
        script.done = decision.action is not Action.RESTART
        match decision.action:
            case Action.RESTART:
                self._schedule_restart(child, script.how_it_ended(), child.backoff.delay_s(decision.failures))
            case Action.GIVE_UP:
                if decision.ending is not Ending.RUN_OVER:
                    self._show_given_up(child, script.how_it_ended())
                self._record_failure(child, script.how_it_ended())
            case Action.STOP_RUN:
                self._confirm_stop(script)
            case Action.LEAVE:
                if not script.record.has_joined and len(self.scripts) > 1:
                    self.show(f"the script of {child.name} ended without joining the run")

    def _confirm_stop(self, script: Script) -> None:
        """Report to the syncer that a script has stopped early on purpose. Only its exit status could prove that."""
        from atoll.monitor.remote.remote_model import NetworkReader  # gRPC is slow to import, and rarely needed here.

        ended = script.record.ended
        if ended is None or ended.session is None:
            return
        try:
            syncer = NetworkReader(source_of(script.child.environ.get(JOIN)))
            syncer.confirm_stop(SessionId(*ended.session))
        except AtollError as error:
            self.show(f"the early stop of {script.child.name} cannot be reported ({error}); use `atoll stop RUN`")

    def _look_after_node(self) -> None:
        if self._node is not None and (why := self._node.look()):
            script = self.scripts[0]
            script.done = True
            self.failures[script.child.name] = f"{script.child.name} cannot start: {why}"

    def _verdict(self) -> int | None:
        """Return the exit status if no script is left."""
        if not all(script.done for script in self.scripts):
            return None
        if self.lender is not None and self.lender.run_is_over:
            self.show("the run is over")
            return EXIT_OVER
        has_joined = any(script.record.has_joined for script in self.scripts)
        if self.scripts and not has_joined and self.scripts[0].has_succeeded:
            if (self.run_dir / TAPE_FOLDER).exists():  # learners elsewhere may have joined
                self._pause(EXIT_WRONG)
            first = self.scripts[0]
            raise RunError(f"the script of {first.child.name} ended without joining the run; {first.advice}")
        endings = {script.record.ending for script in self.scripts}
        is_over = Ending.RUN_OVER in endings
        if not is_over and not all(script.has_succeeded for script in self.scripts):
            self.show("no learner is left")
            for script in self.scripts:
                self._end_if_run_cannot_start(script.child)
            return self._pause(EXIT_FAILED)
        if not is_over and Ending.PLANNED in endings:
            self.show("this job has ended before the run, which waits for the next job; `atoll stop RUN` ends it")
            return self._pause(EXIT_OVER)
        if self.syncer is not None:  # the syncer ends the run, unless other learners join
            self._tell_of_waiting()
            return None
        self.show("the run is over" if is_over else "training has stopped early; the run ends once all sites have")
        return EXIT_OVER

    def _tell_of_waiting(self) -> None:
        """Print once that the run is still waiting."""
        self._all_ended_s = self._all_ended_s or time.monotonic()
        if time.monotonic() > self._all_ended_s + WAITING_S:
            self._all_ended_s = math.inf
            self.show(
                "all scripts here have ended, but the run waits for other learners; Ctrl-C pauses it, and "
                "`atoll stop RUN` ends it"
            )

    # ------------------------------------------------------------ the end

    def _pause(self, code: int) -> int:
        """End the processes in order: learners upload their last work, then the syncer writes the model."""
        self.is_paused = True
        if self.syncer is not None:
            self.show("pausing: learners upload their work, then the syncer writes the model; Ctrl-C skips this")
        elif self.signals.count:
            self.show("leaving: learners upload their work; Ctrl-C skips this")
        for script in self.scripts:
            script.child.signal(signal.SIGTERM)
        has_time = self.signals.first != signal.SIGTERM
        until_s = time.monotonic() + max(self.shutdown_timeout_s, self.pause_timeout_s * has_time)
        self._wait_while(lambda: any(script.child.running for script in self.scripts) or _has_uploaders(), until_s)
        if self.syncer is not None:
            if has_time:
                announce_pause(self.run_dir, PauseCause.JOB_ENDED if code == EXIT_OVER else PauseCause.REQUESTED)
            was_running = self.syncer.running
            self.syncer.signal(signal.SIGTERM)
            self._wait([self.syncer], math.inf)  # writing a large model takes a while
            if was_running and self.syncer.code == EXIT_WRONG and self.follow_every_s:  # its bucket has failed
                raise RunError(self.syncer.last_error())
        return code

    def _wait(self, children: list[Child], until_s: float) -> None:
        self._wait_while(lambda: any(child.running for child in children), until_s)

    def _wait_while(self, condition: Callable[[], bool], until_s: float) -> None:
        asked = self.signals.count
        while condition() and time.monotonic() < until_s and self.signals.count <= asked:
            self._follow_if_due()
            self._show_warnings()
            self._watch_silence()
            if self._node is not None:
                self._node.look(leaving=True)
            time.sleep(POLL_S)

    def _kill(self, children: list[Child]) -> None:
        for child in children:
            child.kill()
        for child in children:
            child.wait(time.monotonic() + keeper.REST_S)

    def _end_all(self) -> None:
        """End what still runs, without a grace period. Then the tracker may send its last metrics."""
        self._kill([child for child in self._children if child is not self.tracker])
        if self._node is not None:
            self._node.close()
            self._node = None
        if self.tracker is not None and self.tracker.running:
            self.show(f"waiting up to {LAST_FIGURES_S:.0f} s for the last figures of --track (Ctrl-C skips this)")
            self.tracker.signal(signal.SIGTERM)
            self._wait([self.tracker], time.monotonic() + LAST_FIGURES_S)
            self._kill([self.tracker])
        with contextlib.suppress(OSError):
            register(self.run_dir, {})
        keeper.end_descendants(0.0, spared=self._strangers, uploaders=True)


def _has_uploaders() -> bool:
    return any(map(keeper.is_uploader, keeper.descendants(os.getpid(), uploaders=True)))
