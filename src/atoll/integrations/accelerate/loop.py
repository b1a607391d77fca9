"""Lets an Accelerate loop follow the run.

The script must call `run_epochs` itself, because a hook could not end the script's loop over epochs when the run ends.
Importing this module wraps `Accelerator.load_state`, because scripts resume before that loop.
"""

import contextlib
import math
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from accelerate import Accelerator
from torch import nn

import atoll
from atoll.errors import ConfigError
from atoll.learner.data.streams import batch_count
from atoll.learner.pytorch.data.adapting import copy_with
from atoll.learner.pytorch.data.replay import replace_iter
from atoll.learner.pytorch.optim.undone_state import expect_rollbacks
from atoll.plugin.program import Program, wrap
from atoll.plugin.trainer_recipe import fetch_trainer_recipe
from atoll.plugin.trainers import (
    batch_size,
    data_group_of,
    has_schedule,
    learner_name,
    mark_checkpoint_on_failure,
    resumable,
    tokenizer_in,
)


def run_epochs(accelerator: Any, args: Any = None, *, loader: Any = None, **arguments: Any) -> Iterator[int]:
    """Join a run with the objects that `accelerator.prepare` returned, and yield the run's epochs until it is over.

    Inside this loop, the training loader yields this learner's share of the epoch, and the schedulers follow the run.
    After it, the model holds the run's final weights. To stop early, call `accelerator.end_training()` after your
    `break`. The learner is `accelerator.learner`.

    Args:
        accelerator: The script's `Accelerator`.
        args: The script's arguments. Their `max_train_steps` is the default length of the run, and no longer ends the
            script's loops.
        loader: The training loader. Default: the first one that was prepared.
        **arguments: Arguments of `atoll.join`, such as `epochs=3`.

    Raises:
        ConfigError: A model, an optimizer or a loader was not prepared, or the script trains on another loader.
    """
    if loader is None:
        loader = next(iter(accelerator._dataloaders), None)
    steps = getattr(args, "max_train_steps", None)
    learner, share = _join(accelerator, loader, steps, arguments)
    accelerator.learner = learner
    wrap(accelerator, "end_training", partial(_end_training, learner))
    with Loop(accelerator, learner, loader, share) as loop:
        if steps:
            loop.enter_context(patch.object(args, "max_train_steps", Unreachable(steps)))
        epoch = next(learner.epochs())  # From now on, each loop over batches ends with the run's epoch.
        while learner.running:
            epoch = learner.epoch
            yield epoch
            loop.end_epoch()
        # Many scripts save only in their last epoch, which a slow learner may have skipped.
        last_epoch = math.ceil(arguments.get("epochs") or 0) - 1
        if last_epoch >= 0 and epoch != last_epoch:
            yield last_epoch
            loop.end_epoch()


def _end_training(learner: Any, end_training: Callable[[], None]) -> None:
    """Stop early if the script has left its loop before the end of the run."""
    learner.close()
    end_training()


def _join(accelerator: Any, loader: Any, steps: int | None, given: dict[str, Any]) -> tuple[Any, int | None]:
    """Return the learner, and its share of the recipe's batch in batches per step; None without a recipe."""
    models = [model for model in accelerator._models if _is_trained(model)]
    if not models or not accelerator._optimizers or loader is None:
        raise ConfigError("run_epochs needs a model, an optimizer and a loader; pass them to accelerator.prepare first")
    model = nn.ModuleList(models) if len(models) > 1 else models[0]
    accumulation = accelerator.gradient_accumulation_steps
    can_divide = accelerator.state.deepspeed_plugin is None  # DeepSpeed keeps its own accumulation.
    recipe = fetch_trainer_recipe(loader, accumulation, given) if can_divide else None
    program = Program(
        length={"steps": steps} if steps else {},
        trainer_recipe=recipe,
        tokenizer=tokenizer_in(loader),
    )
    steps_per_epoch = math.ceil(batch_count(loader) / accumulation)
    arguments = {
        "steps_per_epoch": steps_per_epoch,
        "data_group": data_group_of(accelerator),
        **given,
        "name": learner_name(given.get("name")),
    }
    learner = program.join(atoll.join, model, accelerator._optimizers, **arguments)
    for wrapper in accelerator._schedulers:
        if has_schedule(wrapper.scheduler):
            learner.follow(wrapper)
    return learner, None if recipe is None else learner.accumulation


