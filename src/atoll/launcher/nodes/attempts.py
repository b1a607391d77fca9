"""Decides when the nodes of a learner start their command, and when they end it. Pure.

torchrun does not do that together. A node that comes back early joins the rendezvous of the start that is dying, and
then both wait for each other. And if a machine vanishes, the others stay in their collective. So the launcher at the
master address, the *head*, begins an *attempt* when all nodes are idle, and ends it when one has failed or is lost.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Literal

import msgspec

from atoll.common.script_events import Ending

NAMED_MAX = 16


class NodeState(msgspec.Struct, frozen=True):
    """What a node reports to the head."""

    name: str
    attempt: str = ""
    """The newest one that it has begun."""
    phase: Literal["idle", "running", "failed", "leaving", "done", "gave up"] = "idle"
    cause: str = ""
    """How its command has failed in that attempt; empty if it has not."""
    has_trained: bool = False
    ending: Ending | None = None
    """The kind of that failure."""


class Verdict(msgspec.Struct, frozen=True):
    """What the head tells all nodes."""

    attempt: str = ""
    """Empty: no command may start."""
    end: Literal["", "failed", "lost", "leaving", "done", "gave up"] = ""
    """How the last attempt has ended. No other follows "done" and "gave up"."""
    cause: str = ""
    waiting: str = ""
    """What the next attempt waits for."""
    ending: Ending | None = None
    """The kind of failure, if a node has failed."""


class Attempts:
    """The head's decisions for this many nodes. names: yields names for attempts that no earlier head has used."""

    def __init__(self, nodes: int, names: Iterator[str]) -> None:
        self._nodes = nodes
        self._names = names
        self._verdict = Verdict()
        self._members: dict[int, NodeState] = {}

    def decide(self, states: Mapping[int, NodeState]) -> None:
        """Consider the newest state on each connection."""
        if self._verdict.end in ("done", "gave up"):
            return
        # If only a new node cannot train, the script is not at fault, and the others wait for a better one.
        witnesses = [each for each in states.values() if each.has_trained] or states.values()
        if hopeless := next((each for each in witnesses if each.phase == "gave up"), None):
            self._verdict = Verdict(end="gave up", cause=f"{hopeless.name} has given up: {hopeless.cause}")
        elif self._verdict.attempt:
            self._verdict = next(self._ends(states), self._verdict)
        elif missing := self._missing(list(states.values())):
            self._verdict = msgspec.structs.replace(self._verdict, waiting=missing)
        else:
            self._members = dict(states)
            self._verdict = Verdict(next(self._names))

    def verdict_for(self, key: int) -> Verdict:
        """Return what the node on this connection has to do."""
        if self._verdict.attempt and key not in self._members:
            return Verdict(waiting="the node that it replaces to time out (up to 30 s)")
        return self._verdict

    def _ends(self, states: Mapping[int, NodeState]) -> Iterator[Verdict]:
        for key, member in self._members.items():
            if (state := states.get(key)) is None:
                yield Verdict(end="lost", cause=f"{member.name} is lost")
            elif state.phase in ("leaving", "done"):
                yield Verdict(end=state.phase, cause=f"{state.name} is {state.phase}")
            elif state.attempt == self._verdict.attempt and state.cause:
                yield Verdict(end="failed", cause=f"{state.name} has failed: {state.cause}", ending=state.ending)

    def _missing(self, states: Sequence[NodeState]) -> str:
        names = Counter(each.name for each in states)
        if twice := next((name for name, count in names.items() if count > 1 and name.startswith("node ")), ""):
            return f"a duplicate of {twice} to exit (check --node-rank)"
        if len(states) > self._nodes:
            return f"one of {len(states)} nodes to leave, because the command asks for {self._nodes}"
        if len(states) == self._nodes:
            return next((f"the old processes on {each.name} to exit" for each in states if each.phase != "idle"), "")
        absent = [str(rank) for rank in range(self._nodes) if f"node {rank}" not in names]
        is_known = len(absent) + len(states) == self._nodes and len(absent) <= NAMED_MAX
        return f"{'node ' + ', '.join(absent) if is_known else 'more nodes'} ({len(states)} of {self._nodes} are here)"
