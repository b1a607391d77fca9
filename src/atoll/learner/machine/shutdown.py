"""Copies the unmerged work of a learner that must exit (SIGTERM) to host memory, for its agent to upload (R41)."""

from __future__ import annotations

from atoll.learner.machine.events import ShutdownRequested
from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.outgoing import OutgoingContributions
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Announce


class Shutdown:
    """The shutdown of one session."""

    def __init__(self, config: RunConfig, fragments: list[LearnerFragment], out: OutgoingContributions) -> None:
        self._fragments = fragments
        self._out = out
        self._rebases = config.apply == "rebase" and not config.locked
        self.request: ShutdownRequested | None = None
        self.begun = False
        """Whether captures have begun. Updates are no longer applied, because the captures must stay valid."""
        self.captures: dict[int, Announce] = {}
        """The last capture of each fragment."""

    def advance(self, now_ns: int) -> bool:
        """Capture what can be captured now. Returns True when all work is in host memory."""
        self.begun = True
        for fragment, own in enumerate(self._fragments):
            has_work = own.ledger.local_steps and (own.unsettled is None or self._rebases)
            if has_work and not own.copying and fragment not in self.captures:
                self.captures[fragment] = self._out.capture_last(fragment, now_ns)
        return not any(own.copying for own in self._fragments)

    def captured(self, fragment: int) -> None:
        """Record that one of `captures` is complete."""
        self._fragments[fragment].capturing_since_ns = None
