"""The last upload of a learner whose process is about to be killed (SIGTERM).

It captures all work that is not on its way yet, each fragment for its next slot, and waits until the shards have
confirmed the bytes. The syncer merges complete contributions of learners that have left (R6).

A fragment whose earlier contribution is still on its way cannot be captured. For half of its time, the learner
waits for that outcome, and then uploads the steps that it made since.
"""

from __future__ import annotations

from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.outgoing import OutgoingContributions
from atoll.protocol.config import RunConfig

ROUNDS_AHEAD = 2
"""Limits how often a fragment is captured again after its contribution was missed."""


class Shutdown:
    """The shutdown of one session."""

    def __init__(self, config: RunConfig, fragments: list[LearnerFragment], outgoing: OutgoingContributions) -> None:
        self._config = config
        self._fragments = fragments
        self._outgoing = outgoing
        self.deadline_ns: int | None = None
        """Time at which the learner leaves at the latest; None until shutdown is requested."""
        self._patient_until_ns: int | None = None

    def advance(self, closed: int, last_slot: int, now_ns: int) -> bool:
        """Capture what can be captured now, oldest work first. Returns True when the shards have confirmed everything.

        closed: newest closed slot. last_slot: highest slot that may be named.
        """
        highest = min(last_slot, closed + ROUNDS_AHEAD * self._config.fragments)
        work = [
            (-own.ledger.local_steps, self._config.next_slot_of(fragment, max(closed, own.passed)), fragment)
            for fragment, own in enumerate(self._fragments)
            if own.settled and own.ledger.local_steps
        ]
        for _, slot, fragment in sorted(work):
            if slot <= highest:
                self._outgoing.capture(fragment, slot, now_ns)
        if self._is_patient(now_ns) and any(own.unsettled and own.ledger.local_steps for own in self._fragments):
            return False
        return all(own.settled or (own.unsettled is not None and own.unsettled.confirmed) for own in self._fragments)

    def _is_patient(self, now_ns: int) -> bool:
        assert self.deadline_ns is not None
        if self._patient_until_ns is None:
            self._patient_until_ns = (now_ns + self.deadline_ns) // 2
        return now_ns < self._patient_until_ns and self._config.apply == "rebase" and not self._config.locked
