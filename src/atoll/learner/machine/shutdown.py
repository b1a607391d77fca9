"""Copies the unmerged work of a learner that must exit (SIGTERM) to host memory, for its agent to upload (R41).

If a fragment's upload buffer still holds an unsettled contribution, the capture goes to its spare buffer.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.learner.machine.events import Capture, Divert, LearnerAction, ShutdownRequested
from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.ledger import LearnerLedger
from atoll.learner.machine.link import Link
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Announce
from atoll.tensors.bits import PLAIN


class Shutdown:
    """The shutdown of one session. act: receives actions. async_copies: `captured` is called after each capture."""

    def __init__(
        self,
        config: RunConfig,
        fragments: list[LearnerFragment],
        ledger: LearnerLedger,
        link: Link,
        act: Callable[[LearnerAction], None],
        *,
        async_copies: bool,
    ) -> None:
        self._fragments = fragments
        self._ledger = ledger
        self._link = link
        self._act = act
        self._async_copies = async_copies
        self._rebases = config.apply == "rebase" and not config.locked
        self.request: ShutdownRequested | None = None
        self.begun = False
        """Whether captures have begun. Updates are no longer applied, because the captures must stay valid."""
        self.captures: dict[int, Announce] = {}
        """The last capture of each fragment. The agent chooses its seq and slot."""

    def advance(self, now_ns: int) -> bool:
        """Capture what can be captured now. Returns True when all work is in host memory."""
        self.begun = True
        for fragment, own in enumerate(self._fragments):
            has_work = own.ledger.local_steps and (own.unsettled is None or self._rebases)
            if has_work and not own.copying and fragment not in self.captures:
                self._capture(fragment, own, now_ns)
        return not any(own.copying for own in self._fragments)

    def captured(self, fragment: int) -> None:
        """Record that one of `captures` is complete."""
        self._fragments[fragment].capturing_since_ns = None

    def _capture(self, fragment: int, own: LearnerFragment, now_ns: int) -> None:
        assert own.anchor is not None
        self.captures[fragment] = announce = Announce(
            seq=0,
            fragment=fragment,
            slot=0,
            anchor=own.anchor,
            own_step=self._ledger.steps,
            c_steps=own.ledger.in_flight_steps + own.ledger.local_steps,
            c_tokens=own.ledger.pending,
            counters=self._ledger.counters(),
            size_bytes=own.wire_bytes[PLAIN],
            bits=self._link.bits,
        )
        own.capturing_since_ns = now_ns if self._async_copies else None
        if own.unsettled is not None:
            self._act(Divert(fragment))
        self._act(Capture(announce))
