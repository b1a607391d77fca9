"""Makes unequal learners comparable by choosing one reference batch and one kind of data for the run (R32).

With a recipe, the run's batch is an equal share of the recipe's, or the largest batch so far if that is smaller. This
does not depend on the order in which learners arrive.

Without a recipe, nothing shows which batch was intended. The run then uses the batch of one learner, the *lead*, which
is elected among the learners that start the run. Learners that join later are measured against it, so they cannot
change the meaning of `--steps` or `--tokens`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import median_low

from atoll.method.token_units import UNITS_FACTOR, units_problem
from atoll.protocol.messages import Advice, Counters
from atoll.storage.tape.records import FleetLine
from atoll.storage.tape.states import DataKind
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.data import free_rows
from atoll.syncer.machine.learners.files import free_files
from atoll.syncer.machine.learners.members import NAMES_MAX, Member, Roster

STRONG_SHARE = 2 / 3
"""Share of the highest throughput that a learner needs to become the lead."""
DECLARED_BY = {
    DataKind.SHARED: "neither shared=False nor data_weight",
    DataKind.PRIVATE: "shared=False and no data_weight",
    DataKind.WEIGHTED: "shared=False and a data_weight",
}
"""Arguments that select each kind of data."""


def _data_kind(counters: Counters) -> DataKind:
    if counters.data_weight:
        return DataKind.WEIGHTED
    return DataKind.PRIVATE if counters.private else DataKind.SHARED


def elect(candidates: Sequence[Member]) -> Member:
    """Return the lead: the learner with the quickest steps, among the learners with a high throughput.

    All candidates must have a measured speed. A learner whose batch is far above the median probably miscounts its
    tokens, and is not eligible.
    """
    batch_max = UNITS_FACTOR * median_low(member.batch_tokens for member in candidates)
    eligible = [member for member in candidates if member.batch_tokens <= batch_max]
    throughput_min = STRONG_SHARE * max(member.tokens_per_ns for member in eligible)
    productive = [member for member in eligible if member.tokens_per_ns >= throughput_min]
    return min(productive, key=lambda member: member.pace.mean_step_ns.get())


class Fleet:
    """Decides the lead, the run's batch and its kind of data, and lists excluded learners on the tape."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster

    def check_data_kind(self, name: str, counters: Counters) -> str | None:
        """Return why a learner's kind of data does not fit the run, if so. The first learner that trains sets it.

        Shared and private data are weighted differently in a merge, so a run cannot mix them (R34).
        """
        if not counters.steps or self._ctx.config.weighting == "paper":
            return None
        kind = _data_kind(counters)
        if not self._ctx.fleet.data:
            self._change(replace(self._ctx.fleet, data=kind))
        run_kind = DataKind(self._ctx.fleet.data)
        if kind is run_kind:
            return None
        return (
            f"learner {name} passes {DECLARED_BY[kind]}, but this run began with "
            f"{DECLARED_BY[run_kind]}; correct this learner's script, or correct the others and start a "
            "new run"
        )

    def record_report(self, member: Member, new_steps: int) -> None:
        """Update the lead and the run's batch after a report."""
        if not new_steps or not member.tokens_per_ns or self._roster.is_excluded(member):
            return
        lead = self._ctx.fleet.lead
        earlier_steps = member.pace.reported_steps - new_steps
        # A learner is compared at its first report, and again after an interval, when it has warmed up.
        ends_first_interval = earlier_steps < self._ctx.config.interval <= member.pace.reported_steps
        is_due = earlier_steps == 0 or ends_first_interval
        if self._ctx.live_config.tuned_batch_tokens:
            if is_due or not self._ctx.fleet.batch_tokens:
                self._raise_batch(member.batch_tokens)
        elif not lead or (member.is_founder and is_due):
            timed = [member for member in self._roster if member.tokens_per_ns and not self._roster.is_excluded(member)]
            candidates = [member for member in timed if member.is_founder] if lead else timed
            self._elect(candidates)
        self._warn_of_units(member)

    def distrust(self, member: Member) -> None:
        """If the evicted learner set the run's batch, stop trusting it and elect a new lead at the next report."""
        if member.session.name == self._ctx.fleet.lead:
            self._change(replace(self._ctx.fleet, lead=""))

    def exclude(self, names: Sequence[str]) -> None:
        """Replace the list of excluded learners. They count toward no quorum, lead, budget or epoch (R42)."""
        fleet = self._ctx.fleet
        lead = "" if fleet.lead in names else fleet.lead
        self._change(replace(fleet, excluded=tuple(names[-NAMES_MAX:]), lead=lead))
        for member in self._roster:
            self._roster.follow_exclusion(member)
            if self._roster.is_excluded(member):
                free_rows(self._ctx, member)
                free_files(self._ctx, member)

    def _raise_batch(self, own_tokens: float) -> None:
        """Raise the run's batch to a learner's, up to an equal share of the recipe's.

        The share alone would be too large if scripts have divided their batch among more sites than the run expects.
        """
        fleet = self._ctx.fleet
        share_tokens = self._ctx.live_config.share_tokens
        seems_miscounted = own_tokens > UNITS_FACTOR * share_tokens
        if seems_miscounted:
            return
        self._change(replace(fleet, batch_tokens=max(fleet.batch_tokens, min(own_tokens, share_tokens))))

    def _elect(self, candidates: Sequence[Member]) -> None:
        """Elect the lead among these candidates, and make its batch the run's batch.

        If the current lead is no candidate, for example because it has left, there is no election. The run's steps are
        measured in the lead's batch, and that unit must not change just because a learner is gone (R32).
        """
        fleet = self._ctx.fleet
        if not fleet.lead or any(member.session.name == fleet.lead for member in candidates):
            lead = elect(candidates)
            self._change(replace(fleet, lead=lead.session.name, batch_tokens=lead.batch_tokens))

    def _change(self, fleet: FleetLine) -> None:
        if fleet != self._ctx.fleet:
            self._ctx.fleet = replace(fleet, now_ns=self._ctx.now_ns)
            self._ctx.write(self._ctx.fleet)

    def _warn_of_units(self, member: Member) -> None:
        """Warn once if a learner's batch is so far from the run's batch that it probably miscounts its tokens."""
        text = units_problem(member.session.name, member.batch_tokens, self._ctx.batch_tokens)
        if text and not member.warnings.units_warned:
            member.warnings.units_warned = True
            self._ctx.notice(text)
            self._ctx.send(member.stream, Advice(text))
