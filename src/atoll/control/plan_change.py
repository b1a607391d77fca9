"""Compares the sites' proposals for a run's next plan, for `atoll resume --new-recipe`. Pure."""

from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from atoll.errors import ConfigError
from atoll.plan.stages import Position, describe_differences, next_plan, plan_with_options
from atoll.protocol.config import NO_LENGTH
from atoll.protocol.plan import NO_OPTIONS, Plan, PlanOptions, Proposal, in_tokens


class Candidate(NamedTuple):
    """The plan that would follow from one config, and the sites that have this config."""

    sites: tuple[str, ...]
    plan: Plan | None
    """None if the run cannot continue with it."""
    text: str
    """How it differs from the present plan, or why it is impossible."""

    def __str__(self) -> str:
        return f"{', '.join(self.sites)}: {self.text}"


@dataclass(frozen=True, kw_only=True)
class PlanChange:
    """A run that is about to take another plan, and the options of its owner's command."""

    present: Plan
    position: Position
    given: PlanOptions
    is_adopted: bool

    def check_options(self) -> None:
        """Raise ConfigError for options that no proposal could mend, so that they do not interrupt the sites."""
        depends_on_next_batch = self.given.length.steps and self.present.batch_tokens and not self.given.batch_tokens
        if self.given != NO_OPTIONS and not depends_on_next_batch:
            self.without_sites()

    def without_sites(self) -> Plan:
        """Return the plan that follows from the options alone. Raises ConfigError if the run cannot continue so."""
        return self._checked(plan_with_options(self.present, self.given))

    def candidates(self, proposals: Mapping[str, Proposal], with_other_data: Container[str] = ()) -> list[Candidate]:
        """Return one candidate for each group of sites that agree. Unknown hyperparameters agree with any."""
        known = next(filter(None, (proposal.hyperparameters for proposal in proposals.values())), ())
        groups: dict[object, Candidate] = {}
        for site, proposal in proposals.items():
            plan, text = self._evaluate(proposal._replace(hyperparameters=proposal.hyperparameters or known))
            if site in with_other_data:
                text += "; its last start had other data than the run"
            key = text if plan is None else (text, plan.length)
            group = groups.get(key, Candidate((), plan, text))
            groups[key] = group._replace(sites=(*group.sites, site))
        return list(groups.values())

    def _evaluate(self, proposal: Proposal) -> tuple[Plan | None, str]:
        try:
            plan = self._checked(next_plan(self.present, proposal, self.given))
        except ConfigError as error:
            return None, str(error)
        text = ", ".join(describe_differences(self.present, plan)) or "the same length, batch and model as now"
        stated = in_tokens(proposal.length, plan.batch_tokens)
        if stated not in (NO_LENGTH, plan.length) and self.given.length == NO_LENGTH:
            text += f" (an earlier option overrides the config's {stated}; to change that, add --{plan.length.unit})"
        return plan, text

    def _checked(self, plan: Plan) -> Plan:
        self.position.check_can_continue(plan, is_adopted=self.is_adopted)
        return plan


def plan_of_site(candidates: list[Candidate], site: str) -> Plan:
    """Return the plan that a site has proposed. Raises ConfigError if it has proposed none, or an impossible one."""
    for candidate in candidates:
        if site in candidate.sites:
            if candidate.plan is None:
                raise ConfigError(f"the config of {site} cannot work: {candidate.text}")
            return candidate.plan
    answered = ", ".join(name for candidate in candidates for name in candidate.sites)
    remedy = f"name one of {answered}" if answered else "start it with the edited config"
    raise ConfigError(f"site {site!r:.80} has proposed nothing; {remedy}")
