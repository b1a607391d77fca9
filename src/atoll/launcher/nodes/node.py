"""Makes this launcher's script follow the verdicts of the head. attempts.py explains the phases and verdicts."""

import socket
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from atoll.common.units import duration
from atoll.errors import JoinError
from atoll.launcher.nodes.attempts import FINAL_ENDS, AttemptEnd, NodePhase, NodeState, Verdict
from atoll.launcher.nodes.links import Head, HeadClient, open_endpoint
from atoll.launcher.nodes.site import Site
from atoll.launcher.scripts.restart_policy import EXCUSED
from atoll.launcher.scripts.script import Script
from atoll.protocol.ticket import JOIN, access_to, is_known_to_be_over, is_path, source_of

GRACE_S = 10.0
"""Time for a script to end by itself after another node has failed."""
LOST_GRACE_S = 3.0
"""Time for a script to end after another node is lost. It is short, because a loss is noticed late."""
STUCK_S = 60.0
"""A process that outlives SIGKILL for this long waits for a broken device."""
REPORT_WAIT_AFTER_S = 3.0
CAUSE_LENGTH_MAX = 500


class Node:
    """One of a site's nodes. Raises ConfigError if it is the head, and cannot listen."""

    def __init__(self, site: Site, script: Script, show: Callable[[str], None]) -> None:
        self._site = site
        self._script = script
        self._show = show
        self._endpoint = open_endpoint(site)
        self._state = NodeState(socket.gethostname() if site.node_rank is None else site.node_rank)
        self._ticket_source = source_of(script.child.environ.get(JOIN))
        self._secret: bytes | None = None
        self._verdict = Verdict()
        self._reported_obstacle: str | None = None
        self._idle_since_s = time.monotonic()
        self._unwanted_since_s = self._idle_since_s
        """Time since which the script has kept running although its attempt is over."""
        self._is_stuck = False

    def begin_attempt(self) -> bool:
        """Return whether a new attempt lets the script start now. The caller must then start it."""
        if self._verdict.attempt is None or self._verdict.attempt == self._state.attempt:
            return False
        self._state = NodeState(self._state.rank_or_host, self._verdict.attempt)
        self._reported_obstacle = None
        self._show(f"{self._script.child.name} starts on all {self._site.nodes} nodes; the first reports its progress")
        return True

    @property
    def has_lost_a_node(self) -> bool:
        """Whether the attempt has ended only because another node went away."""
        return self._verdict.end in (AttemptEnd.NODE_LOST, AttemptEnd.NODE_LEAVING)

    @property
    def site_lacks_data(self) -> bool:
        """Whether the script has last failed on unreachable data, on any node."""
        return self._verdict.lacks_data

    def poll(self, *, is_leaving: bool = False) -> str | None:
        """Report to the head, and end the script if its attempt is over. Return why it can never start again, if so."""
        self._state = self._current_state(is_leaving=is_leaving)
        self._verdict = self._exchange_with_head()
        is_waiting = self._script.child.restart_at_s is not None
        if is_waiting and self._verdict.end in FINAL_ENDS:
            return self._verdict.cause
        if self._state.phase is NodePhase.IDLE:
            return self._wait_for_attempt()
        self._idle_since_s = time.monotonic()
        self._kill_if_unwanted()
        return "its processes cannot be killed; replace this machine" if self._is_stuck else None

    def close(self) -> None:
        """Leave the other nodes."""
        self._endpoint.close()

    def _current_state(self, *, is_leaving: bool) -> NodeState:
        script = self._script
        state = replace(
            self._state,
            has_trained=script.has_trained,
            was_ever_merged=script.was_ever_merged,
            lacks_data=script.lacks_data,
            phase=self._current_phase(is_leaving=is_leaving),
        )
        if script.decision is not None and not script.has_succeeded and state.cause is None:
            return replace(state, cause=script.how_it_ended()[:CAUSE_LENGTH_MAX], ending=script.decision.ending)
        return state

    def _current_phase(self, *, is_leaving: bool) -> NodePhase:
        script = self._script
        if script.record.is_run_over or script.has_succeeded:
            return NodePhase.DONE
        if script.is_done:
            # A stuck process is the fault of this machine, so the other nodes wait for a replacement.
            return NodePhase.LEAVING if self._is_stuck else NodePhase.GAVE_UP
        if is_leaving:
            return NodePhase.LEAVING
        if script.child.is_running:
            return NodePhase.RUNNING
        return NodePhase.IDLE if script.child.is_restart_due else NodePhase.FAILED

    def _exchange_with_head(self) -> Verdict:
        if self._secret is None:
            try:
                self._secret = b"ticket " + access_to(self._ticket_source).token.encode()
            except JoinError as error:
                return self._verdict_without_ticket(error)
        self._become_head_if_possible()
        return self._endpoint.exchange(self._state, self._secret)

    def _verdict_without_ticket(self, error: JoinError) -> Verdict:
        if is_path(self._ticket_source) and is_known_to_be_over(Path(self._ticket_source)):
            return Verdict(end=AttemptEnd.DONE, cause=str(error))
        return Verdict(waiting_for=f"a ticket ({error})")

    def _become_head_if_possible(self) -> None:
        """Check again whether the master address is this machine. A new machine's name may resolve only later."""
        is_unconnected = isinstance(self._endpoint, HeadClient) and self._endpoint.is_connect_due
        if is_unconnected and self._state.phase is NodePhase.IDLE:
            endpoint = open_endpoint(self._site)
            if isinstance(endpoint, Head):
                self._endpoint = endpoint

    def _kill_if_unwanted(self) -> None:
        """Kill a script whose attempt is over, once its grace period has passed."""
        verdict = self._verdict
        may_run = verdict.attempt == self._state.attempt or verdict.end is AttemptEnd.DONE
        if self._state.phase is not NodePhase.RUNNING or may_run:
            self._unwanted_since_s = time.monotonic()
            return
        child = self._script.child
        child.kill_reason = "the other nodes have started again" if verdict.cause is None else verdict.cause
        overdue_s = time.monotonic() - self._unwanted_since_s - self._grace_s
        self._is_stuck = overdue_s > STUCK_S
        if overdue_s >= 0:
            child.kill()

    @property
    def _grace_s(self) -> float:
        verdict = self._verdict
        if verdict.end is AttemptEnd.NODE_LEAVING or verdict.ending in EXCUSED:
            child = self._script.child  # Its ranks are shutting down, and may be saving their work.
            return GRACE_S + max(child.grace_s, child.stop_timeout_s)
        if verdict.attempt is not None:
            return 0.0  # The other nodes have already restarted.
        if verdict.end is AttemptEnd.NODE_LOST:
            return LOST_GRACE_S
        return GRACE_S

    def _wait_for_attempt(self) -> str | None:
        """Report what this idle node waits for. Return why it stops waiting, if it does."""
        waited_s = time.monotonic() - self._idle_since_s
        obstacle = self._verdict.waiting_for
        if obstacle is not None and obstacle != self._reported_obstacle and waited_s > REPORT_WAIT_AFTER_S:
            self._reported_obstacle = obstacle
            self._show(f"{self._script.child.name} waits for {obstacle}")
        if waited_s > self._script.hang_timeout_s:
            awaited = "the other nodes" if obstacle is None else obstacle
            return f"it has waited {duration(waited_s)} for {awaited}; to wait longer, raise --hang-timeout"
        return None
