"""Lightning's Trainer as a learner: `Trainer(..., callbacks=[AtollCallback()])`."""

from __future__ import annotations

import importlib
import importlib.util
import math
import os
from collections.abc import Callable, Mapping
from typing import Any

import atoll
from atoll.integrations.trainers import (
    ENDLESS,
    RunBatches,
    batch_size,
    has_schedule,
    join_arguments,
    learner_name,
    own_folder,
    wrap,
)
from atoll.learner.data.streams import batch_count
from atoll.learner.pytorch.data_order import reorder

ROUNDING = 1e-6


def _callback_classes() -> list[type]:
    """Lightning exists under two names, and each Trainer accepts only callbacks of its own package."""
    names = [name for name in ("lightning", "pytorch_lightning") if importlib.util.find_spec(name)]
    return [importlib.import_module(name).Callback for name in names or ["lightning"]]


class AtollCallback(*_callback_classes()):  # type: ignore[misc]
    """Makes Lightning's Trainer a learner of a run.

    The run lasts for the Trainer's `max_epochs` or `max_steps`, unless the command line sets a length. The learners
    share the training data; epochs, validation and schedulers follow the run; and each learner saves checkpoints to its
    own folder.

    Args:
        address: The run to join. Default: the one that `atoll run` or `ATOLL_JOIN` names.
        **join_arguments: Other arguments of `atoll.join`, such as `shared=False`.
    """

    def __init__(self, address: str | None = None, **join_arguments: Any) -> None:
        self.learner: Any = None
        """The learner that `atoll.join` returned; None before training."""
        self._arguments = {"address": address, **join_arguments}
        self._epoch_passes = 1.0
        """Share of the data in one epoch. It is below 1 with `limit_train_batches`."""

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        """Give the learner its own folder of checkpoints."""
        self._name = learner_name(self._arguments.get("name"))
        for callback in trainer.checkpoint_callbacks:
            folder = getattr(callback, "dirpath", None) or os.path.join(trainer.default_root_dir, "checkpoints")
            callback.dirpath = own_folder(folder, self._name)

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """Join the run. The module then holds the run's parameters."""
        batches = max(map(batch_count, trainer.fit_loop._combined_loader.flattened))
        self._epoch_passes = min(1.0, trainer.num_training_batches / batches) if batches else 1.0
        epochs = _script_epochs(trainer)
        length = {"epochs": epochs * self._epoch_passes} if epochs else {"steps": trainer.max_steps}
        arguments = join_arguments(self._arguments, self._name, {unit: n for unit, n in length.items() if n > 0})
        self.learner = atoll.join(module, trainer.optimizers, **arguments)
        for config in trainer.lr_scheduler_configs:
            if has_schedule(config.scheduler):
                self.learner.follow(config.scheduler, _schedule_length(trainer, config))
        loop = trainer.fit_loop.epoch_loop
        loop._num_ready_batches_reached = lambda: loop.batch_progress.is_last_batch
        wrap(loop, "_should_check_val_fx", lambda check, fetcher: _validates(trainer, check, fetcher))
        # Lightning skips this hook after a checkpoint from the middle of an epoch.
        self.on_train_epoch_start(trainer, module)

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        """Enter the run's current epoch."""
        progress = trainer.fit_loop.epoch_progress.current
        progress.processed = progress.completed = self._epoch()
        if not any(isinstance(each, RunBatches) for each in trainer.fit_loop._combined_loader.flattened):
            self._share_data(trainer.fit_loop)
        _postpone_limits(trainer, epochs=trainer.current_epoch + 1)

    def _epoch(self) -> int:
        """Return the run's epoch. The last one lasts until the run is over."""
        passes, length = self.learner.passes + ROUNDING, self.learner.length.epochs
        return int(min(passes, length - ROUNDING if length else passes) / self._epoch_passes)

    def _share_data(self, fit_loop: Any) -> None:
        """Draw the longest loader's batches from the learner, and shuffle any others with its seed."""
        combined = fit_loop._combined_loader
        self._batches = RunBatches(self.learner, longest := max(combined.flattened, key=batch_count))
        for loader in combined.flattened:
            if loader is not longest:
                reorder(loader, self.learner.data_seed)
        combined.flattened = [self._batches if each is longest else each for each in combined.flattened]
        combined.limits = ENDLESS
        iter(fit_loop._data_fetcher)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
        """Report the batch, and end the epoch and the training with those of the run."""
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None:
            loss = loss * trainer.accumulate_grad_batches  # Lightning has divided the loss
        running = self.learner.step(batch_size(batch), loss)
        epoch_ends = not running or self._epoch() != trainer.current_epoch
        if epoch_ends:
            trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
            self._batches.end_pass()
        if running:
            _postpone_limits(trainer, epochs=trainer.current_epoch + 1 + epoch_ends)
        else:
            trainer.should_stop, trainer.fit_loop.min_epochs, trainer.fit_loop.epoch_loop.min_steps = True, 0, None

    def on_train_end(self, trainer: Any, module: Any) -> None:
        """Leave the run, if another callback ended training early, and give the Trainer its own loader back."""
        loop, combined = trainer.fit_loop.epoch_loop, trainer.fit_loop._combined_loader
        del loop._num_ready_batches_reached, loop._should_check_val_fx
        combined.flattened = [each.loader if each is self._batches else each for each in combined.flattened]
        self._batches.end_pass()
        self.learner.close()

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        """Leave the run."""
        if self.learner is not None:
            self.learner.close(exception)


def _script_epochs(trainer: Any) -> int:
    """Return `max_epochs`, or 0 if it is not the limit that the script would reach first."""
    by_steps = trainer.max_steps > 0 and trainer.estimated_stepping_batches == trainer.max_steps
    return 0 if by_steps else max(0, trainer.max_epochs)


def _schedule_length(trainer: Any, config: Any) -> int | None:
    """Return how often the script would step a scheduler by itself; None if `Learner.follow` must find out."""
    if hasattr(config.scheduler, "total_steps") or not trainer.lightning_module.automatic_optimization:
        return None
    calls = trainer.estimated_stepping_batches if config.interval == "step" else _script_epochs(trainer)
    return math.ceil(calls / config.frequency) if 0 < calls < math.inf else None


def _postpone_limits(trainer: Any, epochs: int) -> None:
    """Keep the Trainer's own limits ahead of it. They stay close to the script's values, which modules may read."""
    if trainer.max_epochs != -1:
        trainer.fit_loop.max_epochs = max(trainer.max_epochs, epochs)
    if trainer.max_steps != -1:
        trainer.fit_loop.epoch_loop.max_steps = max(trainer.max_steps, trainer.global_step + 1)


def _validates(trainer: Any, check: Callable[[Any], bool], fetcher: Any) -> bool:
    """Return whether to validate after this batch: at the end of the run's epoch, and at `val_check_interval`."""
    loop, interval = trainer.fit_loop.epoch_loop, trainer.val_check_interval
    if loop.batch_progress.is_last_batch and trainer.check_val_every_n_epoch is not None:
        return bool(loop._should_check_val_epoch())
    return not (isinstance(interval, float) and interval == 1) and check(fetcher)
