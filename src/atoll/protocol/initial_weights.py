"""The origin of a learner's weights when it joins, which decides whether they may become the run's first model."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum


class WeightsOrigin(StrEnum):
    """unknown | random | loaded | missing (its program should have loaded a checkpoint, but has not)"""

    UNKNOWN = "unknown"
    RANDOM = "random"
    LOADED = "loaded"
    MISSING = "missing"


@dataclass(frozen=True, slots=True)
class InitialWeights:
    """The weights that a learner's program had before it joined."""

    origin: WeightsOrigin = WeightsOrigin.UNKNOWN
    checkpoint: str = ""
    """The checkpoint that it has loaded, or should have. Only for people."""
    remedy: str = ""
    """How to load missing weights, in the terms of the program."""


UNKNOWN_WEIGHTS = InitialWeights()
RANDOM_WEIGHTS = InitialWeights(WeightsOrigin.RANDOM)
