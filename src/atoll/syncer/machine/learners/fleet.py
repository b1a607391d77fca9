"""Makes unequal learners comparable by choosing one reference batch and one kind of data for the run (R32).

The run's batch is the largest batch in the first steps of the expected sites, so a weak site that arrives first does
not shorten the run. Any further learners are measured against it, so they cannot change the meaning of `--steps`.
If the plan has a batch, the run's batch is at most an equal share of that.
"""

from collections.abc import Sequence
from dataclasses import replace

from atoll.method.token_units import UNITS_FACTOR, UNITS_REMEDY, units_problem
from atoll.protocol.base_model import Signatures, with_new_names
from atoll.protocol.hyperparameters import StatedValues
from atoll.protocol.messages import Advice, Counters, Hello
from atoll.protocol.plan import NEW_RECIPE_COMMAND
from atoll.storage.tape.records import FleetLine
from atoll.storage.tape.states import DataKind
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import NAMES_MAX, Member, Roster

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


class Fleet:
    """Decides the run's batch and its kind of data, and lists excluded learners on the tape."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._measured_names: set[str] = set()
        """The sites whose first interval has ended while this syncer was measuring."""
        self._measured_tokens = 0.0
        """The largest batch that no longer depends on a learner's next steps."""

    def restore(self, fleet: FleetLine) -> None:
        self._ctx.fleet = fleet
        self._measured_tokens = fleet.batch_tokens

    def base_for(self, name: str) -> Signatures:
        """Return the frozen parameters that a learner must bring."""
        return self._ctx.fleet.base if self._is_bound_by_earlier_sites(name) else ()

    def hyperparameters_for(self, name: str) -> StatedValues:
        """Return the values that a learner's config must not contradict."""
        return self._ctx.plan.hyperparameters or (
            self._ctx.fleet.hyperparameters if self._is_bound_by_earlier_sites(name) else ()
        )

    def _is_bound_by_earlier_sites(self, name: str) -> bool:
        """Return whether earlier sites bind this one. Those that left before any merge may have been mistakes."""
        has_merged = any(fragment.merges for fragment in self._ctx.committed.model())
        others = (member for member in self._roster.present() if member.session.name != name)
        return has_merged or any(member.stream is not None for member in others)

    def record_setup(self, hello: Hello) -> None:
        """Hold later sites to the base model and the hyperparameters of this one, where the run has none yet."""
        tensors = self._ctx.layout.tensors() if hello.base else ()
        exchanged = {name for spec in tensors for name in (spec.name, *spec.aliases)}
        own_base = tuple(signature for signature in hello.base if signature.name not in exchanged)
        base = with_new_names(self.base_for(hello.name), own_base)
        hyperparameters = self.hyperparameters_for(hello.name) or hello.hyperparameters
        self._change(replace(self._ctx.fleet, base=base, hyperparameters=hyperparameters))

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

    def check_step_size(self, name: str, before: Counters, after: Counters) -> str | None:
        """Return why a learner's steps between these counters cannot be part of the plan, if so.

        They would use up the run. Arrivals do not lower the limit, so no site can get another one refused.
        """
        if not after.steps:  # Tokens without steps break the protocol, which the learner's account reports.
            return None
        plan = self._ctx.plan
        step_tokens = (after.tokens - before.tokens) / max(1, after.steps - before.steps)
        claim = f"learner {name} reports {step_tokens:,.0f} tokens per step"
        share_tokens = max(plan.share_tokens, self._ctx.share_tokens)
        if plan.batch_tokens and step_tokens > UNITS_FACTOR * share_tokens:
            return (
                f"{claim}, but its share of the recipe's {plan.batch_tokens:,} is only {share_tokens:,.0f}; pass "
                f"tokens to step() in the recipe's unit, or correct the recipe's batch with {NEW_RECIPE_COMMAND}"
            )
        if not plan.batch_tokens and 0 < plan.length.tokens < step_tokens:
            return (
                f"{claim}, but the whole run has only {plan.length}; pass tokens to step() in that unit, or extend the "
                "run with `atoll set RUN tokens=TOTAL`"
            )
        return None

    def record_report(self, member: Member, new_steps: int) -> None:
        """Count a learner's first steps toward the run's batch."""
        if not new_steps or self._roster.is_excluded(member):
            return
        is_provisional = self._ctx.fleet.batch_tokens > self._measured_tokens  # Its site may have left meanwhile.
        if not self._ctx.fleet.is_measured and (is_provisional or member.session.name not in self._measured_names):
            self._measure(member)
        self._warn_of_units(member)

    def _measure(self, member: Member) -> None:
        """Update the run's batch. A learner's mean counts for good after an interval, because its batches may vary."""
        plan = self._ctx.plan
        unmeasured = self._unmeasured()
        if member.pace.reported_steps >= self._ctx.config.interval and any(other is member for other in unmeasured):
            self._measured_names.add(member.session.name)
            self._measured_tokens = max(self._measured_tokens, member.batch_tokens)
        batch_tokens = max([self._measured_tokens, *(other.batch_tokens for other in unmeasured)])
        if plan.batch_tokens:  # The length is in tokens, so any later site may still raise the batch to its share.
            batch_tokens = min(batch_tokens, self._ctx.share_tokens)
            is_measured = self._measured_tokens >= self._ctx.share_tokens or len(self._measured_names) >= NAMES_MAX
        else:
            is_measured = len(self._measured_names) >= plan.sites
        self._change(replace(self._ctx.fleet, batch_tokens=batch_tokens, is_measured=is_measured))

    def _unmeasured(self) -> list[Member]:
        """Return the learners whose batch may still count. Without a batch in the plan, only the first to join do."""
        members = [member for member in self._roster.ready() if member.session.name not in self._measured_names]
        if self._ctx.plan.batch_tokens:
            return members
        members.sort(key=lambda member: member.session.generation)
        return members[: self._ctx.plan.sites - len(self._measured_names)]

    def divide(self, sites: int) -> None:
        """Record a new number of sites. If they divide the plan's batch, the run's batch is measured again."""
        fleet = self._ctx.fleet
        if self._ctx.plan.batch_tokens:
            fleet = fleet.without_batch()
            self._measured_names.clear()
            self._measured_tokens = 0.0
        self._change(replace(fleet, sites=sites))

    def exclude(self, names: Sequence[str]) -> None:
        """Replace the list of excluded learners. They count toward no quorum, batch, budget or epoch (R42)."""
        self._change(replace(self._ctx.fleet, excluded=tuple(names[-NAMES_MAX:])))
        for member in self._roster:
            self._roster.follow_exclusion(member)

    def _change(self, fleet: FleetLine) -> None:
        if fleet != self._ctx.fleet:
            self._ctx.fleet = replace(fleet, now_ns=self._ctx.now_ns)
            self._ctx.write(self._ctx.fleet)

    def _warn_of_units(self, member: Member) -> None:
        """Warn once if a learner's batch is so far from the run's batch that it probably miscounts its tokens."""
        cause = units_problem(member.session.name, member.batch_tokens, self._ctx.batch_tokens)
        if cause and not member.warnings.units_warned:
            member.warnings.units_warned = True
            text = f"{cause}; {UNITS_REMEDY}"
            self._ctx.notice(text)
            self._ctx.send(member.stream, Advice(text))
