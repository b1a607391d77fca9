"""The plan of a run: what it trains, for how long, and on how many sites (R46, R53).

Each site's script makes a `Proposal`, and the run's owner gives `PlanOptions`, which win. The first proposal decides
the plan. After that, a site either fits the plan or is refused, and only the owner can change it (stages.py).
"""

from dataclasses import dataclass, replace
from enum import StrEnum
from math import ceil
from typing import Annotated, NamedTuple

from msgspec import Meta

from atoll.common.limits import COUNT_MAX, Count
from atoll.errors import ConfigError
from atoll.protocol.config import LEARNERS_MAX, NO_LENGTH, Length, check_between
from atoll.protocol.hyperparameters import StatedValues
from atoll.tensors.layout import EXTRA_LENGTH_MAX

NEW_RECIPE_COMMAND = "`atoll resume RUN --new-recipe`"
NO_LENGTH_GIVEN = (
    "the run has no length; pass epochs=, steps= or tokens= to atoll.join, or start the run with --steps or --tokens"
)
RECIPE_IS_KEPT = "changes the recipe, but --keep-recipe keeps it; omit one"
ModelSettings = Annotated[str, Meta(max_length=EXTRA_LENGTH_MAX)]


class Purpose(StrEnum):
    """What a run is for. The method has other defaults for each (syncer/first_join.py)."""

    PRETRAINING = "pretraining"
    FINE_TUNING = "fine-tuning"


class Proposal(NamedTuple):
    """The parts of a plan that a site's script states."""

    length: Length = NO_LENGTH
    batch_tokens: Count = 0
    """Tokens in one step of its data-parallel recipe; 0 if it states none."""
    model_settings: ModelSettings = ""
    hyperparameters: StatedValues = ()


class PlanOptions(NamedTuple):
    """The parts of a plan that the owner has given as options. A default leaves that part to the sites."""

    length: Length = NO_LENGTH
    batch_tokens: int = 0
    sites: int = 0
    purpose: Purpose | None = None

    def check(self) -> None:
        """Raise ConfigError if a number is out of range."""
        self.length.check()
        check_between("recipe_batch_tokens", self.batch_tokens, 0, COUNT_MAX)
        check_between("expected_learners", self.sites, 0, LEARNERS_MAX)

    def check_keeps_recipe(self) -> None:
        """Raise ConfigError unless these options suit a run with `--keep-recipe`."""
        if self.batch_tokens:
            raise ConfigError(f"recipe_batch_tokens={self.batch_tokens} {RECIPE_IS_KEPT}")


NO_OPTIONS = PlanOptions()


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The recipe that all sites of a run follow."""

    length: Length
    batch_tokens: Count = 0
    """Tokens in one step of the data-parallel recipe, which the sites divide; 0 if each site keeps its own batch."""
    sites: Annotated[int, Meta(ge=1, le=LEARNERS_MAX)] = 1
    """Expected number of learners. Training begins when this many are ready, or `start_wait_ns` after the first."""
    purpose: Purpose = Purpose.FINE_TUNING
    model_settings: ModelSettings = ""
    """The settings that give the weights their meaning (model_settings.py)."""
    hyperparameters: StatedValues = ()
    """The optimizer's values that the owner has confirmed. If there are none, those of `FleetLine` apply."""
    has_owners_length: bool = False
    """Whether an option has set the length, so that a script may state any other."""
    has_owners_batch: bool = False
    is_confirmed: bool = False
    """Whether the owner has chosen it among the sites' proposals, so that all must state its length."""
    stage: int = 0
    """Identifies the command that has stored this plan; 0 for the plan of a first join."""

    @property
    def share_tokens(self) -> float:
        """An equal share of the recipe's batch for each expected site."""
        return self.batch_tokens / self.sites

    def describe_length(self) -> str:
        """Return a text such as "240 steps of 512 tokens", or only the length if the plan has no batch."""
        return describe_length(self.length, self.batch_tokens)

    def options_with(self, given: PlanOptions) -> PlanOptions:
        """Return the options that have led to this plan, with those that the owner gives now."""
        length = self.length if self.has_owners_length else NO_LENGTH
        batch_tokens = self.batch_tokens if self.has_owners_batch else 0
        return PlanOptions(
            length=given.length if given.length.amount else length,
            batch_tokens=given.batch_tokens or batch_tokens,
            sites=given.sites or self.sites,
            purpose=self.purpose,
        )

    def with_length(self, length: Length) -> Plan:
        """Return this plan with a length from its owner."""
        if self.length.tokens:
            length = in_tokens(length, self.batch_tokens)
        return replace(self, length=length, has_owners_length=True)


NO_PLAN = Plan(length=NO_LENGTH)


def in_tokens(length: Length, batch_tokens: int) -> Length:
    """Convert steps into tokens, if the batch is known. Lost work is then trained again, and more sites are faster."""
    if length.steps and batch_tokens:
        return Length(tokens=length.steps * batch_tokens)
    return length


def describe_plan(plan: Plan, lr_scale: float = 1.0) -> str:
    """Return a text such as "pretraining for 240 steps of 512 tokens on 2 sites", with any operator's `lr-scale`."""
    sites = f" on {plan.sites} sites" if plan.sites > 1 else ""  # A plan expects one by default, however many come.
    # Without a batch, the settings for fine-tuning also apply to a model that begins with random weights.
    is_purpose_known = plan.batch_tokens or plan.purpose is Purpose.PRETRAINING
    text = f"{plan.purpose if is_purpose_known else 'training'} for {plan.describe_length()}{sites}"
    return text if lr_scale == 1 else f"{text}, at {lr_scale:g} times the learning rate (lr-scale)"


def describe_length(length: Length, batch_tokens: int) -> str:
    """Return a text such as "240 steps of 512 tokens", "3 epochs in steps of 512 tokens" or "3 epochs"."""
    if not batch_tokens:
        return str(length)
    tokens = in_tokens(length, batch_tokens).tokens
    if tokens:
        return f"{round(tokens / batch_tokens, 1):,.15g} steps of {batch_tokens:,} tokens"
    return f"{str(length) or 'any length'} in steps of {batch_tokens:,} tokens"


def options_for_rest(plan: Plan, progress: float) -> str:
    """Return the options of a new run that trains what remains of this one, such as "--steps 400". It is never zero."""
    unit = plan.length.unit
    rest = plan.length.amount * max(1 - progress, 0.01)
    length = f"--epochs {rest:.3g}" if unit == "epochs" else f"--{unit} {ceil(rest)}"
    # That run begins with `--init`, which implies fine-tuning.
    return f"{length} --purpose {plan.purpose}" if plan.purpose is Purpose.PRETRAINING else length
