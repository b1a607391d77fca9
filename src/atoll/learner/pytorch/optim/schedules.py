"""Moves the script's learning rate schedulers with the progress of the run.

A scheduler keeps its own arithmetic. Its *position* is the number of times that it has really stepped, and equals the
position that the script would have reached by itself at this share of its length.
"""

import copy
import math
from collections.abc import Callable, Sequence
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau, SequentialLR

from atoll.errors import ConfigError
from atoll.learner.exchange.driver import BoundaryStatus
from atoll.learner.pytorch.checks.unfollowed_schedules import UnfollowedSchedules
from atoll.learner.pytorch.data.order import DataOrder
from atoll.learner.pytorch.optim.optimizers import assign_to_group, unwrapped
from atoll.learner.pytorch.parallel import zero
from atoll.protocol.config import STEPS_MAX, Length

OBSERVED_STEPS = 2
"""Steps that it takes to count the script's calls of `scheduler.step()` per optimizer step.

One step is not enough, because the call may come before or after `learner.step`.
"""
ROUNDING = 1e-6


def torch_scheduler(scheduler: Any) -> Any:
    """Return the scheduler inside Accelerate's wrapper. Raises ConfigError for anything that is not a scheduler."""
    inner = getattr(scheduler, "scheduler", scheduler)
    if not isinstance(inner, LRScheduler | ReduceLROnPlateau) and not zero.is_scheduler(inner):
        raise ConfigError(
            f"scheduler={type(scheduler).__name__} is not from torch.optim.lr_scheduler; pass one that is, or compute "
            "the learning rate from learner.progress"
        )
    return inner


class Schedule:
    """A scheduler that only `seek` moves. The script's calls of its `step` go to `on_call`."""

    def __init__(self, scheduler: Any, on_call: Callable[..., None]) -> None:
        self.scheduler = scheduler
        self._original_class = type(scheduler)
        self.total: float | None = None
        """Number of positions in the whole run; None while it is unknown, or if the scheduler counts epochs."""
        self.calls = 0
        """The script's calls of `step` since the learner's first step."""
        self.called_at_step = 0
        """The learner's steps at the last such call."""
        self.fractional = False
        """Whether the script passes fractions of epochs to `step`, as is usual for warm restarts."""
        self._optimizer = unwrapped(scheduler.optimizer)
        # torch would otherwise warn that the scheduler steps before the optimizer.
        scheduler.optimizer._opt_called = True
        if zero.is_scheduler(scheduler):
            scheduler.step(0)
        elif self._optimizer.state or getattr(scheduler, "last_epoch", 0):  # The script has loaded a checkpoint.
            for group in self._optimizer.param_groups:
                assign_to_group(group, "lr", group["initial_lr"])
            _restart(scheduler)
        self._hold_hooks: list[Any] = []
        """The hooks of `hold`."""
        group_settings = [_settings(group) for group in self._optimizer.param_groups]
        self._initial = copy.deepcopy((scheduler.state_dict(), group_settings))
        self._position = 0
        self._optimizer.register_load_state_dict_post_hook(lambda _: self._reload())
        # The override goes into a subclass, because `state_dict` would include attributes of the instance.
        methods = {
            "step": lambda _, *args, **kwargs: on_call(self, *args, **kwargs),
            "load_state_dict": lambda *_: None,
            "__reduce__": lambda _: (object.__new__, (self._original_class,), vars(scheduler)),
            "_atoll_kind": self._original_class,
        }
        scheduler.__class__ = type(self._original_class.__name__, (self._original_class,), methods)

    @property
    def is_held(self) -> bool:
        """Whether `hold` is in effect."""
        return bool(self._hold_hooks)

    def seek(self, position: int) -> None:
        """Move to a position. Going back, as after a rollback, replays the schedule from its start."""
        while self._hold_hooks:
            self._hold_hooks.pop().remove()
        if position < self._position:
            self._rewind()
        for _ in range(position - self._position):
            self._original_class.step(self.scheduler)
        self._position = position

    def seek_epoch(self, epoch: float) -> None:
        """Move a scheduler that takes fractions of epochs."""
        self.seek(0)
        self._original_class.step(self.scheduler, epoch)

    def hold(self) -> None:
        """Let the optimizer step at a learning rate of 0 until the next `seek`."""
        rates = list[Any]()

        def before(optimizer: Any, *_: object) -> None:
            rates[:] = [group["lr"] for group in optimizer.param_groups]
            for group in optimizer.param_groups:
                group["lr"] = 0 * group["lr"]

        def after(optimizer: Any, *_: object) -> None:
            for group, rate in zip(optimizer.param_groups, rates, strict=True):
                group["lr"] = rate

        self._hold_hooks = [
            self._optimizer.register_step_pre_hook(before),
            self._optimizer.register_step_post_hook(after),
        ]

    def _rewind(self) -> None:
        state, groups = copy.deepcopy(self._initial)
        self._original_class.load_state_dict(self.scheduler, state)
        for group, settings in zip(self._optimizer.param_groups, groups, strict=False):
            for name, value in settings.items():
                assign_to_group(group, name, value)
        self._position = 0

    def _reload(self) -> None:
        """Recompute the learning rates after the optimizer has loaded a checkpoint.

        The checkpoint's rates must not stay, because many schedulers compute each rate from the previous rate.
        """
        position = self._position
        self._rewind()
        if position:
            self.seek(position)


