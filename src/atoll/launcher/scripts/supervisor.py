"""Starts the learners' scripts of `atoll run`, watches them, and restarts those that fail."""

import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from atoll.common.endings import Ending
from atoll.common.script_events import RETRY_S
from atoll.common.units import duration
from atoll.errors import AtollError
from atoll.launcher.children import keeper
from atoll.launcher.children.orphans import Orphans
from atoll.launcher.idle.lender import Lender
from atoll.launcher.nodes.node import Node
from atoll.launcher.nodes.site import site_of
from atoll.launcher.scripts.restart_policy import FAILURES_MAX, Action
from atoll.launcher.scripts.script import Script
from atoll.protocol.messages import SessionId
from atoll.protocol.ticket import JOIN, source_of

if TYPE_CHECKING:
    from atoll.monitor.remote.run_watch import RunWatch

UNCLOSED_TEXT = (
    "exited without learner.close(), so the run waits; train until step() is False, or on all ranks call "
    "learner.close() to stop early, learner.close(error) after an error, or learner.leave() to end only this job"
)


class ScriptSupervisor:
    """Carries out the decisions of launcher/scripts/restart_policy.py for the scripts on this machine.

    Args:
        scripts: One script per learner.
        orphans: Ends what a script has left behind, before the script is restarted.
        show: Prints a line.
        show_warnings: Prints the warnings that processes have reported since the last call.
        lender: Decides when the scripts may run, if this machine is only borrowed.
        has_local_syncer: Whether this launcher has started the run's syncer.
    """

    def __init__(
        self,
        scripts: list[Script],
        orphans: Orphans,
        show: Callable[[str], None],
        show_warnings: Callable[[], None],
        lender: Lender | None,
        *,
        has_local_syncer: bool,
    ) -> None:
        self._scripts = scripts
        self._orphans = orphans
        self._show = show
        self._show_warnings = show_warnings
        self._lender = lender
        self._has_local_syncer = has_local_syncer
        self._node: Node | None = None
        """Set if the only script is one of a learner's several nodes."""
        self._watch: RunWatch | None = None
        """Follows the run from the first restart on, because a script that cannot join gets no news of it."""
        self.failures: dict[str, str] = {}
        """A sentence about each script that has failed for good, by name."""

    @property
    def is_run_over(self) -> bool:
        """Whether a syncer elsewhere has reported the end of the run to this launcher."""
        if self._lender is not None:
            return self._lender.is_run_over
        return not self._has_local_syncer and self._watch is not None and self._watch.is_over

    def connect_to_other_nodes(self) -> None:
        """If the command is one of several nodes, make it wait for the others. Raises ConfigError."""
        if len(self._scripts) != 1:
            return
        [script] = self._scripts
        site = site_of(script.child.command, script.child.environ)
        if site is not None:
            self._node = Node(site, script, self._show)
            script.child.restart_at_s = 0.0  # `poll` starts it once all nodes are there.

    def start(self) -> None:
        """Start the scripts, except one that waits for other nodes."""
        if self._node is None:
            for script in self._scripts:
                script.child.start()

    def poll(self) -> None:
        """Check each script once, and restart those that are due."""
        supervised = self._scripts if self._lender is None else self._lender.poll()
        for script in supervised:
            if not script.is_done:
                self._poll_script(script)
        if self._node is not None:
            self._poll_node(self._node)

    def poll_while_leaving(self) -> None:
        """Report to the other nodes that this one is shutting down."""
        if self._node is not None:
            self._node.poll(is_leaving=True)

    def close(self) -> None:
        """Disconnect from the other nodes."""
        if self._node is not None:
            self._node.close()
            self._node = None

    def check_for_hangs(self) -> None:
        """Warn of scripts that have been silent for a while, and kill those that hang."""
        for script in self._scripts:
            warning = script.check_for_hang() if script.child.is_running else None
            if warning is not None:
                self._show(f"{script.child.name} {warning}")

    def warn_of_unjoined(self) -> None:
        """Warn once of each running script that should have joined by now."""
        for script in self._scripts:
            if not script.child.is_running or script.record.has_joined or script.was_warned_unjoined:
                continue
            warning = script.unjoined_warning()
            if warning is not None:
                script.was_warned_unjoined = True
                self._show(f"{script.child.name} {warning}")

    def end_latecomers(self) -> list[Script]:
        """Kill the scripts that are still trying to join a run that is over, and return them."""
        latecomers = list(filter(_has_yet_to_join, self._scripts))
        for script in latecomers:
            self._show(f"the run ended before {script.child.name} could join, so it saves no model")
            script.child.kill()
            self._give_up_after_run(script)
        until_s = time.monotonic() + keeper.REST_S
        for script in latecomers:
            script.child.wait(until_s)
        return latecomers

    def _poll_script(self, script: Script) -> None:
        child = script.child
        if self.is_run_over and _has_yet_to_join(script):  # Its syncer would be gone before it asks.
            self.end_latecomers()
        elif child.is_running:
            self._follow_training(script)
        elif child.restart_at_s is None:
            self._handle_exit(script)
        else:
            self._poll_restart(script)

    def _give_up_after_run(self, script: Script) -> None:
        script.is_done = True
        if script.last_crash is not None:
            self.failures[script.child.name] = script.child.failure_text(script.last_crash)

    def _poll_restart(self, script: Script) -> None:
        """Restart a script once its delay has passed, unless the run has ended or refuses this site by now."""
        child = script.child
        refusal = None if self._watch is None else self._watch.refusal
        if self.is_run_over:
            self._give_up_after_run(script)
        elif refusal is not None:
            script.is_done = True
            self.failures[child.name] = f"{child.name} is not restarted: {refusal}"
        elif child.is_restart_due and (self._node is None or self._node.begin_attempt()):
            script.start()

    def _poll_node(self, node: Node) -> None:
        obstacle = node.poll()
        [script] = self._scripts
        if obstacle is not None and not script.is_done:
            script.is_done = True
            self.failures[script.child.name] = f"{script.child.name} cannot start: {obstacle}"

    def _follow_training(self, script: Script) -> None:
        script.follow_steps()
        if script.record.has_trained and not script.has_trained:
            script.has_trained = True
            if self._node is not None:
                self._show(f"{script.child.name} has joined the run; `atoll status` shows how it is doing")

    def _handle_exit(self, script: Script) -> None:
        child = script.child
        self._orphans.kill()
        self._show_warnings()
        decision = script.decide_after_exit(
            has_local_syncer=self._has_local_syncer,
            # Until the syncer answers, assume so: the outage that hides the data may hide the syncer too.
            has_run_trained=self._watch is None or not self._watch.is_untrained,
            has_lost_a_node=self._node is not None and self._node.has_lost_a_node,
            site_lacks_data=self._node is not None and self._node.site_lacks_data,
        )
        script.is_done = decision.action is not Action.RESTART
        match decision.action:
            case Action.RESTART:
                self._schedule_restart(script, decision.ending)
            case Action.GIVE_UP:
                if decision.ending is not Ending.RUN_OVER:
                    self._show(child.given_up_text(script.how_it_ended()))
                self.failures[child.name] = child.failure_text(script.how_it_ended())
            case Action.STOP_RUN:
                self._confirm_stop(script)
            case Action.LEAVE if decision.ending is Ending.UNCLOSED:
                self._show(f"{child.name} {UNCLOSED_TEXT}")
            case Action.LEAVE:
                if not script.record.has_joined and len(self._scripts) > 1:
                    self._show(f"the script of {child.name} ended without joining the run")

    def _schedule_restart(self, script: Script, ending: Ending) -> None:
        delay_s = script.schedule_restart()
        if script.plan_refusals <= 1:
            self._show(_describe_restart(script, ending, delay_s))
        if self._watch is None:
            self._watch = _watch_run_of(script)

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
            self._show(f"the early stop of {script.child.name} cannot be reported ({error}); use `atoll stop RUN`")


def _has_yet_to_join(script: Script) -> bool:
    return script.child.is_running and not script.record.has_trained and not script.record.is_run_over


def _describe_restart(script: Script, ending: Ending, delay_s: float) -> str:
    name = script.child.name
    if ending is Ending.NEW_PLAN:
        return f"{name} restarts: {script.how_it_ended()}"
    if ending is Ending.OTHER_PLAN:
        return f"{name} waits: {script.how_it_ended()}. It reads its config again for up to {duration(RETRY_S)}"
    text = script.child.restart_text(script.how_it_ended(), delay_s)
    if script.failures >= FAILURES_MAX:
        text += f"; it is given up after {duration(RETRY_S)} without a merge"
    return text


def _watch_run_of(script: Script) -> RunWatch:
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    from atoll.monitor.remote.run_watch import RunWatch  # gRPC is slow to import, and rarely needed here.

    return RunWatch(source_of(script.child.environ.get(JOIN)))
