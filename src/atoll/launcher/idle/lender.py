"""Lends this machine to a run: feeds the probes' results to each learner's policy, and carries out its decisions."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from atoll.common.options import advanced, option
from atoll.common.script_events import StartRecord
from atoll.common.script_state import LENDER
from atoll.errors import ConfigError, SyncerGoneError
from atoll.launcher.environment import CUDA, gpus_of, share_of
from atoll.launcher.idle.policy import IdlePolicy, Seen, hours_of
from atoll.launcher.idle.probes import CommandProbe, GpuProbe, LoadProbe, Probe, ProbeError
from atoll.launcher.idle.reclaim import RECLAIM_FILE, reclaim_file
from atoll.launcher.script import Script
from atoll.protocol.config import SECOND_NS, SYNCER_WAIT_NS

if TYPE_CHECKING:  # the module imports gRPC, which `atoll run --help` does not need
    from atoll.monitor.remote.run_watch import RunWatch

IDLE_AFTER_S = 60.0
PROBE_EVERY_S = 0.5
GIVE_UP_S = SYNCER_WAIT_NS / SECOND_NS
"""Seconds without a syncer after which a waiting machine gives up."""
RECLAIMED = "the owner has reclaimed the machine (`atoll reclaim --undo` lends it again)"


@dataclass(frozen=True, kw_only=True)
class IdleOptions:
    """Options for lending a machine."""

    when_idle: bool = option(
        "Join the run in ATOLL_JOIN, but train only while this machine is idle. `atoll reclaim` takes the machine "
        "back.",
        False,
    )
    idle_after: float = advanced(
        "Seconds for which the machine must be idle before training starts.", IDLE_AFTER_S, is_duration=True
    )
    idle_hours: str | None = option("Train only within these hours of local time, such as 19:00-07:00.")
    idle_test: str | None = advanced(
        "Shell command that replaces the check of GPUs or CPU load. Exit status 0 means idle; 1 means busy."
    )


def check_idle_options(options: IdleOptions) -> None:
    """Raise ConfigError for a value that cannot work, or an option that needs --when-idle."""
    if not 0 <= options.idle_after <= GIVE_UP_S:
        raise ConfigError(f"idle_after={options.idle_after} must be between 0 and {GIVE_UP_S:.0f} seconds")
    if options.idle_hours is not None:
        hours_of(options.idle_hours)
    if options.idle_test is not None and not options.idle_test.strip():
        raise ConfigError("idle_test is empty; give a shell command, or omit it")
    for name in ("idle_after", "idle_hours", "idle_test"):
        if not options.when_idle and getattr(options, name) != getattr(IdleOptions, name):
            raise ConfigError(f"--{name.replace('_', '-')} does nothing without --when-idle; add that option")


def borrowed_environment(shutdown_timeout_s: float) -> dict[str, str]:
    """Return the variables for the scripts of a lent machine."""
    return {
        LENDER: str(os.getpid()),
        RECLAIM_FILE: str(reclaim_file()),
        "CUDA_DEVICE_ORDER": "PCI_BUS_ID",  # CUDA must number the GPUs as the probe does
        # The launcher kills a late script first, and reports that.
        "ATOLL_SHUTDOWN_TIMEOUT": f"{shutdown_timeout_s + 1:g}",
    }


def probe_for(options: IdleOptions, environ: Mapping[str, str], learners: int) -> tuple[Probe, str]:
    """Return the probe of this machine, and its condition in words. Raises ConfigError for GPUs that it cannot see."""
    if options.idle_test is not None:
        return CommandProbe(options.idle_test, learners), "--idle-test has reported an idle machine"
    gpus = gpus_of(environ)
    if not gpus.names:
        probe = LoadProbe(learners)
        return probe, f"other programs have used less than {probe.judge.busy_cores:.0%} of a core"
    if gpus.variable != CUDA:
        raise ConfigError("--when-idle can only watch NVIDIA GPUs; give --idle-test a command that checks yours")
    shares = [share_of(gpus.names, learner, learners) for learner in range(learners)]
    return GpuProbe(shares), "the assigned GPUs have been idle"


class Lender:
    """Decides when the scripts of `atoll run --when-idle` run. show: prints a line."""

    def __init__(
        self,
        options: IdleOptions,
        scripts: Sequence[Script],
        probe: Probe,
        watch: RunWatch,
        shutdown_timeout_s: float,
        show: Callable[[str], None],
    ) -> None:
        self._hours = None if options.idle_hours is None else hours_of(options.idle_hours)
        self._scripts = scripts
        self._probe = probe
        self._watch = watch
        self._show = show
        self._policies = [IdlePolicy(options.idle_after, shutdown_timeout_s) for _ in scripts]
        self._reclaim_file = reclaim_file()
        self._busy: Sequence[str] = []
        self._probed_s = -PROBE_EVERY_S
        self._fault = ""
        self._was_syncer_offline = False

    @property
    def probe_pid(self) -> int:
        """PID of the owner's test command; 0 if none runs."""
        return self._probe.pid if isinstance(self._probe, CommandProbe) else 0

    @property
    def run_is_over(self) -> bool:
        """Whether the syncer or a script has reported the end of the run."""
        return self._watch.is_over or any(script.record.is_run_over for script in self._scripts if script.done)

    def look(self) -> list[Script]:
        """Start and stop scripts. Returns those to restart if they fail. Raises JoinError if waiting is pointless."""
        now_s = time.monotonic()
        if now_s >= self._probed_s + PROBE_EVERY_S:
            self._probed_s, self._busy = now_s, self._ask()
        self._check_syncer()
        reasons = [RECLAIMED] * len(self._scripts) if os.path.lexists(self._reclaim_file) else self._busy
        pairs = zip(self._scripts, self._policies, reasons, strict=False)
        return [script for script, policy, busy in pairs if not script.done and self._steer(script, policy, busy)]

    def _steer(self, script: Script, policy: IdlePolicy, busy: str) -> bool:
        """Carry out one decision. Returns whether the script is supervised as on any other machine."""
        child = script.child
        record = StartRecord() if policy.state == "waiting" else script.record
        if not child.running and record.is_run_over:
            return True  # The launcher records a failure after the run.
        if not child.running and self.run_is_over:
            script.done = True
            return False
        if self._watch.is_over and not record.has_trained and not record.is_run_over:
            busy = "the run is over"  # The script would try to join for a minute.
        trained = record.has_trained and not record.is_run_over
        online = self._watch.is_online
        seen = Seen(now_s=time.monotonic(), busy=busy, running=child.running, trained=trained, online=online)
        action, text = policy.decide(seen)
        if text:
            self._show(f"{child.name} {text}")
        if action == "start":
            script.start()
        elif action == "stop":
            child.signal(signal.SIGTERM)
            if trained:
                script.failures = 0  # earlier crashes are no longer failures in a row
        elif action == "kill":
            child.kill()
        return action == "supervise"

    def _ask(self) -> Sequence[str]:
        """Return for each learner why it must not train; nothing while that is unknown."""
        try:
            busy = self._probe.busy()
            self._fault = ""
        except ProbeError as error:
            if str(error) != self._fault:
                self._show(f"warning: {error}")
            self._fault = str(error)
            busy = ["the idle check failed"] * len(self._scripts)
        now = time.localtime()
        if self._hours is not None and not self._hours.contains(60 * now.tm_hour + now.tm_min):
            return [f"the machine is lent only from {self._hours}"] * len(self._scripts)
        return busy

    def _check_syncer(self) -> None:
        """Report a syncer that does not answer, and give up after a long time. Running scripts do that themselves."""
        if any(script.child.running for script in self._scripts) or self.run_is_over:
            return
        outage = self._watch.outage()
        if outage is not None and time.monotonic() >= outage.since_s + GIVE_UP_S:
            raise SyncerGoneError(f"giving up after {GIVE_UP_S / 3600:.0f} hours: {outage.cause}")
        if outage is not None and not self._was_syncer_offline:
            self._show(f"waiting up to {GIVE_UP_S / 3600:.0f} hours for the run: {outage.cause}")
        elif outage is None and self._was_syncer_offline:
            self._show("the syncer answers now")
        self._was_syncer_offline = outage is not None
