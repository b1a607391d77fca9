"""Starts a syncer and learners, restarts those that die, and ends them all together.

`LocalRun` polls its processes until the run is over, a signal pauses it, or no learner is left. It restarts Atoll's own
processes itself, and leaves the scripts to a `ScriptSupervisor`.

Every process runs under a keeper (children/keeper.py), so nothing survives this one. A run that was paused or killed is
continued by the same command from its tape.
"""

import contextlib
import math
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path

from atoll.common.endings import Ending
from atoll.common.files.bucket import is_present
from atoll.common.host.disk_space import describe_full_disk
from atoll.common.script_events import RETRY_S
from atoll.common.stdio import SIGNAL_STATUS, ending_signals, warn
from atoll.common.units import duration
from atoll.common.wait_notice import REPORT_WAIT_AFTER_S, WaitNotice
from atoll.errors import EXIT_BAD_INPUT, RunError
from atoll.launcher.children import keeper
from atoll.launcher.children.child import Child, modified_ns
from atoll.launcher.children.orphans import Orphans, has_uploaders
from atoll.launcher.idle.lender import Lender
from atoll.launcher.scripts.script import Script
from atoll.launcher.scripts.supervisor import ScriptSupervisor
from atoll.launcher.signals import SignalRecorder
from atoll.launcher.tape_poller import TapePoller
from atoll.storage.directory.process_registry import LAUNCHER, LISTENING_FILE, register
from atoll.storage.directory.run_directory import TAPE_FOLDER, gone_text

POLL_S = 0.1
WATCH_S = 0.25
"""Polling interval for most of a run. It is longer, to leave the cores to the learners, or to the machine's owner."""
REGISTER_EVERY_S = 2.0
SYNCER_TRIES = 3
"""Restarts of a syncer that has exited with an error message. A port, for example, may be free again."""
TRACKER_GRACE_S = 30.0
"""Time that the tracker has to send its last metrics."""
EXIT_OVER = 0
EXIT_FAILED = 1
OTHER_SITES_WAIT_S = RETRY_S
"""Time for which the syncer of a failed site waits for other sites. They retry a fault for just as long."""


class OtherSites(Enum):
    """The state of the learners that this launcher has not started."""

    NONE = auto()
    EXPECTED = auto()
    """None is online, but the run has had some, or expects some."""
    ONLINE = auto()


