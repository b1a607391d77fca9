"""The hyperparameters that a site's config states, before any schedule or checkpoint changes them (R53).

Sites may split and order their groups of parameters differently. So each name has the set of its values in all groups.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Annotated, NamedTuple, SupportsFloat

from msgspec import Meta

from atoll.common.limits import WORD_LENGTH_MAX, Word
from atoll.errors import ConfigError

NAMES_MAX = 32
VALUES_MAX = 16
LEARNING_RATE = "lr"
Values = Annotated[tuple[float | Word, ...], Meta(max_length=VALUES_MAX)]
StatedValues = Annotated[tuple[tuple[Word, Values], ...], Meta(max_length=NAMES_MAX)]
"""Each name with its distinct values, both sorted. It is empty if the values are unknown."""


class Difference(NamedTuple):
    """One name with other values, as texts."""

    name: str
    first: str
    second: str


def check_declared(declared: object) -> None:
    """Raise ConfigError unless a script's own declaration maps a few short names to finite numbers."""
    if (
        not isinstance(declared, Mapping)
        or len(declared) > NAMES_MAX
        or not all(map(_is_declaration, declared.items()))
    ):
        raise ConfigError(
            f"hyperparameters={declared!r:.60} must map at most {NAMES_MAX} short names to numbers, like {{'lr': 0.1}}"
        )


def _is_declaration(item: tuple[object, object]) -> bool:
    name, value = item
    is_word = isinstance(name, str) and len(name) <= WORD_LENGTH_MAX and name.isprintable()
    return is_word and isinstance(value, SupportsFloat) and not getattr(value, "shape", ()) and math.isfinite(value)


def stated_values(pairs: Iterable[tuple[str, float | str]]) -> StatedValues:
    """Collect names and values. Rounding makes a number in an fp32 tensor equal to the same one in Python."""
    by_name: dict[str, set[float | str]] = {}
    for name, value in pairs:
        rounded = value if isinstance(value, str) else float(f"{value:.5g}")
        by_name.setdefault(name, set()).add(rounded)
    return tuple((name, _highest(by_name[name])) for name in sorted(by_name)[:NAMES_MAX])


def _highest(values: set[float | str]) -> tuple[float | str, ...]:
    ordered = sorted(values, key=lambda value: (isinstance(value, str), value))
    return tuple(ordered[-VALUES_MAX:])


def combined(values_by_rank: Sequence[StatedValues]) -> StatedValues:
    """Return the values of a whole site, whose pipeline stages may differ. Empty if a rank's are unknown."""
    if not all(values_by_rank):
        return ()
    return stated_values((name, value) for stated in values_by_rank for name, values in stated for value in values)


def highest_rate(stated: StatedValues) -> float:
    """Return the highest learning rate; 0 if none is stated."""
    rates = dict(stated).get(LEARNING_RATE, ())
    return max((rate for rate in rates if not isinstance(rate, str)), default=0.0)


def differences(first: StatedValues, second: StatedValues) -> Iterator[Difference]:
    """Compare the names that both state. Implementations of one optimizer differ in the options that they have."""
    others = dict(second)
    for name, values in first:
        if others.get(name, values) != values:
            yield Difference(name, describe(values), describe(others[name]))


def describe(values: Sequence[float | str]) -> str:
    """Return a text such as "0/0.1"."""
    return "/".join(value if isinstance(value, str) else f"{value:g}" for value in values)
