"""The arguments of `atoll.join` that all frameworks have."""

import contextlib
import math
import operator
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from atoll.common.limits import COUNT_MAX
from atoll.errors import ConfigError
from atoll.learner.options import DEFAULTS, JoinOptions
from atoll.method.batch_share import SiteBatch
from atoll.protocol.config import NO_LENGTH, STEPS_MAX, Length
from atoll.protocol.hyperparameters import StatedValues


class LoopBatch(NamedTuple):
    """The batch of a loop's recipe, and the micro-batch that the loop accumulates."""

    tokens: int
    micro_tokens: int
    is_micro_per_rank: bool = True
    """Whether each data-parallel rank has such a micro-batch. In JAX, one micro-batch spans all devices."""
    is_elastic: bool = False
    """Whether the loop reads its accumulation in every step."""

    def one_pass(self, data_ranks: int) -> SiteBatch:
        """Return the site's batch without accumulation. The loop has fixed its micro-batch, so that is a single row."""
        replicas = data_ranks if self.is_micro_per_rank else 1
        return SiteBatch(row_tokens=self.micro_tokens, replicas=replicas, micro_rows=1)


def loop_batch_of(
    batch_tokens: Any, micro_batch_tokens: Any, *, elastic: Any = False, is_micro_per_rank: bool = True
) -> LoopBatch | None:
    """Check these arguments of `join`. Returns None if none is given, and raises ConfigError."""
    if not isinstance(elastic, bool):
        raise ConfigError(f"elastic={elastic!r:.60} must be True or False")
    if batch_tokens is None and micro_batch_tokens is None:
        if elastic:
            raise ConfigError("elastic=True needs batch_tokens= and micro_batch_tokens= in join; pass both")
        return None
    if batch_tokens is None or micro_batch_tokens is None:
        raise ConfigError(
            "batch_tokens= and micro_batch_tokens= belong together; pass the tokens in one step of the recipe, and "
            "those in one forward pass"
        )
    tokens = whole_number("batch_tokens", batch_tokens, least=1)
    micro_tokens = whole_number("micro_batch_tokens", micro_batch_tokens, least=1)
    if micro_tokens > tokens:
        raise ConfigError(
            f"micro_batch_tokens={micro_tokens} exceeds batch_tokens={tokens}; count both in tokens, not in rows"
        )
    return LoopBatch(tokens, micro_tokens, is_micro_per_rank, elastic)


def whole_number(name: str, value: Any, *, least: int) -> int:
    """Return an argument as an int. A float such as 4e6 counts too. Raises ConfigError."""
    number = least - 1
    if isinstance(value, float) and value.is_integer():
        number = int(value)
    elif not isinstance(value, bool):
        with contextlib.suppress(TypeError):
            number = operator.index(value)
    if not least <= number <= COUNT_MAX:
        raise ConfigError(f"{name}={value!r:.60} must be a whole number from {least} to {COUNT_MAX:,}")
    return number


@dataclass(frozen=True)
class JoinArguments:
    """What a script has passed to `join`."""

    address: str | None = None
    name: str | None = None
    shared: bool = True
    data_weight: float | None = None
    timeout_s: float = 60.0
    options: JoinOptions = DEFAULTS
    length: Length = NO_LENGTH
    steps_per_epoch: int | None = None
    settings: Mapping[str, object] = field(default_factory=dict)
    """Settings of the model that must be equal on all learners."""
    batch: LoopBatch | None = None
    resumed_step: int = 0

    def __post_init__(self) -> None:
        if not isinstance(self.options, JoinOptions):
            raise ConfigError(f"options={self.options!r:.60} must be atoll.JoinOptions(...)")
        steps = self.steps_per_epoch
        is_count = type(steps) is int and 0 <= steps <= STEPS_MAX
        if steps is not None and not is_count:
            raise ConfigError(f"steps_per_epoch={steps!r:.60} must be a whole number, such as len(loader)")
        resumed_step = whole_number("resumed_step", self.resumed_step, least=0)
        object.__setattr__(self, "resumed_step", resumed_step)

    @property
    def recipe_length(self) -> Length:
        """The script's length. Tokens are converted into steps if the recipe's batch is known."""
        declared = self.options.recipe
        if self.length.tokens and self.batch is not None:
            return Length(steps=math.ceil(self.length.tokens / self.batch.tokens))
        if self.length.tokens and declared is not None:
            return Length(steps=math.ceil(self.length.tokens / declared.batch_tokens))
        return self.length


NO_ARGUMENTS = JoinArguments()


class OptimizerTraits(NamedTuple):
    """What Atoll can change in a script's optimizers. Most fields are those of `Recipe`."""

    scales_lr: bool = False
    has_muon: bool = False
    has_adam: bool = True
    scales_decay: bool = True
    translation_problem: str | None = None
    """Why they cannot follow the translation of a recipe, with the remedy."""
    hyperparameters: StatedValues = ()
    """The values that the script's config states."""


SCRIPT_OPTIMIZER = OptimizerTraits()
"""The traits of an optimizer that Atoll cannot see, as in JAX. Its script applies the translation for AdamW."""
