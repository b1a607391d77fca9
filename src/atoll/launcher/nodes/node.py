"""Makes this launcher's script follow the verdicts of the head."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from atoll.common.script_state import OVER
from atoll.common.units import duration
from atoll.errors import JoinError
from atoll.launcher.child import Script
from atoll.launcher.nodes.attempts import NodeState, Verdict
from atoll.launcher.nodes.links import meet
from atoll.launcher.nodes.site import Site
from atoll.protocol.ticket import JOIN, access_to, is_over, is_path, source_of

GRACE_S = 3.0
"""Time for a script to end with its own error, after another node has failed."""
QUIET_S = 3.0
"""Shorter waits are not reported."""
CAUSE_LENGTH_MAX = 500


class Node:
    """One of a site's nodes. show: prints a line. Raises ConfigError if it cannot listen."""

    def __init__(self, site: Site, script: Script, show: Callable[[str], None]) -> None:
        self._script, self._show, self._link = script, show, meet(site)
        self._state = NodeState(socket.gethostname() if site.node_rank is None else f"node {site.node_rank}")
        self._source = source_of(script.child.environ.get(JOIN))
        self._secret: bytes | None = None
        self._verdict, self._shown = Verdict(), ""
        self._calm_s = self._busy_s = time.monotonic()
        """When the script's attempt was last valid, and when the script was last not waiting."""

    def begin(self) -> bool:
        """Return whether the script may start now. The caller must then start it."""
        if self._verdict.attempt in ("", self._state.attempt):
            return False
        self._state, self._shown = NodeState(self._state.name, self._verdict.attempt), ""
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
            return ""
        if self._verdict.end in ("done", "gave up"):
            return self._verdict.cause
        return self._wait()

    def _observed(self, *, leaving: bool) -> NodeState:
        script, child, state = self._script, self._script.child, self._state
        if child.code and not state.cause:
            state = replace(state, cause=child.how_it_ended()[:CAUSE_LENGTH_MAX])
        if script.state == OVER or child.code == 0:
            return replace(state, phase="done")
        if script.done or leaving:
            return replace(state, phase="gave up" if script.done else "leaving")
        return replace(state, phase="running" if child.running else "idle" if child.due else "failed")

    def _exchange(self) -> Verdict:
        try:
            self._secret = self._secret or b"ticket " + access_to(self._source).token.encode()
        except JoinError as error:
            is_late = is_path(self._source) and is_over(Path(self._source))
            return Verdict(end="done", cause=str(error)) if is_late else Verdict(waiting=f"a ticket ({error})")
        return self._link.exchange(self._state, self._secret)

    def _end_if_alone(self) -> None:
        verdict, child = self._verdict, self._script.child
        if self._state.phase != "running" or verdict.attempt == self._state.attempt or verdict.end == "done":
            self._calm_s = time.monotonic()
            return
        child.killed_for = verdict.cause or "the other nodes have started again"
        # Ranks that were told of a shutdown may still be uploading their work.
        if verdict.attempt or time.monotonic() > self._calm_s + GRACE_S + child.grace_s * (verdict.end == "leaving"):
            child.kill()

    def _wait(self) -> str:
        waited_s, waiting = time.monotonic() - self._busy_s, self._verdict.waiting
        if waiting and waiting != self._shown and waited_s > QUIET_S:
            self._shown = waiting
            self._show(f"{self._script.child.name} waits for {waiting}")
        if waited_s > self._script.hang_timeout_s:
            return f"it has waited {duration(waited_s)} for {waiting}; to wait longer, raise --hang-timeout"
        return ""

    def close(self) -> None:
        """Leave the other nodes."""
        self._link.close()
