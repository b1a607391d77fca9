"""The end of the run, as seen by the learner.

It learns the last slot, uploads its remaining work, declares that nothing more will come, and
applies the final versions.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.learner.machine.events import LearnerAction, Revert, SendMessage
from atoll.learner.machine.fragment_state import LearnerFragment
from atoll.learner.machine.outgoing import OutgoingContributions
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Declare, FinalRound, Finished, Finishing, Version


class FinalRoundState:
    """The final round of one session. act: receives actions."""

    def __init__(
        self,
        config: RunConfig,
        fragments: list[LearnerFragment],
        outgoing: OutgoingContributions,
        act: Callable[[LearnerAction], None],
    ) -> None:
        self._config = config
        self._fragments = fragments
        self._outgoing = outgoing
        self._act = act
        self.last_slot: int | None = None
        """None while the run continues."""
        self._versions: tuple[Version, ...] | None = None
        """Versions after the last regular slot."""
        self._final_versions: tuple[Version, ...] | None = None
        """Versions after the final round. Nothing can be uploaded any more."""
        self._left = set(range(len(fragments)))
        """Fragments whose remaining work is not captured yet."""
        self.declared = False
        """Whether the learner has declared that it will upload no more work."""

    def receive(self, message: Finishing | FinalRound | Finished) -> None:
        """Handle the syncer's progress through the end of the run."""
        if isinstance(message, Finishing):
            self.last_slot = message.slot
        elif isinstance(message, FinalRound):
            self._versions = message.versions
        else:
            self._final_versions = message.versions

    def _has_applied(self, versions: tuple[Version, ...]) -> bool:
        held = [own.anchor for own in self._fragments]
        return all(anchor is not None and anchor >= version for anchor, version in zip(held, versions, strict=True))

    def advance(self, now_ns: int) -> bool:
        """Advance the final round as far as possible. Returns True once the model holds the final versions.

        The learner then drops its leftover quantization error, so that all learners end with identical weights (R22).
        """
        if self._final_versions is not None:
            if not self._has_applied(self._final_versions) or any(own.copying for own in self._fragments):
                return False
            for fragment in range(len(self._fragments)):
                self._act(Revert(fragment))
            return True
        if self._versions is not None and not self.declared:
            self._upload(self._versions, now_ns)
            if not self._left and all(own.capturing_since_ns is None for own in self._fragments):
                self.declared = True
                self._act(SendMessage(Declare()))
        return False

    def _upload(self, versions: tuple[Version, ...], now_ns: int) -> None:
        """Upload the remaining work of each fragment once, without waiting for downloads that the merge can do without.

        The other learners wait for these uploads.
        """
        assert self.last_slot is not None
        config = self._config
        age_max = config.stale_max if config.apply == "rebase" and not config.locked else 0
        for slot in range(self.last_slot + 1, self.last_slot + 1 + config.fragments):
            fragment = config.fragment_of(slot)
            own = self._fragments[fragment]
            if fragment in self._left and own.settled and own.anchor and versions[fragment].n - own.anchor.n <= age_max:
                self._left.remove(fragment)
                if own.ledger.local_steps:
                    self._outgoing.capture(fragment, slot, now_ns, final=True)
