"""Turns a closed slot into a new version of its fragment: merge, stage, commit.

Merges and commits of one fragment happen in slot order. The answers of shards and of the disk arrive here.
"""

from __future__ import annotations

from collections.abc import Sequence

from atoll.protocol.messages import ContributionId
from atoll.protocol.notice_rules import is_power_of_two
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.contributions import Contribution
from atoll.syncer.machine.events import Commit, CommitDone, DiskFailed, Input, Merge, MergeDone, Stage, StageDone
from atoll.syncer.machine.fragments import CommittedFragments, staged_name
from atoll.syncer.machine.members import Member, Roster
from atoll.syncer.machine.notices import warn_of_idle
from atoll.syncer.machine.outcomes import Outcomes
from atoll.syncer.machine.screening import Screening
from atoll.syncer.machine.shards import Shards, merged
from atoll.syncer.machine.slot import Slot, slot_line
from atoll.syncer.machine.weighting import Absent, Weighted, Work, weigh, weigh_as_paper
from atoll.tensors.merge_rules import MERGE_RULES

DISK_RETRY_NS = 2_000_000_000


class Merging:
    """Merges slots. live: unsettled slots by number, from which settled ones are removed."""

    def __init__(
        self,
        ctx: Context,
        live: dict[int, Slot],
        roster: Roster,
        fragments: CommittedFragments,
        outcomes: Outcomes,
        shards: Shards,
        screening: Screening,
    ) -> None:
        self._ctx = ctx
        self._config = ctx.config
        self._live = live
        self._roster = roster
        self._fragments = fragments
        self._outcomes = outcomes
        self._shards = shards
        self._screening = screening
        self._failures = 0
        """Failed writes since the last successful one."""

    def try_merge(self, slot: Slot) -> bool:
        """Start the merge of a collected slot when all earlier slots of its fragment are settled."""
        if slot.state == "retrying" and self._ctx.now_ns >= slot.retry_at_ns:
            return self._retry(slot)
        earlier = any(s.fragment == slot.fragment and s.number < slot.number for s in self._live.values())
        if slot.state != "waiting" or earlier or self._shards.away:
            return False
        slot.inputs = [c for c in slot.inputs if c.complete] if slot.norms_checked else self._check_norms(slot)
        slot.norms_checked = True
        if not slot.inputs:
            slot.move("empty")
            self._record_empty(slot)
            return True
        slot.move("inputs")
        self._merge(slot)
        return True

    def _merge(self, slot: Slot) -> None:
        """Request the merge. Its result goes to a file that no tape line names, so it does not count yet (R11)."""
        slot.merge_started_ns = self._ctx.now_ns
        fragment, base = slot.fragment, self._fragments[slot.fragment].version
        for contribution in slot.inputs:
            contribution.merging = True
        assert slot.rates is not None
        weights, rates = self._weigh(slot).with_settings(slot.rates)
        # A delta that is too long is also mostly noise.
        weights = [weight * c.shrink * c.shrink for c, weight in zip(slot.inputs, weights, strict=True)]
        slot.weighted = Weighted(weights, rates)
        inputs = tuple(Input(c.id, weight, c.shrink) for c, weight in zip(slot.inputs, weights, strict=True))
        version = self._fragments.next_version(fragment)
        file = staged_name(fragment, version)
        self._ctx.act(Merge(slot.number, fragment, base, version, inputs, file, rates, slot.exact, slot.bits))

    def _weigh(self, slot: Slot) -> Weighted:
        """Weight the inputs, beside the ready learners that are missing and were merged into this fragment before."""
        slot.works, slot.batch_tokens = [self._work(c, slot) for c in slot.inputs], self._ctx.batch_tokens
        present = {c.session for c in slot.inputs}
        absent = [
            Absent(member.last_work[slot.fragment][1], self._rounds(member, slot) + 1)
            for member in slot.ready
            if member.session not in present and slot.fragment in member.last_work
        ]
        if self._config.weighting == "paper":
            return weigh_as_paper(slot.works, absent)
        rounds, flattened = slot.number / self._config.fragments, MERGE_RULES[self._config.merge].flattens
        return weigh(slot.works, absent, slot.batch_tokens, rounds, flattened=flattened)

    def _work(self, contribution: Contribution, slot: Slot) -> Work:
        announce, member = contribution.announce, self._member(contribution)
        rounds = self._rounds(member, slot)
        if slot.exact and rounds == 1 and slot.fragment in member.last_work and self._config.weighting == "auto":
            # Only a few steps are left in the final round. By their size, old work of others would outweigh them.
            return member.last_work[slot.fragment][1]
        data_weight = (announce.counters.data_weight or 1.0) if self._ctx.fleet.private else 0.0
        return Work(announce.c_steps, announce.c_tokens, rounds, data_weight, contribution.norm * contribution.shrink)

    def _rounds(self, member: Member, slot: Slot) -> float:
        since, _ = member.last_work.get(slot.fragment, (member.first_slot, None))
        return max(1.0, (slot.number - since) / self._config.fragments)

    def _member(self, contribution: Contribution) -> Member:
        member = self._roster.by_session(contribution.session)
        assert member is not None, "a session outlives its open contributions"
        return member

    def _check_norms(self, slot: Slot) -> list[Contribution]:
        """Return the contributions that may be merged, in id order, and end the others."""
        fragment = self._fragments[slot.fragment]
        fresh = []
        for contribution in slot.participants:
            if not contribution.complete:
                continue
            anchor = contribution.announce.anchor
            age = fragment.version.n - anchor.n
            assert age >= 0, "anchors were checked on arrival"
            if age > self._config.stale_max:
                self._outcomes.settle(contribution, Reason(ReasonCode.STALE, f"{age} versions"))
            else:
                fresh.append(contribution)
        fresh, steps_max = self._without_excluded(fresh), self._config.norm_steps_max
        check = fragment.history.check(fresh, steps_max=steps_max, stretch=slot.stretch)
        slot.usual_norm = check.usual
        if check.overruled:
            self._ctx.notice(
                f"slot {slot.number}: more than half of the contributions have norms far above the history of "
                f"fragment {slot.fragment}; none is refused. If the loss rises, lower the inner learning rate"
            )
        for contribution in check.raised:
            self._outcomes.raised(contribution, contribution.step_norm(steps_max) / check.usual)
        for contribution in check.refused:
            times = contribution.step_norm(steps_max) / check.usual
            self._outcomes.settle(contribution, Reason(ReasonCode.NORM_TOO_LARGE, f"{times:.3g} times"))
        inputs = [c for c in fresh if c not in check.refused]
        self._screening.bound(inputs)
        return inputs

    def _without_excluded(self, contributions: Sequence[Contribution]) -> list[Contribution]:
        """Compare the directions of a slot's contributions, and refuse those of excluded learners (R42)."""
        self._screening.compare(contributions)
        for contribution in contributions:
            if contribution.session.name in self._ctx.fleet.excluded:
                self._outcomes.settle(contribution, Reason(ReasonCode.DISAGREES))
        return [c for c in contributions if c.complete]

    def answered(self, event: MergeDone | StageDone | DiskFailed, shard: int = 0) -> None:
        """Handle the answer of one shard. The slot moves on once all shards have answered."""
        slot = self._live[event.slot]
        if slot.state == "committing":
            assert isinstance(event, DiskFailed), "shards have no part in a commit"
            self._failed(slot, event)
            return
        slot.answers[shard] = event
        self._check_answers(slot)

    def _check_answers(self, slot: Slot) -> None:
        if len(slot.answers) < self._shards.count:
            return
        answers, slot.answers = slot.answers, {}
        failed = [each for each in answers.values() if isinstance(each, DiskFailed)]
        merges = {shard: each for shard, each in answers.items() if isinstance(each, MergeDone)}
        stages = [each for _, each in sorted(answers.items()) if isinstance(each, StageDone)]
        if None in answers.values():
            self._collect_again(slot)
        elif failed:
            self._failed(slot, failed[0])
        elif merges:
            self._merged(slot, merged(slot.fragment, merges, self._shards.join))
        else:
            slot.staged = tuple(file for each in stages for file in each.staged)
            slot.move("staged")
            self._commit(slot)

    def _merged(self, slot: Slot, event: MergeDone) -> None:
        if not event.finite:
            slot.move("not finite")
            self._ctx.notice(f"slot {slot.number}: the merged fragment {slot.fragment} is not finite and was dropped")
            for contribution in slot.inputs:
                self._outcomes.settle(contribution, Reason(ReasonCode.MERGE_NOT_FINITE))
            self._record_empty(slot)
            return
        slot.merge, slot.merge_ns = event, self._ctx.now_ns - slot.merge_started_ns
        slot.move("merged")
        self._ctx.act(Stage(slot.number, slot.fragment))

    def _retry(self, slot: Slot) -> bool:
        """Repeat what the disk could not write."""
        if slot.written:
            slot.move("commit again")
            self._commit(slot)
        elif self._shards.away:
            return False
        elif all(c.complete for c in slot.inputs):
            slot.move("merge again")
            self._merge(slot)
        else:
            self._collect_again(slot)
        return True

    def _collect_again(self, slot: Slot) -> None:
        """Collect the inputs again, because a shard lost some of them (R21)."""
        for contribution in slot.inputs:
            contribution.merging = False
        slot.merge = None
        slot.move("bytes lost")

    def shard_lost(self, shard: int) -> set[ContributionId]:
        """Stop waiting for a lost shard; return the contributions whose bytes are staged and no longer needed."""
        kept = set[ContributionId]()
        for slot in list(self._live.values()):
            if slot.written:
                kept |= {c.id for c in slot.inputs}
            elif slot.state == "waiting":
                slot.move("bytes lost")
            elif slot.state in ("merging", "staging"):
                slot.answers[shard] = None
                self._check_answers(slot)
        return kept

    def _commit(self, slot: Slot) -> None:
        """Request the tape line that names the files. This line alone is the commit (R11)."""
        base, version = self._fragments[slot.fragment].version, self._fragments.next_version(slot.fragment)
        self._ctx.act(Commit(slot.number, slot_line(slot, base, version, self._ctx.now_ns)))

    def commit_done(self, event: CommitDone) -> Slot:
        """Apply a commit: the fragment has a new version, which all learners are sent. Return the slot."""
        slot = self._live.pop(event.slot)
        assert slot.merge is not None
        slot.move("committed")
        self._failures = 0
        fragment = self._fragments[slot.fragment]
        version = self._fragments.next_version(slot.fragment)
        assert version > fragment.version, "versions only grow"
        fragment.version = version
        fragment.slot = fragment.settled_slot = slot.number
        fragment.update_hash, fragment.update_bytes = slot.merge.update_hash, slot.merge.update_bytes
        fragment.exact, fragment.staged = slot.exact, slot.staged
        fragment.coded_bytes, fragment.bits = slot.merge.coded_bytes, slot.bits
        newest = fragment.newest_merged | {c.session: c.announce.seq for c in slot.inputs}
        fragment.newest_merged = {
            session: newest[session] for session in sorted(newest) if self._roster.by_session(session)
        }
        self._warn_of_idle(slot.inputs)
        for contribution, work in zip(slot.inputs, slot.works, strict=True):
            self._member(contribution).last_work[slot.fragment] = slot.number, work
            self._outcomes.merged(contribution)
        self._fragments.publish(slot.fragment)
        self._fragments.send_everyone(slot.fragment)
        return slot

    def _warn_of_idle(self, merged: Sequence[Contribution]) -> None:
        norms = [contribution.step_norm(self._config.norm_steps_max) for contribution in merged]
        for index, contribution in enumerate(merged):
            warn_of_idle(self._ctx, self._member(contribution), norms[index], norms[:index] + norms[index + 1 :])

    def _failed(self, slot: Slot, event: DiskFailed) -> None:
        if slot.state == "staging":
            slot.merge = None  # After a failed sync the next may wrongly succeed, so write everything again (R11).
        slot.move("failed")
        slot.retry_at_ns = self._ctx.now_ns + DISK_RETRY_NS
        self._failures += 1
        if is_power_of_two(self._failures):
            self._ctx.notice(
                f"slot {slot.number} could not be written ({event.reason}); merging pauses and learners keep training; "
                f"the syncer retries every {DISK_RETRY_NS / 1e9:.0f} s"
            )

    def _record_empty(self, slot: Slot) -> None:
        """Record an empty slot, which changes nothing and makes no version.

        Learners are notified: with stale_max = 0 they would otherwise wait for its version before they capture again.
        """
        del self._live[slot.number]
        fragment = self._fragments[slot.fragment]
        self._ctx.write(slot_line(slot, fragment.version, fragment.version, self._ctx.now_ns))
        fragment.settled_slot = slot.number
        self._fragments.send_everyone(slot.fragment)
