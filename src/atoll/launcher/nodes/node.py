"""Makes this launcher's script follow the verdicts of the head."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from atoll.common.units import duration
from atoll.errors import JoinError
from atoll.launcher.nodes.attempts import NodeState, Verdict
from atoll.launcher.nodes.links import Head, Member, meet
from atoll.launcher.nodes.site import Site
from atoll.launcher.restart_policy import EXCUSED
from atoll.launcher.script import Script
from atoll.protocol.ticket import JOIN, access_to, is_over, is_path, source_of

GRACE_S = 10.0
LOST_GRACE_S = 3.0
"""Time for a script to end by itself after another node has failed, and after one is lost, which is noticed late."""
STUCK_S = 60.0
"""A process that outlives SIGKILL for this long waits for a broken device."""
QUIET_S = 3.0
"""Shorter waits are not reported."""
CAUSE_LENGTH_MAX = 500


class Node:
    """One of a site's nodes. show: prints a line. Raises ConfigError if it cannot listen."""

    def __init__(self, site: Site, script: Script, show: Callable[[str], None]) -> None:
        self._site = site
        self._script = script
        self._show = show
        self._link = meet(site)
        self._state = NodeState(socket.gethostname() if site.node_rank is None else f"node {site.node_rank}")
        self._source = source_of(script.child.environ.get(JOIN))
        self._secret: bytes | None = None
        self._verdict = Verdict()
        self._shown = ""
        self._calm_s = self._busy_s = time.monotonic()
        """When the script's attempt was last valid, and when the script was last not waiting."""
        self._is_stuck = False

    def begin(self) -> bool:
        """Return whether the script may start now. The caller must then start it."""
        if self._verdict.attempt in ("", self._state.attempt):
            return False
        self._state = NodeState(self._state.name, self._verdict.attempt)
        self._shown = ""
        self._show(f"{self._script.child.name} starts on all {self._site.nodes} nodes; the first reports its progress")
        return True

    @property
    def is_excused(self) -> bool:
        """Whether the script has ended only because another node went away."""
        return self._verdict.end in ("lost", "leaving")

    def look(self, *, leaving: bool = False) -> str:
        """Report to the head, and end the script if its attempt is over. Returns why it cannot start again, if so."""
        self._state = self._observed(leaving=leaving)
        self._verdict = self._exchange()
        if self._state.phase != "idle":
            self._busy_s = time.monotonic()
            self._end_if_alone()
            return "its processes cannot be killed; replace this machine" if self._is_stuck else ""
        if self._verdict.end in ("done", "gave up"):
            return self._verdict.cause
        return self._wait()

    def _observed(self, *, leaving: bool) -> NodeState:
        script = self._script
        child = self._script.child
        state = replace(self._state, has_trained=script.trained)
        if script.decision is not None and not script.has_succeeded and not state.cause:
            state = replace(state, cause=script.how_it_ended()[:CAUSE_LENGTH_MAX], ending=script.decision.ending)
        if script.record.is_run_over or script.has_succeeded:
            return replace(state, phase="done")
        if script.done or leaving:
            return replace(state, phase="gave up" if script.done and not self._is_stuck else "leaving")
        return replace(state, phase="running" if child.running else "idle" if child.due else "failed")

    def _exchange(self) -> Verdict:
        try:
            self._secret = self._secret or b"ticket " + access_to(self._source).token.encode()
        except JoinError as error:
            is_late = is_path(self._source) and is_over(Path(self._source))
            return Verdict(end="done", cause=str(error)) if is_late else Verdict(waiting=f"a ticket ({error})")
        if isinstance(self._link, Member) and self._link.is_due and self._state.phase == "idle":
            link = meet(self._site)  # a new machine's name may resolve only now
            self._link = link if isinstance(link, Head) else self._link
        return self._link.exchange(self._state, self._secret)

    def _end_if_alone(self) -> None:
        verdict = self._verdict
        child = self._script.child
        if self._state.phase != "running" or verdict.attempt == self._state.attempt or verdict.end == "done":
            self._calm_s = time.monotonic()
            return
        child.killed_for = verdict.cause or "the other nodes have started again"
        late_s = time.monotonic() - self._calm_s - self._grace_s
        self._is_stuck = late_s > STUCK_S
        if late_s >= 0:
            child.kill()

    @property
    def _grace_s(self) -> float:
        verdict = self._verdict
        if verdict.end == "leaving" or verdict.ending in EXCUSED:  # the ranks know, and may be saving their work
            return GRACE_S + self._script.child.grace_s
        if verdict.attempt:
            return 0.0  # The other nodes have already restarted.
        if verdict.end == "lost":
            return LOST_GRACE_S
        return GRACE_S

    def _wait(self) -> str:
        waited_s = time.monotonic() - self._busy_s
        waiting = self._verdict.waiting
        if waiting and waiting != self._shown and waited_s > QUIET_S:
            self._shown = waiting
            self._show(f"{self._script.child.name} waits for {waiting}")
        if waited_s > self._script.hang_timeout_s:
            return f"it has waited {duration(waited_s)} for {waiting}; to wait longer, raise --hang-timeout"
        return ""

    def close(self) -> None:
        """Leave the other nodes."""
        self._link.close()
