"""Makes the work from an outage count once, however many merges it arrives in (R43).

Without merges, all learners make much the same progress. Afterward they reach a fragment in different slots, and the
usual weights would give each group nearly a whole outer step. So the first of these merges divides one step among the
learners, by their unmerged tokens, and each merge takes only the shares of those that are in it. For example, if three
equal learners return, and two make the first slot, that merge takes two thirds of a step, and a later one the rest.

After a long outage, the learners' models are so far apart that their mean is far worse than any of them. The run then
*adopts* the model of one learner, which gets the whole step. The others' work is dropped, and is trained again.
"""

from collections.abc import Sequence
from math import fsum

from atoll.method.weighting import APART_STEPS, FRESH_ROUNDS, freshness
from atoll.protocol.messages import SessionId
from atoll.storage.tape.records import Adoption
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.contributions import Contribution
from atoll.syncer.machine.learners.members import Member, Roster

OPEN_ROUNDS = 2
"""Rounds for which the learners' shares of the outer step survive another outage. Some may not be merged yet."""
ADOPTABLE_SHARE_MIN = 0.9
"""Share of the largest backlog that a learner needs for its model to be adopted.

Among such learners, the run chooses the learner with the newest anchor.
"""
UNADOPTED_FACTOR = 2.0**-40
"""Factor on the weights of learners that are not adopted. It is not 0, because a merge needs positive weights."""


