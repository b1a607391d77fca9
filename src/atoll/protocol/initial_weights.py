"""The origin of a learner's weights when it joins, which decides whether they may become the run's first model."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class WeightsOrigin(StrEnum):
    """Where a learner's weights come from. MISSING means that its program should have loaded a checkpoint."""

    UNKNOWN = "unknown"
    RANDOM = "random"
    LOADED = "loaded"
    MISSING = "missing"


@dataclass(frozen=True, slots=True)
class InitialWeights:
    """The weights that a learner's program had before it joined."""

    origin: WeightsOrigin = WeightsOrigin.UNKNOWN
    checkpoint: str = ""
    """The checkpoint that the program has loaded or should have loaded, for display only."""
    remedy: str = ""
    """How to load missing weights, in the terms of the program."""


UNKNOWN_WEIGHTS = InitialWeights()
RANDOM_WEIGHTS = InitialWeights(WeightsOrigin.RANDOM)