def _is_trained(model: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in model.parameters())


class Unreachable(int):
    """A number that no counter reaches, but that keeps its value in arithmetic. The run decides when training ends."""

    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        return False

    def __ne__(self, other: object) -> bool:
        return True

    # It compares as greater than anything.
    __lt__ = __eq__
    __le__ = __eq__
    __gt__ = __ne__
    __ge__ = __ne__

    def __reduce__(self) -> tuple[type, tuple[int]]:
        return int, (int(self),)


class Loop(contextlib.ExitStack):
    """Patches the loader and the accelerator until it is closed. A batch is reported when the next one is drawn."""

    def __init__(self, accelerator: Any, learner: Any, loader: Any, share: int | None) -> None:
        super().__init__()
        self._accelerator = accelerator
        self._learner = learner
        self._loader = copy_with(loader)
        self._batch_size: Any = None
        self._loss: Any = None
        self._has_trained = False
        self._must_accumulate = share is not None
        self._first_count = accelerator.step
        """The number of calls of `accelerator.accumulate` before the loop."""
        accumulation = share or accelerator.gradient_accumulation_steps
        self.enter_context(patch.dict(accelerator.gradient_state.plugin_kwargs, num_steps=accumulation))
        self.callback(replace_iter(loader, self._batches))
        self.enter_context(patch.object(accelerator, "backward", partial(self._backward, accelerator.backward)))
        # Skip no batches on resuming, because the run stores the position in the data.
        self.enter_context(patch.object(accelerator, "skip_first_batches", lambda dataloader, *_, **__: dataloader))
        # The end of a loop over the loader must not force an optimizer step.
        self.enter_context(patch.dict(accelerator.gradient_state.plugin_kwargs, sync_with_dataloader=False))

    def _batches(self) -> Iterator[Any]:
        accumulation = self._accelerator.gradient_accumulation_steps
        for batch in self._learner.batches(self._loader, accumulation=accumulation, by=self._learner.divide_by):
            self._batch_size = batch_size(batch)
            yield batch
            self._report()

    def _backward(self, backward: Callable[..., None], loss: Any, **kwargs: Any) -> None:
        if self._batch_size is None:
            raise ConfigError(
                "the script trains on a loader that Atoll does not divide; pass it as run_epochs(..., loader=...), "
                "loop over it in each epoch, and skip batches only with accelerator.skip_first_batches"
            )
        if self._must_accumulate and self._accelerator.step == self._first_count:
            raise ConfigError(
                "Atoll cannot set this script's accumulation, which it needs for its share of "
                "--recipe-batch-tokens; train each batch inside `with accelerator.accumulate(model):`"
            )
        self._loss = loss.detach()
        self._has_trained = True
        backward(loss, **kwargs)

    def end_epoch(self) -> None:
        """Raise ConfigError after an epoch without training, or the run would never end."""
        self._report()  # The script may have left its loop over batches early.
        if not self._has_trained and self._learner.running:
            # Raising inside this block makes the learner leave the run with the error.
            with self._learner:
                raise ConfigError("an epoch ended without a call of accelerator.backward; use it, not loss.backward")
        self._has_trained = False

    def _report(self) -> None:
        """Report the last batch, if the script has trained on it."""
        size = self._batch_size
        loss = self._loss
        self._batch_size = None
        self._loss = None
        if loss is not None:
            skipped = self._accelerator.sync_gradients and self._accelerator.optimizer_step_was_skipped
            with mark_checkpoint_on_failure(getattr(self._accelerator, "atoll_resumed", None), lambda: self._learner):
                self._learner.step(size, loss, skipped)


def _load_state(accelerator: Any, input_dir: Any = None, *args: Any, **kwargs: Any) -> None:
    """Skip a checkpoint in the learner's own folder if an earlier start has failed with it."""
    is_own = os.environ.get("ATOLL_NAME") in Path(input_dir or "").parts
    accelerator.atoll_resumed = resumable(input_dir) if is_own else None
    if is_own and accelerator.atoll_resumed is None:
        return
    expect_rollbacks(accelerator._optimizers, input_dir or Path(accelerator.project_dir or "", "checkpoints"))
    with mark_checkpoint_on_failure(accelerator.atoll_resumed):
        _original_load_state(accelerator, input_dir, *args, **kwargs)


_original_load_state = Accelerator.load_state
Accelerator.load_state = _load_state
