"""Stops a site whose learning rate would count its own steps, and so be wrong after a late start or a restart."""

import functools
import gc
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from atoll.errors import WasteError
from atoll.learner.pytorch.optim.optimizers import all_innermost

DECLARE = "pass options=atoll.JoinOptions(own_schedule=True)"
_checks: weakref.WeakSet[UnfollowedSchedules] = weakref.WeakSet()


class UnfollowedSchedules:
    """Requires that each optimizer with a scheduler has a followed one, and that only those change its rates.

    Args:
        optimizers: The script's optimizers.
        engine_scheduler: The scheduler of DeepSpeed's engine, if any. Unlike PyTorch's, it leaves no mark.
    """

    def __init__(self, optimizers: Sequence[Any], engine_scheduler: Any = None) -> None:
        self._layers = [layer for optimizer in optimizers for layer in _layers_of(optimizer)]
        self._engine_optimizer = getattr(engine_scheduler, "optimizer", None)
        self._followed_ids: set[int] = set()
        """The innermost optimizers that a followed scheduler has ever had."""
        self._rates: list[tuple[dict[str, Any], Any]] = []
        """Parameter groups with the rate that their followed scheduler has left."""
        for layer in self._layers:
            if hasattr(layer, "_optimizer_load_state_dict_post_hooks"):
                layer.register_load_state_dict_post_hook(lambda _: self.forget_rates())
        _checks.add(self)
        _watch_plateaus()

    def add_followed(self, scheduler: Any) -> None:
        """Record that a scheduler follows the run."""
        self._followed_ids |= _innermost_ids(scheduler.optimizer)

    def record_rates(self, followed: Sequence[Any]) -> None:
        """Record the rates that these schedulers have just set."""
        groups = (group for scheduler in followed for group in scheduler.optimizer.param_groups)
        self._rates = [(group, _rate_of(group)) for group in groups]

    def forget_rates(self) -> None:
        """Accept any change of the rates until the next `record_rates`."""
        self._rates = []

    def check(self) -> None:
        """Raise WasteError if a schedule does not follow the run. A script can create one before any step."""
        for optimizer in self._scheduled_optimizers():
            if _innermost_ids(optimizer) <= self._followed_ids:
                continue
            if optimizer is self._engine_optimizer or not _has_stale_mark(optimizer):
                raise WasteError(
                    f"the scheduler of {type(optimizer).__name__} does not follow the run; pass it to atoll.join as "
                    f"scheduler=, or to learner.follow; if it reads learner.progress, {DECLARE}"
                )
            del optimizer.step  # The next scheduler marks it again.
        for group, rate in self._rates:
            if _rate_of(group) != rate:
                raise WasteError(
                    f"something besides the followed scheduler changed the learning rate from {rate} to "
                    f"{_rate_of(group)}; combine both in one scheduler, such as a SequentialLR; if the change reads "
                    f"learner.progress, {DECLARE}"
                )

    def _scheduled_optimizers(self) -> Iterator[Any]:
        # Each scheduler of PyTorch except ReduceLROnPlateau marks the `step` method of its optimizer.
        yield from (layer for layer in self._layers if hasattr(getattr(layer, "step", None), "_wrapped_by_lr_sched"))
        if self._engine_optimizer is not None:
            yield self._engine_optimizer


def _layers_of(optimizer: Any) -> Iterator[Any]:
    """Yield an optimizer and those inside it. A scheduler may belong to any of them."""
    yield optimizer
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
        yield optimizer
    yield from (inner for inner in all_innermost([optimizer]) if inner is not optimizer)


def _has_stale_mark(optimizer: Any) -> bool:
    """Return whether it is certain that the script has dropped the optimizer's schedulers, as after a search for rates.

    This visits all objects, so it must not run at every step.
    """
    is_only_wrapper = getattr(vars(optimizer).get("step"), "__wrapped__", None) is type(optimizer).step
    if not is_only_wrapper:
        return False
    gc.collect()
    objects = gc.get_objects()
    if not any(thing is optimizer for thing in objects):  # `gc.freeze` has hidden it, and maybe its scheduler.
        return False
    schedulers = (thing for thing in objects if issubclass(type(thing), LRScheduler))
    counting = (scheduler for scheduler in schedulers if not isinstance(scheduler, ReduceLROnPlateau))
    return not any(getattr(scheduler, "optimizer", None) is optimizer for scheduler in counting)


def _innermost_ids(optimizer: Any) -> set[int]:
    return set(map(id, all_innermost([optimizer])))


def _rate_of(group: dict[str, Any]) -> Any:
    """Return a group's learning rate; None if it is on an accelerator, where reading it would wait."""
    rate = group["lr"]
    if isinstance(rate, Tensor):
        return rate.item() if rate.is_cpu else None
    return rate


@functools.cache
def _watch_plateaus() -> None:
    """Let `ReduceLROnPlateau` change the rates. It has no hook, and scripts need not pass it to Atoll."""
    original_step = ReduceLROnPlateau.step

    @functools.wraps(original_step)
    def step(*args: Any, **kwargs: Any) -> None:
        original_step(*args, **kwargs)
        for check in _checks:
            check.forget_rates()

    ReduceLROnPlateau.step = step
