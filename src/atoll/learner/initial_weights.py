"""Remembers where a program's weights come from, so that the next `join` can send that origin to the syncer."""

from __future__ import annotations

from atoll.protocol.initial_weights import RANDOM_WEIGHTS, UNKNOWN_WEIGHTS, InitialWeights, WeightsOrigin
from atoll.protocol.validation import one_line

_declared: list[InitialWeights] = []


def declare_random_weights() -> None:
    """Record that the program trains from scratch."""
    _declared.append(RANDOM_WEIGHTS)


def declare_loaded_weights(checkpoint: object) -> None:
    """Record that the program has loaded a checkpoint from before the run."""
    _declared.append(InitialWeights(WeightsOrigin.LOADED, one_line(str(checkpoint))))


def declare_missing_weights(checkpoint: object, remedy: str) -> None:
    """Record that the program should have loaded a checkpoint. It may join a run, but not supply its first model."""
    _declared.append(InitialWeights(WeightsOrigin.MISSING, one_line(str(checkpoint)), remedy))


def take_declared_weights() -> InitialWeights:
    """Return the origin that was recorded last, and clear the records for the next `join`."""
    newest = _declared[-1] if _declared else UNKNOWN_WEIGHTS
    _declared.clear()
    return newest