@dataclass(kw_only=True)
class LocalRun:
    """The processes of one run on this machine."""

    run_dir: Path
    """The run's local folder."""
    scripts: list[Script]
    shutdown_timeout_s: float
    """Time that scripts have to upload their work after SIGTERM, which a kill may soon follow."""
    pause_timeout_s: float = 0.0
    """Time that scripts have in any other pause, if it is longer."""
    show: Callable[[str], None]
    """Prints a line."""
    syncer: Child | None = None
    """None if the learners join a run elsewhere."""
    helpers: list[Child] = field(default_factory=list)
    """Commands that run beside the syncer, such as `atoll eval`."""
    tracker: Child | None = None
    """`atoll track`, which starts once the syncer listens."""
    tape: TapePoller = field(default_factory=TapePoller)
    other_sites: Callable[[], OtherSites] = lambda: OtherSites.NONE
    lender: Lender | None = None
    """Starts and stops the scripts, if the machine is only borrowed."""
    failures: dict[str, str] = field(init=False)
    """A sentence about each process that has failed for good, by name."""
    is_paused: bool = False
    _signals: SignalRecorder = field(default_factory=SignalRecorder)
    _registered_s: float = -REGISTER_EVERY_S
    _is_run_dir_gone: bool = False
    _explain_wait_at_s: float | None = None
    _serve_others_until_s: float | None = None

    def __post_init__(self) -> None:
        self._disk_notice = WaitNotice(self.show)
        self._orphans = Orphans(self._started_pids)
        self._supervisor = ScriptSupervisor(
            self.scripts,
            self._orphans,
            self.show,
            self._show_warnings,
            self.lender,
            has_local_syncer=self.syncer is not None,
        )
        self.failures = self._supervisor.failures

    def run(self) -> int:
        """Run until the run is over, paused or hopeless; return the exit status. Leaves no process behind."""
        keeper.become_subreaper()
        with self._signals:
            try:
                self._start_all()
                while (exit_status := self._poll()) is None:
                    time.sleep(WATCH_S)
                return exit_status
            finally:
                self._end_all()
                self.tape.read_last_lines()
                self._show_warnings()

    @property
    def _children(self) -> list[Child]:
        children = [self.syncer, *self.helpers, *(script.child for script in self.scripts), self.tracker]
        return [child for child in children if child is not None]

    def _started_pids(self) -> set[int]:
        pids = [child.keeper_pid for child in self._children]
        if self.lender is not None:
            pids.append(self.lender.probe_pid)
        return {pid for pid in pids if pid is not None}

    # ------------------------------------------------------------ the start

    def _start_all(self) -> None:
        if self.lender is not None:
            return  # The lender starts the scripts once the machine is idle.
        previous_listening_ns = modified_ns(self.run_dir / LISTENING_FILE)
        self._supervisor.connect_to_other_nodes()
        if self.syncer is not None:
            self.syncer.start()
        for helper in self.helpers:
            helper.start()
        self._supervisor.start()
        if self.syncer is not None:
            self._wait_until_listening(self.syncer, previous_listening_ns)
        if self.tracker is not None:
            self.tracker.start()

    def _wait_until_listening(self, syncer: Child, previous_listening_ns: int | None) -> None:
        """Wait until the syncer has published its address, or reported another role. Raises RunError if it exits."""
        explain_at_s = time.monotonic() + REPORT_WAIT_AFTER_S
        while modified_ns(self.run_dir / LISTENING_FILE) == previous_listening_ns and not self._signals.count:
            if time.monotonic() >= explain_at_s:
                explain_at_s = math.inf
                self.show(f"the syncer has not started yet; if this lasts, check the run's store and {syncer.log}")
            if self._show_syncer_messages():
                return
            exit_status = syncer.exit_status
            if exit_status is not None:
                if exit_status < SIGNAL_STATUS and syncer.last_error():
                    raise RunError(syncer.last_error())
                raise RunError(f"the syncer did not start ({syncer.how_it_ended()}); see {syncer.log}")
            time.sleep(POLL_S / 2)

    # ------------------------------------------------------------ during the run

    def _poll(self) -> int | None:
        """Check all processes once, and restart failed ones. Return the exit status when the launcher should end."""
        self._report_news()
        self._register_if_due()
        if self._signals.first is not None:
            return self._pause(SIGNAL_STATUS + self._signals.first)
        if self.syncer is not None:
            exit_status = self._poll_syncer(self.syncer)
            if exit_status is not None:
                return exit_status
        for helper in self.helpers:
            self._keep_running(helper)
        if self.tracker is not None and not self._keep_running(self.tracker):
            self.tracker = None
        self._supervisor.poll()
        if all(script.is_done for script in self.scripts):
            return self._after_last_script()
        return None

    def _report_news(self) -> None:
        """Pass notices on to the scripts, show what has happened, and check for hangs."""
        for number in self._signals.take_notices():
            for script in self.scripts:
                script.child.pass_notice(number)
        self.tape.poll()
        self._show_warnings()
        if not self._is_run_dir_gone:  # Without their logs, all scripts would look silent.
            self._supervisor.check_for_hangs()

    def _show_warnings(self) -> None:
        """Show the warnings that processes have reported, except those that the console gets from the tape."""
        self._show_syncer_messages()
        for script in self.scripts:
            for message in script.child.events.take_messages():
                comes_by_tape = self.syncer is not None and not message.is_local and not script.record.is_run_over
                if not comes_by_tape:
                    self.show(f"{script.child.name}: {message.text}")

    def _show_syncer_messages(self) -> bool:
        """Show what the syncer has reported since the last call. Return whether there was anything."""
        messages = [] if self.syncer is None else self.syncer.events.take_messages()
        for message in messages:
            self.show(message.text)
        return bool(messages)

    def _register_if_due(self) -> None:
        """Every few seconds, write processes.json for `atoll stop`, and make the slower checks."""
        if time.monotonic() - self._registered_s < REGISTER_EVERY_S:
            return
        self._registered_s = time.monotonic()
        self._orphans.reap()
        was_gone = self._is_run_dir_gone
        self._is_run_dir_gone = not self.run_dir.exists()
        if not self._is_run_dir_gone:
            register(self.run_dir, {LAUNCHER: os.getpid()} | {child.name: child.pid for child in self._children})
            self._supervisor.warn_of_unjoined()  # This needs the scripts' events in the run's folder.
            self._warn_of_full_disk()
        elif not was_gone:
            self.show(f"{gone_text(self.run_dir)}; the run continues when it comes back")

    def _warn_of_full_disk(self) -> None:
        full_disk = describe_full_disk(self.run_dir)
        if full_disk is None:
            self._disk_notice.clear()
        else:
            self._disk_notice.show(f"{full_disk}, so logs are dropped and saving there fails; free some space")

    def _poll_syncer(self, syncer: Child) -> int | None:
        exit_status = syncer.exit_status
        if exit_status == EXIT_OVER:
            self._wait_for_scripts_after_run()
            return EXIT_OVER
        if exit_status in {SIGNAL_STATUS + number for number in ending_signals()}:
            self.show("the syncer was stopped by a signal, which pauses the run")
            return self._pause(exit_status)
        if exit_status == EXIT_BAD_INPUT and syncer.backoff.failures >= SYNCER_TRIES:
            self._pause(EXIT_BAD_INPUT)
            raise RunError(syncer.last_error())
        self._keep_running(syncer)
        return None

    def _keep_running(self, child: Child) -> bool:
        """Restart one of Atoll's own commands if it has died, after a growing delay. Return False if it is given up."""
        if child.is_running or child.exit_status == EXIT_OVER:
            return True
        if child.is_restart_due:
            child.start()
        elif child.restart_at_s is None:
            self._orphans.kill()
            delay_s = child.count_exit()
            if delay_s is None:
                self.show(child.given_up_text(child.how_it_ended()))
                return False
            child.schedule_restart(delay_s)
            self.show(child.restart_text(child.how_it_ended(), delay_s))
        return True

    def _end_if_run_cannot_start(self, child: Child) -> None:
        """Pause and raise RunError if this process reported that the run cannot start, as with too little memory."""
        ended = child.events.read().ended
        if not child.is_running and ended is not None and ended.ending is Ending.CANNOT_START:
            self._pause(EXIT_BAD_INPUT)
            raise RunError(ended.error_text)

    # ------------------------------------------------------------ the end

    def _after_last_script(self) -> int | None:
        """Return the exit status now that all scripts have ended; None while the local syncer still runs."""
        if self._supervisor.is_run_over:
            self.show("the run is over")
            return EXIT_OVER
        self._check_that_a_script_joined()
        endings = {script.record.ending for script in self.scripts}
        is_run_over = Ending.RUN_OVER in endings
        if not is_run_over and not all(script.has_succeeded for script in self.scripts):
            if self._serves_other_sites():
                return None
            self.show("no learner is left")
            for script in self.scripts:
                self._end_if_run_cannot_start(script.child)
            return self._pause(EXIT_FAILED)
        if not is_run_over and endings & {Ending.PLANNED, Ending.UNCLOSED}:
            self.show("this job has ended before the run, which waits for the next job; `atoll stop RUN` ends it")
            return self._pause(EXIT_OVER)
        if self.syncer is not None:  # The syncer ends the run, unless other learners join.
            self._explain_long_wait()
            return None
        self.show("the run is over" if is_run_over else "training has stopped early; the run ends once all sites have")
        return EXIT_OVER

    def _serves_other_sites(self) -> bool:
        """Return whether the syncer must stay, although this site's scripts have failed for good."""
        if self._serve_others_until_s is None:
            self.tape.read_last_lines()  # The view of a bucket may be old.
        others = self.other_sites()
        if others is OtherSites.NONE:
            return False
        if self._serve_others_until_s is None:
            self.show("no learner is left here, but the syncer stays for the other sites; to rejoin, use their command")
        if self._serve_others_until_s is None or others is OtherSites.ONLINE:
            self._serve_others_until_s = time.monotonic() + OTHER_SITES_WAIT_S
        return time.monotonic() < self._serve_others_until_s

    def _check_that_a_script_joined(self) -> None:
        """Raise RunError with advice if the command has succeeded without joining the run."""
        if not self.scripts or any(script.record.has_joined for script in self.scripts):
            return
        first = self.scripts[0]
        if not first.has_succeeded:
            return
        if is_present(self.run_dir / TAPE_FOLDER):  # Learners elsewhere may have joined.
            self._pause(EXIT_BAD_INPUT)
        raise RunError(f"the script of {first.child.name} ended without joining the run; {first.advice}")

    def _explain_long_wait(self) -> None:
        if self._explain_wait_at_s is None:
            self._explain_wait_at_s = time.monotonic() + REPORT_WAIT_AFTER_S
        if time.monotonic() > self._explain_wait_at_s:
            self._explain_wait_at_s = math.inf
            self.show(
                "all scripts here have ended, but the run waits for other learners or for its last save; Ctrl-C pauses "
                "it, and `atoll stop RUN` ends it"
            )

    def _wait_for_scripts_after_run(self) -> None:
        """Let scripts evaluate and save for as long as they need, and record those that have failed."""
        self._wait_until_signal([script.child for script in self.scripts], time.monotonic() + self.shutdown_timeout_s)
        latecomers = self._supervisor.end_latecomers()
        finishing = [script.child for script in self.scripts if script not in latecomers] + self.helpers
        running_names = [child.name for child in finishing if child.is_running]
        if running_names:
            self.show(f"the run is over; waiting for the end of {', '.join(running_names)} (Ctrl-C ends them)")
        self._wait_until_signal(finishing, math.inf)
        interrupted = [child for child in finishing if child.is_running]
        for child in interrupted:
            child.signal(signal.SIGTERM)
        self._wait_for(interrupted, time.monotonic() + self.shutdown_timeout_s)
        # The run has survived the loss of these learners, so they do not make it fail.
        killed_during_run = [
            script.child for script in self.scripts if script.child.was_killed and not script.record.is_run_over
        ]
        for child in finishing:
            if child in interrupted:
                self.failures[child.name] = f"{child.name} was interrupted; see {child.log}"
            elif child.exit_status != EXIT_OVER and child not in killed_during_run:
                self.failures[child.name] = child.failure_text(child.how_it_ended())

    def _pause(self, exit_status: int) -> int:
        """End the processes in order: learners upload their last work, then the syncer writes the model."""
        self.is_paused = True
        timeout_s = self._upload_timeout_s()
        if self.syncer is not None:
            upload = f"learners upload their work for up to {duration(timeout_s)}"
            self.show(f"pausing: {upload}, then the syncer writes the model; Ctrl-C skips this")
        elif self._signals.count:
            upload = "upload their work if the syncer is online"
            self.show(f"leaving: learners have {duration(timeout_s)} to exit, and {upload}; Ctrl-C skips this")
        for script in self.scripts:
            script.child.signal(signal.SIGTERM)
        deadline_s = time.monotonic() + timeout_s
        self._wait_while(self._is_uploading, deadline_s)
        late_names = [script.child.name for script in self.scripts if script.child.is_running]
        if late_names and time.monotonic() >= deadline_s:
            self.show(f"{', '.join(late_names)} did not exit in time; to allow more, raise --shutdown-timeout")
        if self.syncer is not None:
            self._end_syncer(self.syncer)
        return exit_status

    def _upload_timeout_s(self) -> float:
        """Return the time limit of the last uploads. It follows the slowest learner's steps and link."""
        is_preempted = self._signals.first == signal.SIGTERM
        least_s = self.shutdown_timeout_s if is_preempted else max(self.shutdown_timeout_s, self.pause_timeout_s)
        return max([least_s, *(script.child.stop_timeout_s for script in self.scripts)])

    def _is_uploading(self) -> bool:
        return any(script.child.is_running for script in self.scripts) or has_uploaders()

    def _end_syncer(self, syncer: Child) -> None:
        """Let the syncer write the model, which may take a while. Raises RunError if its bucket fails."""
        was_running = syncer.is_running
        syncer.signal(signal.SIGTERM)
        self._wait_for([syncer], math.inf)
        if was_running and syncer.exit_status == EXIT_BAD_INPUT and self.tape.is_bucket:
            raise RunError(syncer.last_error())

    def _wait_for(self, children: list[Child], deadline_s: float) -> None:
        self._wait_while(lambda: any(child.is_running for child in children), deadline_s)

    def _wait_until_signal(self, children: list[Child], deadline_s: float) -> None:
        """Like `_wait_for`, but an earlier signal ends the wait too."""
        self._wait_while(lambda: not self._signals.count and any(child.is_running for child in children), deadline_s)

    def _wait_while(self, condition: Callable[[], bool], deadline_s: float) -> None:
        """Wait until the condition is false, the deadline has passed, or another Ctrl-C skips the wait."""
        signals_before = self._signals.count
        while condition() and time.monotonic() < deadline_s and self._signals.count <= signals_before:
            self._report_news()
            self._supervisor.poll_while_leaving()
            time.sleep(POLL_S)

    def _end_all(self) -> None:
        """End what still runs, without a grace period. Then the tracker may send its last metrics."""
        _kill_and_wait([child for child in self._children if child is not self.tracker])
        self._supervisor.close()
        if self.tracker is not None and self.tracker.is_running:
            self.show(f"waiting up to {TRACKER_GRACE_S:.0f} s for the last figures of --track (Ctrl-C skips this)")
            self.tracker.signal(signal.SIGTERM)
            self._wait_for([self.tracker], time.monotonic() + TRACKER_GRACE_S)
            _kill_and_wait([self.tracker])
        with contextlib.suppress(OSError):
            register(self.run_dir, {})
        self._orphans.kill_all()


def _kill_and_wait(children: list[Child]) -> None:
    for child in children:
        child.kill()
    for child in children:
        child.wait(time.monotonic() + keeper.REST_S)


def report_failures(failures: Mapping[str, str], exit_status: int, whereabouts: str) -> int:
    """Print the failed processes as the last line, with the whereabouts of the model. Return the final exit status."""
    if not failures:
        return exit_status
    first, *others = failures
    clauses = [failures[first], *(f"{name} failed too" for name in others), whereabouts]
    sys.stdout.flush()
    warn("; ".join(clauses))
    return EXIT_FAILED if exit_status == 0 else exit_status
