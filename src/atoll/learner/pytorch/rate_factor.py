"""Applies the run's factor to the learning rate. protocol/recipe.py has the reason.

The rates are scaled only while an optimizer steps. So schedulers and checkpoints keep the script's own values, and
neither a restart nor a resumed checkpoint can apply the factor twice.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from atoll.learner.pytorch.optimizers import unwrapped


def is_scalable(optimizers: Sequence[Any]) -> bool:
    """Return whether all optimizers are of Adam's kind. A rate in a tensor may belong to a CUDA graph, so it stays."""
    return all(
        any("adam" in kind.__name__.lower() for kind in type(each).__mro__)
        and hasattr(each, "register_step_pre_hook")
        and all(isinstance(group.get("lr"), int | float) for group in each.param_groups)
        for each in map(unwrapped, optimizers)
    )


class ScaledRates:
    """Hooks that multiply the rates of these optimizers by `factor` during each step."""

    def __init__(self, optimizers: Sequence[Any]) -> None:
        self._optimizers, self.factor = list(map(unwrapped, optimizers)), 1.0
        self._own: list[tuple[dict[str, Any], float]] = []
        self._hooks = [each.register_step_pre_hook(self._scale) for each in self._optimizers]
        self._hooks += [each.register_step_post_hook(self._restore) for each in self._optimizers]

    def follow(self, factor: float) -> None:
        """Use the run's newest factor from the next step on."""
        self.factor = factor if self._optimizers else 1.0

    def _scale(self, *_: object) -> None:
        self._restore()  # the last step may have raised an error
        self._own = [(group, group["lr"]) for each in self._optimizers for group in each.param_groups]
        for group, rate in self._own:
            group["lr"] = rate * self.factor

    def _restore(self, *_: object) -> None:
        while self._own:
            group, group["lr"] = self._own.pop()

    @contextlib.contextmanager
    def visible(self) -> Iterator[None]:
        """Show the real rates within this block, for a logger."""
        self._scale()
        try:
            yield
        finally:
            self._restore()

    def close(self) -> None:
        """Give the optimizers their own rates back for good."""
        self._restore()
        for hook in self._hooks:
            hook.remove()
