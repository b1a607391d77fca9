"""Detects the optimizer steps that a `GradScaler` or DeepSpeed skips.

A script cannot report them reliably: a scale that has reached 0 no longer falls, trainers hide their scaler, and a
fused optimizer is called even for a step that it skips.
"""

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from atoll.learner.backend import DeviceScalar
from atoll.learner.pytorch.optim.optimizers import unwrapped, watchable
from atoll.learner.pytorch.parallel.zero import is_deepspeed

_watchers: weakref.WeakSet[ScalerSkips] = weakref.WeakSet()


class ScalerSkips:
    """Watches the script's optimizers for skipped steps. `scalar` is the backend's `ModelBackend.scalar`."""

    def __init__(self, optimizers: Sequence[Any], scalar: Callable[[Any], Any]) -> None:
        self._scalar = scalar
        self._optimizers = watchable(optimizers)
        self._was_scaled = False
        """Whether a scaler was asked to step since the last batch."""
        self._overflows: list[float | DeviceScalar] = []
        """For each optimizer that has been called since then, the number of overflows that made it skip its step."""
        self._late_overflows: list[float | DeviceScalar] = []
        """The previous step's numbers, if they were on an accelerator."""
        for optimizer in self._optimizers:
            optimizer.register_step_post_hook(self._after_step)
        for optimizer in filter(is_deepspeed, optimizers):
            self._watch_deepspeed(optimizer)
        _watchers.add(self)
        _watch_scalers()

    def _watch_deepspeed(self, optimizer: Any) -> None:
        """Wrap `step`, because `overflow` stays set while the next step's gradients accumulate."""
        while is_deepspeed(optimizer.optimizer):
            optimizer = optimizer.optimizer
        original_step = optimizer.step

        @functools.wraps(original_step)
        def step(*args: Any, **kwargs: Any) -> Any:
            result = original_step(*args, **kwargs)
            self._was_scaled = True
            self._overflows.append(float(getattr(optimizer, "overflow", False)))
            return result

        optimizer.step = step

    @property
    def has_scaler(self) -> bool:
        """Whether a scaler has handled this batch's step."""
        return self._was_scaled

    def before_scaled_step(self, optimizer: Any) -> None:
        if unwrapped(optimizer) in self._optimizers:
            self._was_scaled = True

    def _after_step(self, optimizer: Any, *_: object) -> None:
        if self._was_scaled:
            self._overflows.append(self._scalar(getattr(optimizer, "found_inf", 0.0)))

    def end_batch(self, *, is_reported: bool) -> bool:
        """Return whether this batch ends a step that must not count. `is_reported` is the script's `skipped`.

        A fused optimizer decides on its accelerator, and waiting for that would stall training. So the step after a
        skipped one is left out in its place, on all ranks alike.
        """
        if not self._was_scaled:
            return is_reported
        overflows = self._overflows
        previous_overflows = self._late_overflows
        self._was_scaled = False
        self._overflows = []
        self._late_overflows = []
        if is_reported or not overflows:
            return True
        if any(isinstance(count, DeviceScalar) for count in overflows):
            self._late_overflows = overflows
            return _have_all_skipped(previous_overflows)
        return _have_all_skipped(overflows)


def _have_all_skipped(overflows: Sequence[float | DeviceScalar]) -> bool:
    counts = [count.get() if isinstance(count, DeviceScalar) else count for count in overflows]
    return bool(counts) and all(counts)


@functools.cache
def _watch_scalers() -> None:
    """Wrap `GradScaler.step`, once per process. It has no hook, and calls none of an optimizer that it skips."""
    original_step = torch.amp.GradScaler.step

    @functools.wraps(original_step)
    def step(scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if scaler.is_enabled():
            for watcher in _watchers:
                watcher.before_scaled_step(optimizer)
        return original_step(scaler, optimizer, *args, **kwargs)

    torch.amp.GradScaler.step = step
