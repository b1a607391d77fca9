"""Applies the run's factor to the learning rate. protocol/recipe.py has the reason.

The rates are scaled only while an optimizer steps. So schedulers and checkpoints keep the script's own values, and
neither a restart nor a resumed checkpoint can apply the factor twice.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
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
        self._own: list[tuple[dict[str, Any], float, float]] = []
        """Each scaled parameter group, with the script's rate and the factor."""
        self._hooks = [each.register_step_pre_hook(self._before_step) for each in self._optimizers]
        self._hooks += [each.register_step_post_hook(self._restore) for each in self._optimizers]

    def follow(self, factor: float) -> None:
        """Use the run's newest factor from the next step on."""
        self.factor = factor if self._optimizers else 1.0

    def _before_step(self, _: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Scale the rates, and return the step's arguments if it has a closure. `args` starts with the optimizer."""
        self._scale()
        if callable(kwargs.get("closure")):
            return args, {**kwargs, "closure": partial(self._call_unscaled, kwargs["closure"])}
        if len(args) > 1 and callable(args[1]):
            return (args[0], partial(self._call_unscaled, args[1]), *args[2:]), kwargs
        return None

    def _call_unscaled(self, closure: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a closure with the script's own rates, which it may change. Lightning's contains `training_step`."""
        self._restore()
        loss = closure(*args, **kwargs)
        self._scale()
        return loss

    def _scale(self) -> None:
        self._restore()  # the last step may have raised an error
        groups = [group for each in self._optimizers for group in each.param_groups]
        self._own = [(group, group["lr"], self.factor) for group in groups if isinstance(group["lr"], (int, float))]
        for group, rate, factor in self._own:
            group["lr"] = rate * factor

    def _restore(self, *_: object) -> None:
        while self._own:
            group, rate, factor = self._own.pop()
            # Another hook may have changed the scaled rate. Divide the factor out, or it would compound every step.
            group["lr"] = rate if group["lr"] == rate * factor else group["lr"] / factor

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
