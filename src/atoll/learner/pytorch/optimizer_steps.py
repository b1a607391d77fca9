"""Tells whole optimizer steps from batches whose gradients are still being accumulated."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Sequence
from typing import Any

from torch import Tensor

_log = logging.getLogger("atoll")
PATIENCE = 256
"""Calls without an optimizer step after which the optimizer is no longer watched: the script uses another one now."""


class OptimizerSteps:
    """Sums up the batches that belong to one optimizer step.

    Loops of Accelerate call everything once per batch, and an accumulating optimizer does nothing for most of them.
    If the optimizers cannot be watched, each call counts as a step.
    """

    def __init__(self, optimizers: Sequence[Any] = ()) -> None:
        self._steps = self._seen = 0
        self._calls = 0
        self._tokens = 0
        self._losses: list[tuple[int, float | Tensor]] = []
        self.given = optimizers
        self._optimizers = [_unwrapped(optimizer) for optimizer in optimizers]
        self._watched = [each for each in self._optimizers if hasattr(each, "register_step_post_hook")]
        for optimizer in self._watched:
            optimizer.register_step_post_hook(self._stepped)

    def _stepped(self, *_: object) -> None:
        self._steps += 1

    @contextlib.contextmanager
    def paused(self) -> Iterator[list[Any]]:
        """Give access to the optimizers. Steps that they make inside of the block do not count."""
        steps = self._steps
        yield self._optimizers
        self._steps = steps

    @property
    def _accumulates(self) -> bool:
        """Whether there are gradients, although no optimizer has stepped yet."""
        groups = (group["params"][:1] for optimizer in self._watched for group in optimizer.param_groups)
        return any(parameter.grad is not None for parameters in groups for parameter in parameters)

    def add(self, tokens: int, loss: float | Tensor | None, skipped: bool) -> tuple[int, float | Tensor | None] | None:
        """Add a batch. Returns the tokens and mean loss of a whole step, or None if the optimizer has not stepped."""
        stepped = self._steps != self._seen or not (self._steps or self._accumulates)
        is_step = skipped or stepped or not self._watched
        self._seen = self._steps
        self._tokens += tokens
        if loss is not None and tokens:
            self._losses.append((tokens, loss))
        self._calls += 1
        if not is_step and self._calls < PATIENCE:
            return None
        if not is_step:
            _log.warning(
                "the optimizer that was given to atoll.join has not stepped in %d calls of learner.step(), so each "
                "call counts as a step from now on. If your script has replaced the optimizer, ignore this. If it "
                "accumulates gradients over more batches, call learner.step() only after optimizer.step()",
                PATIENCE,
            )
            self._watched = []
        return self._take(loss)

    def _take(self, newest: float | Tensor | None) -> tuple[int, float | Tensor | None]:
        (tokens, losses), calls = (self._tokens, self._losses), self._calls
        self._tokens, self._losses, self._calls = 0, [], 0
        if calls == 1:
            return tokens, newest
        known = sum(count for count, _ in losses)
        return tokens, sum(loss * (count / known) for count, loss in losses) if known else None


def _unwrapped(optimizer: Any) -> Any:
    """Return the optimizer inside the wrappers of Accelerate and Lightning."""
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    return optimizer
