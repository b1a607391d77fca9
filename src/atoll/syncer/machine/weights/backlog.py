"""Makes the work from an outage count once, however many merges it arrives in (R43).

Without merges, all learners make much the same progress. Afterward they reach a fragment in different slots, and the
usual weights would give each group nearly a whole outer step. So the first of these merges divides one step among the
learners, by their unmerged tokens, and each merge takes only the shares of those that are in it.

After a long outage, the learners' models are so far apart that their mean is far worse than any of them. The run then
*adopts* the model of one learner, which gets the whole step.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum

from atoll.method.weighting import FRESH_ROUNDS, freshness
from atoll.protocol.messages import SessionId
from atoll.storage.tape.records import Adoption
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.contributions import Contribution
from atoll.syncer.machine.learners.members import Member, Roster

OPEN_ROUNDS = 2
"""Rounds in which a further outage of the same learners keeps the shares, because some may not be taken yet."""
APART_STEPS = 1024
"""Shortest outage after which the run adopts one model. benchmarks/trials.md has the trials."""
NEARLY_AS_MUCH = 0.9
"""Among learners with this share of the most work, the run adopts one that had the newest model."""
LEFT_OUT = 2.0**-40
"""Factor on the other learners' shares then. A merge needs a weight above 0."""


class Backlog:
    """The work that had piled up at the end of the newest outage."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._slot = 0
        self._steps: dict[SessionId, int] = {}
        """Steps of each session at that time."""
        self._shares: dict[int, tuple[int, dict[SessionId, float]]] = {}
        """By fragment: the slot that divided the step, and each session's weight."""
        self._adopts = False
        self.adopted: SessionId | None = None
        """The session whose model the run is adopting."""

    def restore(self, slot: int, adoption: Adoption | None) -> None:
        """Continue after a restart, which may be an outage too. slot: the newest one."""
        if adoption is not None:
            self._adopts = True
            (self._slot, self.adopted) = adoption
        self.begin(slot)

    def begin(self, slot: int, steps: int = 0) -> None:
        """Record that an outage ends with this slot. steps: its length, if that is known."""
        config = self._ctx.config
        if config.weighting == "paper" or config.locked:
            return
        is_apart = steps >= APART_STEPS and not self._ctx.fleet.private
        is_open = slot < self._slot + OPEN_ROUNDS * config.fragments
        self._adopts = is_apart or (self._adopts and is_open)
        self.adopted = self.adopted if self._adopts and not is_apart else None
        if is_apart:
            self._shares = {}
        self._slot = slot
        self._steps = {m.session: m.account.received.steps for m in self._roster.with_open()}
        ready = {m.session for m in self._roster.ready()}
        for fragment, (divided_at, shares) in list(self._shares.items()):
            if slot >= divided_at + OPEN_ROUNDS * config.fragments or not ready <= shares.keys():
                del self._shares[fragment]

    def includes(self, contribution: Contribution) -> bool:
        """Return whether a contribution includes work from an outage that ended at most FRESH_ROUNDS rounds ago."""
        announce = contribution.announce
        is_recent = announce.slot <= self._slot + FRESH_ROUNDS * self._ctx.config.fragments
        return is_recent and announce.own_step - announce.c_steps <= self._steps.get(contribution.session, -1)

    def weigh(self, slot: int, inputs: Sequence[Contribution], usual: Sequence[float]) -> tuple[list[float], float]:
        """Return the weights of a merge's inputs, and the weight of a whole step. usual: their ordinary weights."""
        fragment = self._ctx.config.fragment_of(slot)
        if fragment not in self._shares:
            owed = [m for m in self._roster.with_open() if self._has_share(m, fragment)]
            shares = {m.session: self._weight(m, slot, fragment) for m in owed}
            self._shares[fragment] = slot, self._for_one(shares, inputs) if self._adopts else shares
        # A learner that comes later has no share, and counts with at most one round of its work.
        steps = self._ctx.config.interval * self._ctx.traffic.stretch
        weights = {c.session: w * min(1.0, steps / c.announce.c_steps) for c, w in zip(inputs, usual, strict=True)}
        weights = {session: weight * LEFT_OUT for session, weight in weights.items()} if self._adopts else weights
        weights |= self._shares[fragment][1]
        return [weights[c.session] for c in inputs], fsum(weights.values())

    def _for_one(self, shares: dict[SessionId, float], inputs: Sequence[Contribution]) -> dict[SessionId, float]:
        """Leave only one learner its share: the same for all fragments."""
        if self.adopted not in shares:
            anchors = {c.session: c.announce.anchor.n for c in inputs}
            most = [each for each, share in shares.items() if share >= NEARLY_AS_MUCH * max(shares.values())]
            self.adopted = max(most or anchors, key=lambda each: (anchors.get(each, -1), shares.get(each, 0.0)))
            self._ctx.notice(
                f"the learners' models are too far apart to be merged, so the run continues with that of "
                f"{self.adopted.name}; if that learner fails within the next round, roll the run back"
            )
        return {each: share * (1.0 if each == self.adopted else LEFT_OUT) for each, share in shares.items()}

    def _has_share(self, member: Member, fragment: int) -> bool:
        if self._ctx.fleet.private:  # nobody can stand in for such a site, so its share waits for it
            return member.adopted
        is_expected = member.reachable or fragment in member.open or member.session == self.adopted
        return is_expected and not self._roster.is_excluded(member) and member.account.unsettled(fragment) > 0

    def _weight(self, member: Member, slot: int, fragment: int) -> float:
        rounds = member.rounds_since_merge(slot, self._ctx.config)
        if self._ctx.fleet.private:
            return freshness(rounds) * (member.account.received.data_weight or 1.0)
        return freshness(rounds) * self._roster.token_worth(member) * member.account.unsettled(fragment) / rounds
