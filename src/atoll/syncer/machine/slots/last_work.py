"""Closes slots without a quorum, to merge the last work of learners that have left or have stopped for a pause."""

from collections.abc import Iterable

from atoll.protocol.config import RunConfig
from atoll.protocol.reasons import HANDOVERS
from atoll.storage.tape.states import MemberState
from atoll.syncer.machine.learners.contributions import Contribution, ContributionState
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.slots.engine import SlotEngine

WITHOUT_QUORUM_ROUNDS = 8
"""Number of rounds that may close without a quorum. Without a limit, one contribution could use up all slots."""


def _has_flushed(member: Member, number: int, fragment: int) -> bool:
    """Return whether a learner has stopped, and has nothing more to upload for slot `number` of this fragment."""
    if not member.position.has_stopped or member.pace.catching_up:  # After an outage, its steps must count first.
        return False
    contribution = member.open.get(fragment)
    if contribution is None:
        return not member.account.unsettled(fragment)
    return contribution.announce.slot > number or (contribution.announce.slot == number and contribution.complete)


def _waits_for_memory_of(number: int, members: Iterable[Member]) -> bool:
    """Return whether all uploads to slot `number` are complete, while later ones are held."""
    offered = (contribution for member in members for contribution in member.open.values())
    incomplete = [contribution for contribution in offered if not contribution.complete]
    is_slot_complete = all(contribution.announce.slot != number for contribution in incomplete)
    return is_slot_complete and any(contribution.state is ContributionState.HELD for contribution in incomplete)


class LastWork:
    """Decides when the next slot closes although no learner has trained for it."""

    def __init__(self, config: RunConfig, roster: Roster, slots: SlotEngine) -> None:
        self._config = config
        self._roster = roster
        self._slots = slots

    @property
    def _slot_max(self) -> int:
        return self._slots.trained_slot + WITHOUT_QUORUM_ROUNDS * self._config.fragments

    def merge_departed(self) -> bool:
        """Open and close the next slot if a learner that has left contributed to it, or to a later one.

        Called during a pause, because that work would otherwise be lost. Returns whether a slot closed.
        """
        left = [member for member in self._roster.with_settling() if member.state is MemberState.ENDED]
        return self._close_next_for(contribution for member in left for contribution in member.open.values())

    def merge_handed_over(self) -> bool:
        """If nobody trains, open and close the next slot for the last work of learners that have exited.

        While an agent is still uploading, a slot closes only if that agent needs its outcome or its memory to go on.
        Closing more would make its remaining uploads late. Returns whether a slot closed.
        """
        if self._config.locked or self._roster.ready():
            return False
        return self._close_next_for(self._due_handovers())

    def _due_handovers(self) -> list[Contribution]:
        left = [member for member in self._roster.with_settling() if member.end.reason.code in HANDOVERS]
        is_uploading = any(member.reachable for member in left)
        needs_memory = _waits_for_memory_of(self._slots.reached + 1, left)
        contributions = []
        for member in left:
            for contribution in member.open.values():
                # An agent with later steps to upload for this fragment must first receive this outcome.
                blocks_upload = member.uploading and contribution.announce.own_step < member.account.received.steps
                if blocks_upload or needs_memory or not is_uploading:
                    contributions.append(contribution)
        return contributions

    def has_work_to_flush(self) -> bool:
        """Return whether a ready learner still trains or has unmerged work, and a slot is left for that."""
        slot_max = min(self._slots.last, self._slot_max)
        has_work = any(member.unmerged_tokens or not member.position.has_stopped for member in self._roster.ready())
        return has_work and self._slots.reached < slot_max

    def merge_flushed(self) -> bool:
        """Open and close the next slot once all ready learners have stopped and offered their work for it (R50).

        Returns whether a slot closed.
        """
        number = self._slots.reached + 1
        fragment = self._config.fragment_of(number)
        ready = self._roster.ready()
        if self._slots.is_backed_up(fragment) or not all(_has_flushed(member, number, fragment) for member in ready):
            return False
        offered = [contribution for member in ready for contribution in member.open.values()]
        return self._close_next_for([*offered, *self._due_handovers()])

    def _close_next_for(self, contributions: Iterable[Contribution]) -> bool:
        """Close the next slot without a quorum, to get these contributions merged. Return whether it closed.

        The slot closes only if a complete contribution waits for it, or for a later slot.
        """
        number = self._slots.reached + 1
        wanted_slots = [
            contribution.announce.slot
            for contribution in contributions
            if contribution.complete and contribution.announce.slot <= self._slot_max
        ]
        is_wanted = any(wanted >= number for wanted in wanted_slots)
        if not is_wanted or number > self._slots.last or self._slots.is_backed_up(self._config.fragment_of(number)):
            return False
        self._slots.close_without_quorum()
        return True
