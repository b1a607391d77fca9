"""Applies Atoll's factors to the learning rate. method/inner_lr.py has the reasons.

The learning rate is scaled only during a step. So schedulers and checkpoints keep the script's own values, and
neither a restart nor a resumed checkpoint can apply the factor twice.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from atoll.learner.pytorch.optimizers import unwrapped, with_hooks


def is_scalable(optimizers: Sequence[Any]) -> bool:
    """Return whether all optimizers are of Adam's kind."""
    return all(
        any("adam" in kind.__name__.lower() for kind in type(each).__mro__)
        and hasattr(each, "register_step_pre_hook")
        and _has_plain_lr(each)
        for each in map(unwrapped, optimizers)
    )


def _has_plain_lr(optimizer: Any) -> bool:
    """A learning rate in a tensor may belong to a CUDA graph, so it is never scaled."""
    return all(isinstance(group.get("lr"), int | float) for group in optimizer.param_groups)


class ScaledLearningRates:
    """Hooks that multiply the learning rates of these optimizers by `factor` during each step."""

    def __init__(self, optimizers: Sequence[Any]) -> None:
        hooked = with_hooks(optimizers)
        self._optimizers = hooked if all(map(_has_plain_lr, hooked)) else []
        self._run_factor = self._warmup = 1.0
        self._is_fresh = not any(each.state for each in self._optimizers)
        self._own: list[tuple[dict[str, Any], float, float]] = []
        """Each scaled parameter group, with the script's learning rate and the factor."""
        self._hooks = [each.register_step_pre_hook(self._before_step) for each in self._optimizers]
        self._hooks += [each.register_step_post_hook(self._restore) for each in self._optimizers]
        self._hooks += [each.register_load_state_dict_post_hook(self._loaded) for each in self._optimizers]

    @property
    def factor(self) -> float:
        return self._run_factor * (self._warmup if self._is_fresh else 1.0) if self._optimizers else 1.0

    def follow(self, run_factor: float, warmup: float = 1.0) -> None:
        """Use these factors from the next step on. warmup: applies unless the optimizers' state was restored."""
        self._run_factor, self._warmup = run_factor, warmup

    def _loaded(self, optimizer: Any) -> None:
        self._is_fresh &= not optimizer.state

    def _before_step(self, _: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Scale the learning rates, and wrap the step's closure if it has one. `args` starts with the optimizer."""
        self._scale()
        if callable(kwargs.get("closure")):
            return args, {**kwargs, "closure": partial(self._call_unscaled, kwargs["closure"])}
        if len(args) > 1 and callable(args[1]):
            return (args[0], partial(self._call_unscaled, args[1]), *args[2:]), kwargs
        return None

    def _call_unscaled(self, closure: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a closure with the script's learning rates, which it may change, as in Lightning's `training_step`."""
        self._restore()
        loss = closure(*args, **kwargs)
        self._scale()
        return loss

    def _scale(self) -> None:
        self._restore()  # the last step may have raised an error
        # Optimizers may share a group.
        groups = {id(group): group for each in self._optimizers for group in each.param_groups}.values()
        self._own = [(group, group["lr"], self.factor) for group in groups if isinstance(group.get("lr"), (int, float))]
        for group, lr, factor in self._own:
            group["lr"] = lr * factor

    def _restore(self, *_: object) -> None:
        while self._own:
            group, lr, factor = self._own.pop()
            # Another hook may have changed the scaled value. Divide the factor out, or it would compound every step.
            group["lr"] = lr if group["lr"] == lr * factor else group["lr"] / factor

    @contextlib.contextmanager
    def visible(self) -> Iterator[None]:
        """Show the real learning rates within this block, for a logger."""
        self._scale()
        try:
            yield
        finally:
            self._restore()

    def close(self) -> None:
        """Give the optimizers their own learning rates back for good."""
        self._restore()
        self._optimizers = []
        while self._hooks:
            self._hooks.pop().remove()
