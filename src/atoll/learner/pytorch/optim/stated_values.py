"""Reads the hyperparameters that the script's config states, which the run compares between sites."""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from numbers import Real
from typing import Any

from torch import Tensor

from atoll.common.limits import WORD_LENGTH_MAX
from atoll.learner.pytorch.optim.config_values import hyperparameters_in, recorded_loads
from atoll.learner.pytorch.optim.optimizers import with_hooks
from atoll.learner.pytorch.optim.state_origin import ORIGIN_KEY
from atoll.protocol.hyperparameters import LEARNING_RATE, StatedValues, stated_values
from atoll.protocol.validation import one_line

Group = Mapping[str, Any]
BASE_RATE_KEYS = ("max_lr", "initial_lr", "lr")
"""Keys that may hold a group's configured rate, best first. A scheduler overwrites "lr", and keeps another."""
CYCLED_KEYS = ("momentum", "betas[0]")
"""Values that a scheduler overwrites if it has put "max_momentum" into the group."""
FAMILIES = re.compile("muon|adam|sgd|lion", re.IGNORECASE)
"""Sites may use different implementations of these, such as AdamW and FusedAdam."""


def read_stated_values(
    optimizers: Sequence[Any], scheduler: Any = None, *, may_add_groups: bool = False
) -> StatedValues:
    """Return the values of the optimizers' groups, or none if a checkpoint has replaced those of the config.

    Args:
        optimizers: The script's optimizers.
        scheduler: Its scheduler, if that is DeepSpeed's. Unlike PyTorch's, it leaves no base rate in the groups.
        may_add_groups: The script unfreezes parameters, so a resumed site may have more groups than a fresh one.
    """
    pairs: list[tuple[str, float | str]] = []
    for optimizer in with_hooks(optimizers):
        groups = _configured_groups(optimizer)
        if groups is None:
            return ()
        pairs.append(("optimizer", _family_of(optimizer)))
        used_groups = [group for group in groups if group["params"]][: 1 if may_add_groups else None]
        pairs += [pair for group in used_groups for pair in _values_of(group)]
    if scheduler is not None:
        pairs = [(name, value) for name, value in pairs if name != LEARNING_RATE]
        peak_rates = getattr(scheduler, "max_lrs", None) or getattr(scheduler, "org_lrs", ())
        pairs += [(LEARNING_RATE, rate) for rate in peak_rates]
    return stated_values(pairs)


def _configured_groups(optimizer: Any) -> Sequence[Group] | None:
    groups: Sequence[Group] = optimizer.param_groups
    loads = recorded_loads()
    may_be_loaded = loads is None or optimizer in loads
    is_resumed = any(ORIGIN_KEY in group for group in groups) or (may_be_loaded and _has_stepped(optimizer))
    if not is_resumed:
        return groups
    if loads is None or optimizer not in loads:
        return None
    before, loaded = loads[optimizer]
    late_keys = {key for group, old in zip(groups, loaded or (), strict=False) for key in _keys_set_since(old, group)}
    return [{key: value for key, value in group.items() if key not in late_keys} for group in before]


def _keys_set_since(loaded: Group, present: Group) -> Iterator[str]:
    """Yield the keys that the script has set since its load. They may hold the config's values, or a schedule's."""
    # Values are compared by identity, because the script may have set an equal one.
    keys = {key for key, value in hyperparameters_in(present).items() if value is not loaded.get(key)}
    yield from keys.difference(BASE_RATE_KEYS)
    if next((key for key in BASE_RATE_KEYS if key in present), None) in keys:
        yield from BASE_RATE_KEYS


def _has_stepped(optimizer: Any) -> bool:
    """Return whether an optimizer has the state of earlier steps. Adagrad has a state from its creation on."""
    return any(not isinstance(state, Mapping) or _number(state.get("step")) != 0 for state in optimizer.state.values())


def _family_of(optimizer: Any) -> str:
    class_names = " ".join(kind.__name__ for kind in type(optimizer).__mro__)
    family = FAMILIES.search(class_names)
    return _word(type(optimizer).__name__ if family is None else family[0].capitalize())


def _values_of(group: Group) -> Iterator[tuple[str, float | str]]:
    rates = (_number(group.get(key)) for key in BASE_RATE_KEYS)
    rate = next((rate for rate in rates if rate is not None), 0.0)
    if rate:  # A script that starts at 0 sets the rate in each step.
        yield LEARNING_RATE, rate
    scheduled = (*BASE_RATE_KEYS, *CYCLED_KEYS) if "max_momentum" in group else BASE_RATE_KEYS
    for name, value in _scalars_in(group):
        number = _number(value)
        if number is not None and name not in scheduled:
            yield _word(name), number


def _scalars_in(group: Group) -> Iterator[tuple[str, Any]]:
    for key, value in hyperparameters_in(group).items():
        if isinstance(value, tuple | list):
            yield from ((f"{key}[{index}]", part) for index, part in enumerate(value))
        else:
            yield key, value


def _number(value: Any) -> float | None:
    is_scalar = isinstance(value, Tensor) and value.numel() == 1 and not value.is_meta and not value.is_complex()
    if not is_scalar and not isinstance(value, Real):
        return None
    number = float(value)
    return number if math.isfinite(number) else None


def _word(text: str) -> str:
    return one_line(text)[:WORD_LENGTH_MAX]