def _restart(scheduler: Any, *, sets_lr: bool = True) -> None:
    """Return a scheduler to position 0, as its constructor does.

    `sets_lr` is False for the later parts of a `SequentialLR`, which must not set the learning rate yet.
    """
    if parts := getattr(scheduler, "_schedulers", None):
        for index, part in enumerate(parts):
            waits_for_its_turn = isinstance(scheduler, SequentialLR) and index > 0
            _restart(part, sets_lr=sets_lr and not waits_for_its_turn)
        scheduler.last_epoch = 0
        return
    scheduler.last_epoch = -1
    if hasattr(scheduler, "T_cur"):
        scheduler.T_cur = -1
        scheduler.T_i = scheduler.T_0
    if sets_lr:
        scheduler._initial_step()


def _settings(group: dict[str, Any]) -> dict[str, Any]:
    return {name: group[name] for name in ("lr", "momentum", "betas") if name in group}


class Schedules:
    """The schedulers of one learner.

    Args:
        optimizers: The script's optimizers.
        script: The length that was passed to `join`.
        data: The learner's batches.
        status: Returns the learner's status.
        model: The script's model, which may be an engine of DeepSpeed with a scheduler.
        own_schedule: As in `JoinOptions`.
    """

    def __init__(
        self,
        optimizers: Sequence[Any],
        script: Length,
        data: DataOrder,
        status: Callable[[], BoundaryStatus],
        *,
        model: Any = None,
        own_schedule: bool = False,
    ) -> None:
        self._script_length = script
        self._has_script_length = bool(script.steps or script.tokens or script.epochs)
        self._data = data
        self._status = status
        self._schedules: list[Schedule] = []
        self._steps = 0
        self._batches_per_step = 0
        self._own_schedule = own_schedule
        self._unfollowed = UnfollowedSchedules(optimizers, zero.scheduler_of(model))

    @property
    def is_held(self) -> bool:
        """Whether a schedule sets the learning rate to 0 during steps, because its position is still unknown."""
        return any(schedule.is_held for schedule in self._schedules)

    def follow(self, scheduler: Any, total: int | None) -> None:
        """Implement `Learner.follow`."""
        scheduler = torch_scheduler(scheduler)
        if total is not None and not (isinstance(total, int) and 1 <= total <= STEPS_MAX):
            raise ConfigError(f"total={total!r:.60} must be the number of scheduler steps in the whole schedule")
        if isinstance(scheduler, ReduceLROnPlateau):
            return
        self.release(scheduler)  # It may have followed another learner.
        schedule = Schedule(scheduler, self._on_script_call)
        self._schedules.append(schedule)
        self._unfollowed.add_followed(scheduler)
        schedule.total = total or self._declared_total(scheduler)
        if schedule.total is not None or self._steps >= OBSERVED_STEPS:
            self._move(schedule)
        elif self._status().progress:  # A schedule's first rate would be far too high for the model of a late learner.
            schedule.hold()

    def _declared_total(self, scheduler: Any) -> Any:
        """Return the scheduler's length from its own attributes; None if they do not show it."""
        for name in ("total_steps", "total_num_steps"):
            if hasattr(scheduler, name):
                return getattr(scheduler, name)
        # A cosine may be meant to end before or after the script does. So its period `T_max` counts only if the script
        # has passed no length to `join`.
        return None if self._has_script_length else getattr(scheduler, "T_max", None)

    def release(self, scheduler: Any) -> None:
        """Stop moving a scheduler, and let the script's calls move it again."""
        self._unfollowed.forget_rates()
        self._schedules = [schedule for schedule in self._schedules if schedule.scheduler is not scheduler]
        scheduler.__class__ = getattr(scheduler, "_atoll_kind", type(scheduler))

    def after_step(self) -> None:
        """Move all schedulers after an optimizer step. Raises WasteError if another schedule sets the rate."""
        self._steps += 1
        if not self._own_schedule:
            self._unfollowed.check()
        if self._steps == 1:
            self._batches_per_step = self._data.batch_count
        for schedule in self._schedules:
            if self._steps == 1:
                schedule.calls = 0
            if self._steps == OBSERVED_STEPS and schedule.calls:
                self._infer_total(schedule, calls_per_step=schedule.calls)
            if schedule.total is not None or self._steps >= OBSERVED_STEPS:
                self._move(schedule)
        self._unfollowed.record_rates([schedule.scheduler for schedule in self._schedules])

    def _on_script_call(self, schedule: Schedule, epoch: float | None = None) -> None:
        """Record the script's call of `scheduler.step()`, to infer how often it calls per optimizer step.

        Calls between two epochs, or with a fractional epoch, are not counted, because such a scheduler counts epochs.
        """
        if isinstance(epoch, float):
            schedule.fractional = True
        if self._data.between_epochs or schedule.fractional:
            return
        schedule.calls += 1
        previous_call_step = schedule.called_at_step
        schedule.called_at_step = self._steps
        if OBSERVED_STEPS <= previous_call_step < self._steps:
            # The first steps had no calls. The script calls either every few steps, or after a warm-up of its own.
            period = self._steps - previous_call_step
            warmup_steps = previous_call_step if period == 1 else 0
            self._infer_total(schedule, calls_per_step=1 / period, idle_steps=warmup_steps)

    def _infer_total(self, schedule: Schedule, *, calls_per_step: float, idle_steps: int = 0) -> None:
        """Set `schedule.total` to the number of calls that the script would make by itself, unless it is known."""
        if schedule.total is not None:
            return
        length = self._script_length if self._has_script_length else self._status().length
        steps_per_epoch = math.ceil(self._data.batches_per_pass / max(1, self._batches_per_step))
        steps = length.steps or length.epochs * steps_per_epoch
        calls = calls_per_step * max(0, steps - idle_steps)
        schedule.total = calls or getattr(schedule.scheduler, "T_max", None)
        if schedule.total is None:
            raise ConfigError(
                f"Atoll cannot tell how many steps of {type(schedule.scheduler).__name__} make {length}; call "
                "learner.follow(scheduler, total=N) with the length of the schedule instead"
            )

    def _move(self, schedule: Schedule) -> None:
        """Move a scheduler to the position that matches the run's progress, but never past its last position."""
        status = self._status()
        total = schedule.total or self._script_length.epochs or status.length.epochs
        if total:
            position = min(status.progress * total + ROUNDING, total - ROUNDING)
        else:  # The scheduler counts epochs, and the run has no fixed number of them.
            position = status.epochs
        if schedule.fractional:
            schedule.seek_epoch(position)
        else:
            schedule.seek(int(position))