class Backlog:
    """The work that had piled up at the end of the newest outage."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._slot = 0
        self._steps: dict[SessionId, int] = {}
        """Steps of each session at the end of the outage."""
        self._tokens: dict[SessionId, int] = {}
        """Tokens of each session at the end of the outage."""
        self._shares: dict[int, tuple[int, dict[SessionId, float]]] = {}
        """For each fragment, the slot that divided the outer step, and each session's share of it."""
        self._adopts = False
        """Whether the outage was so long that the run takes over one learner's model."""
        self.adopted: SessionId | None = None
        """The session whose model the run is adopting."""

    def restore(self, slot: int, adoption: Adoption | None) -> None:
        """Continue at the newest slot after a restart of the syncer, which counts as an outage too."""
        if adoption is not None:
            self._adopts = True
            self._slot = adoption.slot
            self.adopted = adoption.session
        self.begin(slot)

    def are_models_apart(self, steps: int) -> bool:
        """Return whether the run keeps only one learner's work after an outage of this length."""
        config = self._ctx.config
        return steps >= APART_STEPS and not (self._ctx.fleet.private or config.weighting == "paper" or config.locked)

    def begin(self, slot: int, steps: int = 0) -> None:
        """Record that an outage ends with this slot. `steps` is its length, or 0 if that is unknown."""
        config = self._ctx.config
        if config.weighting == "paper" or config.locked:
            return
        are_models_apart = self.are_models_apart(steps)
        continues_last_outage = slot < self._slot + OPEN_ROUNDS * config.fragments
        self._adopts = are_models_apart or (self._adopts and continues_last_outage)
        if are_models_apart or not self._adopts:
            self.adopted = None
        if are_models_apart:
            self._shares = {}
        self._slot = slot
        self._steps = {member.session: member.account.received.steps for member in self._roster.with_settling()}
        self._tokens = {member.session: member.account.received.tokens for member in self._roster.with_settling()}
        self._drop_outdated_shares(slot)

    def _drop_outdated_shares(self, slot: int) -> None:
        """Forget the shares that are too old, or that omit a learner that is ready now."""
        ready = {member.session for member in self._roster.ready()}
        for fragment, (divided_at, shares) in list(self._shares.items()):
            is_old = slot >= divided_at + OPEN_ROUNDS * self._ctx.config.fragments
            if is_old or not ready.issubset(shares):
                del self._shares[fragment]

    def includes(self, contribution: Contribution) -> bool:
        """Return whether a contribution includes work from an outage that ended at most FRESH_ROUNDS rounds ago."""
        announce = contribution.announce
        is_recent = announce.slot <= self._slot + FRESH_ROUNDS * self._ctx.config.fragments
        first_step = announce.own_step - announce.c_steps
        outage_end_step = self._steps.get(contribution.session)
        return is_recent and outage_end_step is not None and first_step <= outage_end_step

    def doomed_tokens(self) -> dict[SessionId, float]:
        """Return the unmerged tokens of ready learners that an adoption is going to drop, averaged over fragments."""
        members = [member for member in self._roster.ready() if member.session in self._tokens] if self._adopts else []
        if not members:
            return {}
        kept = self.adopted or max(members, key=lambda member: member.unmerged_tokens).session
        return {member.session: self._tokens_with_outage(member) for member in members if member.session != kept}

    def _tokens_with_outage(self, member: Member) -> float:
        """Return a learner's unmerged tokens in the fragments whose next contribution has work from the outage."""
        fragments = self._ctx.config.fragments
        later_tokens = member.account.received.tokens - self._tokens[member.session]
        unmerged = map(member.account.unsettled, range(fragments))
        return sum(tokens for tokens in unmerged if tokens >= later_tokens) / fragments

    def weigh(
        self, slot: int, inputs: Sequence[Contribution], usual_weights: Sequence[float]
    ) -> tuple[list[float], float]:
        """Return the weights of a merge's inputs, and the total weight that makes a whole outer step."""
        fragment = self._ctx.config.fragment_of(slot)
        if fragment not in self._shares:
            members = [member for member in self._roster.with_settling() if self._has_share(member, fragment)]
            shares = {member.session: self._weight(member, slot, fragment) for member in members}
            if self._adopts:
                shares = self._adopt_one(shares, inputs)
            self._shares[fragment] = slot, shares
        # A learner that comes later has no share, and counts with at most one round of its work.
        round_steps = self._ctx.config.interval * self._ctx.traffic.stretch
        weights = {}
        for contribution, usual_weight in zip(inputs, usual_weights, strict=True):
            weight = usual_weight * min(1.0, round_steps / contribution.announce.c_steps)
            weights[contribution.session] = weight * UNADOPTED_FACTOR if self._adopts else weight
        _, shares = self._shares[fragment]
        weights.update(shares)
        return [weights[contribution.session] for contribution in inputs], fsum(weights.values())

    def _adopt_one(self, shares: dict[SessionId, float], inputs: Sequence[Contribution]) -> dict[SessionId, float]:
        """Return shares in which only the adopted learner counts. It is chosen once, for all fragments."""
        if self.adopted not in shares:
            anchors = {contribution.session: contribution.announce.anchor.n for contribution in inputs}
            share_min = ADOPTABLE_SHARE_MIN * max(shares.values(), default=0.0)
            candidates = [session for session, share in shares.items() if share >= share_min]
            if not candidates:
                candidates = list(anchors)
            self.adopted = max(candidates, key=lambda session: (anchors.get(session, -1), shares.get(session, 0.0)))
            self._ctx.notice(
                f"the learners' models are too far apart to be merged, so the run continues with that of "
                f"{self.adopted.name}; if that learner fails within the next round, roll the run back"
            )
        return {
            session: share * (1.0 if session == self.adopted else UNADOPTED_FACTOR) for session, share in shares.items()
        }

    def _has_share(self, member: Member, fragment: int) -> bool:
        """Return whether a part of the fragment's outer step is reserved for this learner's backlog."""
        if self._ctx.fleet.private:  # No other site has its data, so its share is kept even while it is offline.
            return member.has_model
        is_expected = member.reachable or fragment in member.open or member.session == self.adopted
        return is_expected and not self._roster.is_excluded(member) and member.account.unsettled(fragment) > 0

    def _weight(self, member: Member, slot: int, fragment: int) -> float:
        """Return a learner's share: its unmerged tokens per round, or its data weight, discounted for age."""
        rounds = member.history.rounds_since_merge(slot, self._ctx.config)
        if self._ctx.fleet.private:
            return freshness(rounds) * (member.account.received.data_weight or 1.0)
        return freshness(rounds) * member.account.unsettled(fragment) / rounds
