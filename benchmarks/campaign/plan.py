"""The recipe that both Atoll and plain torchtitan follow, and the times of all events."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

FIRST_BATCH_TOKENS = 768
DOUBLED_BATCH_TOKENS = 2 * FIRST_BATCH_TOKENS

# Positions, as shares of the main branch's tokens.
WARMUP_END = 0.04
SYNCER_OUTAGE = 0.08
DATA_OUTAGE = 0.18
BATCH_DOUBLING = 0.30
ROLLBACK_TARGET = 0.42
ROLLBACK = 0.46
FORK = 0.58
COOLDOWN_BEGIN = 0.60
COOLDOWN_END = 0.72
DECAY_BEGIN = 0.76
PREEMPTIONS_END = 0.95


class Branch(StrEnum):
    MAIN = "main"
    COOLDOWN = "cooldown"


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """The values that scripts/campaign.py writes into the example's config."""

    lr: float
    batch_tokens: int
    steps: int
    warmup_steps: int
    decay_steps: int
    save_every_steps: int = 50
    continues: str | None = None
    """A checkpoint from which plain torchtitan resumes."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The size of a campaign."""

    tokens: int
    lrs: tuple[float, ...]
    """Learning rates to try with plain torchtitan. Atoll gets the best."""
    tokens_per_s: float
    """Speed of all three sites together. They sleep to keep it, so that they stay unequal on shared cores."""
    link_mbit: float
    """Rate of each site's link, each way."""
    outage_s: float
    preempt_every_s: float
    replacement_s: float
    """Time from a preemption until the site's command starts again."""
    curve_points: int

    def steps_between(self, begin: float, end: float, batch_tokens: int) -> int:
        """Return the number of steps between two positions."""
        return round((end - begin) * self.tokens / batch_tokens)

    def recipe(self, branch: Branch, lr: float, batch_tokens: int) -> Recipe:
        """Return the config that the owner writes. Its length is the total, as if the batch had never changed."""
        decay_begin, end = decay_of(branch)
        return Recipe(
            lr=lr,
            batch_tokens=batch_tokens,
            steps=self.steps_between(0, end, batch_tokens),
            warmup_steps=self.steps_between(0, WARMUP_END, batch_tokens),
            decay_steps=self.steps_between(decay_begin, end, batch_tokens),
        )


def decay_of(branch: Branch) -> tuple[float, float]:
    """Return the positions between which a branch's learning rate falls to zero."""
    return (DECAY_BEGIN, 1.0) if branch is Branch.MAIN else (COOLDOWN_BEGIN, COOLDOWN_END)


FULL = Plan(
    tokens=1_536_000,
    lrs=(1e-3, 2e-3, 4e-3),
    tokens_per_s=735,
    link_mbit=0.75,  # For this model and speed, that is about as slow as 1 Gbit/s is for 8B.
    outage_s=120,
    preempt_every_s=300,
    replacement_s=30,
    curve_points=25,
)
SHORT = Plan(
    tokens=230_400,
    lrs=(2e-3,),
    tokens_per_s=1100,
    link_mbit=100,
    outage_s=25,
    preempt_every_s=90,
    replacement_s=2,
    curve_points=5,
)
