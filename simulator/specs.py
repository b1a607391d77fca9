"""How fast a simulated learner is, and its link."""

from __future__ import annotations

from dataclasses import dataclass, replace

from atoll.learner.recipe_share import ConfigRecipe, compute_share
from atoll.protocol.config import NO_LENGTH, Length
from atoll.protocol.declared_recipe import DeclaredRecipe, RecipeOptions
from atoll.protocol.initial_weights import UNKNOWN_WEIGHTS, InitialWeights
from atoll.protocol.messages import Hello
from atoll.protocol.recipe import FIXED_RECIPE, Recipe
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.tensors.layout import TensorSpec

MS = 1_000_000

S = 1_000 * MS

TAIL_FACTOR = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnerSpec:
    """Properties of a simulated learner. Rates: 0 means unlimited."""

    name: str
    step_ns: int = 100 * MS
    jitter: float = 0.02
    """Largest relative deviation of step times, uniformly distributed."""
    tail: float = 0.0
    """Share of steps that take TAIL_FACTOR times as long."""
    tokens: int = 1000
    """Tokens per step. With a share of a recipe's batch, the step time is proportional to that share instead."""
    recipe: DeclaredRecipe | None = None
    """The recipe that its program declares."""
    length: Length = NO_LENGTH
    """The length that a script without a recipe asks for."""
    script: Recipe = FIXED_RECIPE
    """The other properties of its script, such as its accumulation and its optimizer."""
    weights: InitialWeights = UNKNOWN_WEIGHTS
    uneven: bool = False
    """Whether its batches may not be a fair sample of the data, as with a stream or unshuffled rows."""
    private: bool = False
    data_weight: float = 0.0
    """Weight of its private data; 0: not given."""
    rows: int = 4
    """Rows per step, if the run shares its data."""
    batches: int = 0
    """Length of its data loader in batches, or 0 to count its passes over the data by rows."""
    batches_ahead: int = 0
    """Batches that its data loader holds ready."""
    latency_ns: int = 1 * MS
    """One-way latency."""
    up_bytes_per_s: float = 0.0
    down_bytes_per_s: float = 0.0
    site: str = ""
    """Learners of one site share its link; empty: no shared link."""
    joins_at_ns: int = 0
    holds_version_0: bool = False
    """Its initial weights are the run's, so it does not download them."""
    copy_ns: int = 0
    """Mean time of a copy between the model and the buffers. Each copy takes 50% to 150% of this time."""
    rank_bytes_per_s: float = 0.0
    """If it has several ranks: the rate at which their blocks move to and from the agent. It needs `copy_ns` too."""
    steps_ahead: int = 0
    """Steps for which a capture waits on the device, because the host runs ahead of it. It needs `copy_ns` too."""
    link_jitter: float = 0.0
    """Largest relative deviation of the time that each chunk of a transfer takes."""

    def with_share(self, options: RecipeOptions) -> LearnerSpec:
        """Return this learner with the share that a new process chooses, if its recipe lets it choose."""
        declared = self.recipe
        if declared is None or declared.choice is None:
            return self
        recipe = ConfigRecipe(
            site_batch=declared.choice.configured,
            batch_tokens=declared.batch_tokens,
            length=Length(tokens=declared.tokens),
            is_elastic=declared.choice.is_elastic,
        )
        return replace(self, recipe=compute_share(recipe, options).recipe)

    def step_tokens(self, accumulation: int) -> int:
        """Return the tokens of a step, given the accumulation in the syncer's `Progress`."""
        if self.recipe is None or self.recipe.choice is None:
            return self.tokens
        chosen = self.recipe.choice.chosen
        return replace(chosen, accumulation=accumulation or chosen.accumulation).tokens

    def hello(self, tensors: tuple[TensorSpec, ...], fingerprint: str = "") -> Hello:
        """Return the first message of this learner, for a model with these tensors."""
        recipe = self.script._replace(declared=self.recipe, private=self.private)
        return Hello(
            PROTOCOL_VERSION,
            "",
            self.name,
            0,
            fingerprint,
            tensors,
            length=self.length,
            weights=self.weights,
            recipe=recipe,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """A link that several learners share. Rates: 0 means unlimited."""

    name: str
    up_bytes_per_s: float = 0.0
    down_bytes_per_s: float = 0.0
