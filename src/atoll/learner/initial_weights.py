"""Remembers where a program's weights come from, so that the next `join` can send that origin to the syncer."""

from __future__ import annotations

from atoll.errors import ConfigError
from atoll.protocol.initial_weights import RANDOM_WEIGHTS, UNKNOWN_WEIGHTS, InitialWeights, WeightsOrigin
from atoll.protocol.validation import one_line

_declared: list[InitialWeights] = []


def random_weights() -> InitialWeights:
    """Describe a program that trains from scratch."""
    return RANDOM_WEIGHTS


def loaded_weights(checkpoint: object) -> InitialWeights:
    """Describe a program that has loaded this checkpoint from before the run."""
    return InitialWeights(WeightsOrigin.LOADED, one_line(str(checkpoint)))


def missing_weights(checkpoint: object, remedy: str) -> InitialWeights:
    """Describe a program that should have loaded this checkpoint. It may join a run, but not supply its first model.

    Args:
        checkpoint: Its path, for the user.
        remedy: How the user can load it, such as "set load_path to it".
    """
    return InitialWeights(WeightsOrigin.MISSING, one_line(str(checkpoint)), remedy)


def declare_weights(weights: InitialWeights) -> None:
    """Record the origin for the next `join`. Raises ConfigError for a value of another type."""
    if not isinstance(weights, InitialWeights):
        raise ConfigError(
            f"weights={weights!r:.60} must be random_weights(), loaded_weights(...) or missing_weights(...)"
        )
    _declared.append(weights)


def take_declared_weights() -> InitialWeights:
    """Return the origin that was recorded last, and clear the records for the next `join`."""
    newest = _declared[-1] if _declared else UNKNOWN_WEIGHTS
    _declared.clear()
    return newest
