"""Lightning's Trainer as a learner: attached by `atoll run`, or with `Trainer(..., callbacks=[AtollCallback()])`."""

import contextlib
import importlib
import importlib.util
import math
import os
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import atoll
from atoll.common.script_state import own_folder, shares_data
from atoll.errors import ConfigError
from atoll.integrations.lightning.forks import load_parents_optimizers
from atoll.learner.data.streams import batch_count
from atoll.learner.initial_weights import declare_weights, missing_weights
from atoll.learner.notes import note
from atoll.learner.options import DEFAULTS
from atoll.learner.process.default_name import process_name
from atoll.learner.pytorch.checks.arguments import has_peft_adapter
from atoll.learner.pytorch.data.samplers import reorder
from atoll.learner.pytorch.optim.undone_state import expect_rollbacks
from atoll.plugin.attach import (
    allow_another_training,
    calling_trainer,
    early_call,
    end_early_call,
    is_wanted,
    record_training_done,
    should_attach,
)
from atoll.plugin.program import Program, expected_run, name_tracker_runs, own_name, wrap
from atoll.plugin.trainer_folders import ForkFolders, fork_folders
from atoll.plugin.trainer_recipe import TrainerRecipe, accumulation_of, fetch_trainer_recipe
from atoll.plugin.trainers import (
    ENDLESS,
    RUN_MARK,
    RunBatches,
    batch_size,
    check_checkpoint,
    claim_folder,
    data_group_in,
    has_schedule,
    learner_name,
    mark_failure,
    resumable,
    tokenizer_in,
)
from atoll.protocol.ticket import is_off

ROUNDING = 1e-6
PACKAGES = ("lightning.pytorch", "pytorch_lightning")
FOLDER_LOGGERS = {"CSVLogger", "TensorBoardLogger"}


def _callback_classes() -> list[type]:
    """Return the `Callback` class of each installed Lightning package. A Trainer accepts only its package's class."""
    names = [name for name in ("lightning", "pytorch_lightning") if importlib.util.find_spec(name)]
    return [importlib.import_module(name).Callback for name in names or ["lightning"]]


class _NoCallback(*_callback_classes()):  # type: ignore[misc]
    """Stands in for AtollCallback with `ATOLL_JOIN=off`."""

    learner = None


class AtollCallback(*_callback_classes()):  # type: ignore[misc]
    """Makes Lightning's Trainer a learner of a run.

    The run lasts for the Trainer's `max_epochs` or `max_steps`, unless the command line sets a length. The learners
    share the training data; epochs, validation and schedulers follow the run; and each learner saves checkpoints to its
    own folder.

    Args:
        address: The run to join. Default: the one that `atoll run` or `ATOLL_JOIN` names.
        **join_arguments: Other arguments of `atoll.join`, such as `shared=False`.
    """

    def __new__(cls, *_: Any, **__: Any) -> Any:
        return _NoCallback() if is_off() else super().__new__(cls)

    def __init__(self, address: str | None = None, **join_arguments: Any) -> None:
        self.learner: Any = None
        """The learner that `atoll.join` returned; None before training."""
        self._arguments = {"address": address, **join_arguments}
        self._epoch_passes = 1.0
        """Share of the data in one epoch. It is below 1 with `limit_train_batches`."""
        self._early_call: int | None = None
        """Number of this call of `fit` if it comes before the one that joins."""
        self._first_epoch = 0
        self._recipe: TrainerRecipe | None = None
        self._resumed_run: str | None = None
        """Id of the run that saved the resumed checkpoint; "none" if no run did, and None without a checkpoint."""
        self._patches = contextlib.ExitStack()
        """Closing it undoes all changes to the Trainer."""
        self._loader_patches = contextlib.ExitStack()
        """Closing it undoes only the changes to the Trainer's loaders."""
        self._forks: list[ForkFolders] = []
        """The folders of each `ModelCheckpoint` whose usual one belongs to another run."""
        self._is_attached = False
        """Whether `atoll run` has added this callback."""

    @property
    def _is_running(self) -> bool:
        return self.learner is not None and self.learner.running

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        """Give the learner its own folder of checkpoints."""
        if self._is_attached and stage == "fit":
            others = [callback for callback in trainer.callbacks if callback is not self]
            has_own_callback = any(isinstance(callback, AtollCallback) for callback in others)
            if trainer.fast_dev_run or has_own_callback or not should_attach():
                trainer.callbacks = others
                return
        self._early_call = early_call() if self._is_attached else None
        if self._early_call is not None:
            return
        if stage == "fit" and _callbacks_of_class(trainer, "ModelPruning"):
            raise ConfigError("ModelPruning would give each learner a different mask; prune before or after the run")
        self._max_epochs = trainer.max_epochs
        self._name = learner_name(self._arguments.get("name"))
        for callback in trainer.checkpoint_callbacks:
            folder = getattr(callback, "dirpath", None) or os.path.join(trainer.default_root_dir, "checkpoints")
            callback.dirpath = own_folder(folder, self._name)
            fork = fork_folders(Path(callback.dirpath), self._arguments) if stage == "fit" else None
            if fork is not None:
                callback.dirpath = str(fork.own)
                self._forks.append(fork)
        if stage == "fit":
            wrap(trainer._checkpoint_connector, "resume_start", partial(self._resume, trainer))
            for callback in trainer.checkpoint_callbacks:
                callback.on_exception = _save_nothing

    def _resume(self, trainer: Any, resume: Callable[..., None], path: Any = None, *args: Any, **kwargs: Any) -> None:
        """Skip a checkpoint with which an earlier start has failed."""
        del trainer._checkpoint_connector.resume_start
        checkpoint = resumable(path)
        if checkpoint:
            expect_rollbacks(trainer.optimizers, checkpoint)
        resume(checkpoint, *args, **kwargs)

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Mark the checkpoint as this run's."""
        checkpoint[RUN_MARK] = self.learner.settings.run_id if self.learner else expected_run(self._arguments)

    def on_load_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        """Refuse to resume a checkpoint of another run, and let `max_time` limit each job."""
        if trainer.state.fn == "fit" and self._early_call is None:
            self._resumed_run = checkpoint.get(RUN_MARK, "none")
            check_checkpoint(trainer.ckpt_path, str(self._resumed_run), expected_run(self._arguments))
            # Drop the timers' saved state. With the last job's elapsed time, this job would stop at once.
            for timer in _timers(trainer):
                checkpoint.get("callbacks", {}).pop(timer.state_key, None)
            if shares_data() and self._arguments.get("shared") is not False:  # The run has the loaders' position.
                checkpoint.get("loops", {}).get("fit_loop", {}).get("state_dict", {}).pop("combined_loader", None)
            wrap(trainer._checkpoint_connector, "restore_training_state", partial(self._restore_loops, trainer))

    def _restore_loops(self, trainer: Any, restore: Callable[[], None]) -> None:
        """Resume a checkpoint even if it has passed the script's limits, as in a fast site or an extended run."""
        del trainer._checkpoint_connector.restore_training_state
        loop = trainer.fit_loop
        max_epochs = loop.max_epochs
        self._patches.callback(setattr, loop, "max_epochs", max_epochs)
        self._patches.callback(setattr, loop.epoch_loop, "max_steps", trainer.max_steps)
        loop.max_epochs = -1  # Otherwise, Lightning refuses a later epoch.
        restore()
        loop.max_epochs = max_epochs
        _postpone_limits(trainer, epochs=loop.epoch_progress.current.processed + 1)

    def on_train_start(self, trainer: Any, module: Any) -> None:
        """Join the run. The module then holds the run's parameters."""
        if self._early_call is not None:
            return
        self._patches.close()  # The join needs the script's own limits.
        # Stochastic weight averaging appends an epoch that recomputes BatchNorm's statistics after the run ends.
        has_swa = bool(_callbacks_of_class(trainer, "StochasticWeightAveraging"))
        self._epochs_after_run = trainer.max_epochs - self._max_epochs if has_swa else 0
        trainer.fit_loop.max_epochs -= self._epochs_after_run
        load_parents_optimizers(trainer, self._forks)
        self._join(trainer, module)
        self._check_after_join(trainer)
        self._followed_schedulers = [
            config for config in trainer.lr_scheduler_configs if has_schedule(config.scheduler)
        ]
        for config in self._followed_schedulers:
            self.learner.follow(config.scheduler, _schedule_length(trainer, config, self._first_epoch))
        self._adapt_recipe(trainer)
        _continue_numbers(trainer, self.learner.checkpoint_step)
        self._patch_epoch_loop(trainer)
        self._patches.callback(self._loader_patches.close)
        # Call this hook here, because Lightning skips it after a checkpoint from the middle of an epoch.
        self.on_train_epoch_start(trainer, module)

    def _patch_epoch_loop(self, trainer: Any) -> None:
        """Let the run's epoch, instead of a count of batches, decide when the Trainer ends an epoch and validates."""
        loop = trainer.fit_loop.epoch_loop
        loop._num_ready_batches_reached = lambda: loop.batch_progress.is_last_batch
        wrap(loop, "_should_check_val_fx", lambda check, fetcher: _should_validate(trainer, check, fetcher))
        for name in ("_num_ready_batches_reached", "_should_check_val_fx"):
            self._patches.callback(delattr, loop, name)

    def _adapt_recipe(self, trainer: Any) -> None:
        """Divide the gradient accumulation among the learners, and make monitors log the real learning rates.

        Call this after the schedules' lengths are computed, because they depend on the script's accumulation.
        """
        if not _has_own_accumulation(trainer):
            self._patches.callback(setattr, trainer, "accumulate_grad_batches", self._accumulation)
            trainer.accumulate_grad_batches = accumulation_of(self.learner, self._accumulation, self._recipe)
        for monitor in _callbacks_of_class(trainer, "LearningRateMonitor"):
            with_real_values = self.learner._hyperparameters.visible()
            monitor._extract_stats = with_real_values(monitor._extract_stats)
            self._patches.callback(delattr, monitor, "_extract_stats")

    def _script_length(self, trainer: Any) -> dict[str, float]:
        """Return the Trainer's remaining `epochs` or `steps` as an argument of `atoll.join`; empty without a limit."""
        epochs = _script_epochs(trainer, self._first_epoch)
        if epochs:
            passes = epochs * self._epoch_passes
            return {"epochs": passes} if passes > 0 else {}
        earlier_steps = 0 if self._resumed_run else trainer.global_step
        # Lightning's `global_step` adds up the steps of all optimizers.
        steps = math.ceil((trainer.max_steps - earlier_steps) / len(trainer.optimizers))
        return {"steps": steps} if steps > 0 else {}

    def _join(self, trainer: Any, module: Any) -> None:
        loaders = trainer.fit_loop._combined_loader.flattened
        loader_batches = max(map(batch_count, loaders))
        self._read_loop_settings(trainer, loader_batches)
        can_divide = module.automatic_optimization and len(loaders) == 1 and not _has_own_accumulation(trainer)
        self._recipe = fetch_trainer_recipe(loaders[0], self._accumulation, self._arguments) if can_divide else None
        program = self._describe_program(trainer, module, loaders)
        steps_per_epoch = math.ceil(loader_batches / trainer.accumulate_grad_batches)
        resumed_step = math.ceil(trainer.global_step / len(trainer.optimizers))
        mesh = trainer.strategy.device_mesh if _is_a(trainer.strategy, "ModelParallelStrategy") else None
        arguments = {
            "steps_per_epoch": steps_per_epoch,
            "resumed_step": resumed_step,
            "data_group": data_group_in(mesh, "data_parallel"),
            **self._arguments,
            "name": self._name,
        }
        self.learner = program.join(atoll.join, module, trainer.optimizers, **arguments)

    def _read_loop_settings(self, trainer: Any, loader_batches: int) -> None:
        """Record the length of the Trainer's epochs, its first epoch, and the accumulation that Atoll may divide."""
        self._epoch_passes = min(1.0, trainer.num_training_batches / loader_batches) if loader_batches else 1.0
        # After an earlier call of `fit`, the Trainer's epochs do not start at 0.
        self._first_epoch = 0 if self._resumed_run else trainer.current_epoch
        self._accumulation = 1 if _has_own_accumulation(trainer) else trainer.accumulate_grad_batches

    def _describe_program(self, trainer: Any, module: Any, loaders: list[Any]) -> Program:
        return Program(
            length=self._script_length(trainer),
            trainer_recipe=self._recipe,
            tokenizer=tokenizer_in(module, trainer.datamodule, *loaders),
            options={
                "accumulation": self._accumulation,
                "exchange_frozen": self._unfreezes(trainer, module),
                "own_schedule": _has_rate_callback(trainer),
            },
            title=f"Lightning's Trainer of {type(module).__name__}",
            announces=self._is_attached and trainer.is_global_zero,
        )

    def _unfreezes(self, trainer: Any, module: Any) -> bool:
        """Return whether the script unfreezes layers, according to its options or the types of its callbacks."""
        if self._arguments.get("options", DEFAULTS).exchange_frozen:
            return True
        # With a PEFT adapter, only the option may make the run exchange the whole base model.
        return bool(_callbacks_of_class(trainer, "BaseFinetuning")) and not has_peft_adapter(module)

    def _check_after_join(self, trainer: Any) -> None:
        """Refuse a checkpoint or a folder of another run, and warn about callbacks that average the weights."""
        if self._resumed_run:
            check_checkpoint(trainer.ckpt_path, self._resumed_run, self.learner.settings.run_id)
        for callback in trainer.checkpoint_callbacks:
            if "://" not in callback.dirpath:
                self._claim_folder(Path(callback.dirpath), trainer.ckpt_path)
        for callback in trainer.checkpoint_callbacks:
            vars(callback).pop("on_exception", None)
        if _callbacks_of_class(trainer, "StochasticWeightAveraging", "WeightAveraging"):
            note("each learner ends with its own average of the weights; the run's model file is not averaged")

    def _claim_folder(self, folder: Path, resumed: str | Path | None) -> None:
        """Mark a folder as the run's. Its files are too large to inspect, so the resumed one vouches for the rest."""
        has_resumed_here = resumed is not None and Path(resumed).resolve().parent == folder.resolve()
        has_others = not has_resumed_here and any(folder.glob("*.ckpt"))
        claim_folder(folder, self.learner.settings, has_other_checkpoints=has_others)

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        """Enter the run's current epoch."""
        if not self._is_running:
            self._patches.close()
            return
        progress = trainer.fit_loop.epoch_progress.current
        for skipped in range(trainer.current_epoch, self._epoch()):
            progress.completed = skipped
            if self._unfreezes(trainer, module):
                _replay_epoch_start(trainer, module)
        progress.processed = self._epoch()
        progress.completed = self._epoch()
        if not any(isinstance(loader, RunBatches) for loader in trainer.fit_loop._combined_loader.flattened):
            self._share_data(trainer)
        _postpone_limits(trainer, epochs=trainer.current_epoch + 1)

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, index: int) -> None:
        """Stop moving a scheduler that another callback has replaced, as stochastic weight averaging does."""
        if not self._is_running:
            return
        for config in self._followed_schedulers:
            if config not in trainer.lr_scheduler_configs:
                self.learner._schedules.release(config.scheduler)

    def _epoch(self) -> int:
        """Return the run's epoch. The last one lasts until the run is over."""
        passes = self.learner.passes + ROUNDING
        if self.learner.length.epochs:
            passes = min(passes, self.learner.length.epochs - ROUNDING)
        return int(self._first_epoch + passes / self._epoch_passes)

    def _share_data(self, trainer: Any) -> None:
        """Draw the longest loader's batches from the learner, and shuffle any others with its seed."""
        self._loader_patches.close()  # The Trainer may have replaced the loaders that were changed last time.
        combined = trainer.fit_loop._combined_loader
        longest = max(combined.flattened, key=batch_count)
        self._batches = RunBatches(self.learner, longest, trainer.accumulate_grad_batches)
        self._loader_patches.callback(self._batches.end_pass)
        ranks = (trainer.distributed_sampler_kwargs or {}).get("num_replicas", trainer.world_size)
        for index, loader in enumerate(combined.flattened):
            if loader is not longest:
                seed = self.learner.data_seed + index
                self._loader_patches.callback(reorder(loader, seed, ranks, epoch=trainer.current_epoch))
        for name in ("flattened", "limits"):
            self._loader_patches.callback(setattr, combined, name, getattr(combined, name))
        combined.flattened = [self._batches if loader is longest else loader for loader in combined.flattened]
        combined.limits = ENDLESS
        iter(trainer.fit_loop._data_fetcher)  # This makes Lightning drop its iterators over the old loaders.

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, batch: Any, index: int) -> None:
        """Report the batch. End the Trainer's epoch when the run's epoch ends, and stop when the run is over."""
        if self._early_call is not None:
            return
        if self._epochs_after_run > 0 and not self._is_running:
            return  # This is the extra epoch of stochastic weight averaging, which follows the run.
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        if loss is not None:
            loss = loss * trainer.accumulate_grad_batches  # Lightning has divided the loss by this.
        running = self.learner.step(batch_size(batch), loss)
        epoch_ends = not running or self._epoch() != trainer.current_epoch
        if epoch_ends:
            self._end_epoch(trainer, module)
        if running:
            next_batch_epoch = trainer.current_epoch + 1 if epoch_ends else trainer.current_epoch
            _postpone_limits(trainer, epochs=next_batch_epoch + 1)
        elif self._epochs_after_run and trainer.current_epoch + 1 == self._max_epochs:
            trainer.fit_loop.max_epochs += self._epochs_after_run
        else:
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = 0
            trainer.fit_loop.epoch_loop.min_steps = None

    def _end_epoch(self, trainer: Any, module: Any) -> None:
        trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
        self._batches.end_pass()
        if not module.automatic_optimization:
            return
        # Step the per-epoch schedulers that do not follow the run. Lightning would do so before this hook, but the
        # batch was not yet marked as the epoch's last.
        for config in trainer.lr_scheduler_configs:
            if config not in self._followed_schedulers and config.interval == "epoch" and not config.reduce_on_plateau:
                module.lr_scheduler_step(config.scheduler, None)

    def on_train_end(self, trainer: Any, module: Any) -> None:
        """Leave the run, if another callback ended training early, and give the Trainer its own loader back."""
        if self._early_call is not None:
            end_early_call(self._early_call)
            return
        if not self._is_running:
            for callback in trainer.checkpoint_callbacks:
                _save_at_the_end(trainer, callback)
        self._patches.close()
        if _is_out_of_time(trainer):
            self.learner.leave()
        else:
            self.learner.close()
        if self._is_attached:
            record_training_done()

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        """Leave the run."""
        if trainer.state.fn == "fit":
            mark_failure(trainer.ckpt_path, self.learner, exception)
        self._patches.close()
        if self._is_running:
            self.learner.close(exception)
            if self._is_attached:
                allow_another_training()


def _save_nothing(*args: Any, **kwargs: Any) -> None:
    """Replace a checkpoint callback's `on_exception` until the join, because its folder may be another run's."""


def attach() -> None:
    """Give the Trainer that is being created an AtollCallback if attaching is enabled, and separate its logs."""
    trainer = calling_trainer(tuple(sys.modules[name].Trainer for name in PACKAGES if name in sys.modules))
    callback = next((given for given in trainer.callbacks if isinstance(given, AtollCallback)), None)
    if callback is None and is_wanted():
        callback = AtollCallback()
        callback._is_attached = True
        # It comes first, because other callbacks may copy the model when training begins.
        trainer.callbacks = [callback, *trainer.callbacks]
    if callback is None:
        return
    if _is_a(trainer.strategy, "FSDPStrategy"):
        raise ConfigError('strategy="fsdp" uses FSDP1, which is not supported; use ModelParallelStrategy (FSDP2)')

    # Lightning creates the loggers after the callbacks, and their folders before the first hook.
    def create_loggers(create: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        del trainer._logger_connector.on_trainer_init
        create(*args, **kwargs)
        name = callback._arguments.get("name") or os.environ.get("ATOLL_NAME") or process_name()
        _separate_outputs(trainer, name)

    wrap(trainer._logger_connector, "on_trainer_init", create_loggers)


def _separate_outputs(trainer: Any, name: str) -> None:
    """Give the learner its own folders, its own runs in trackers, and its own copy of the config."""
    name_tracker_runs(name)
    for logger in trainer.loggers:
        if _is_a(logger, *FOLDER_LOGGERS):
            logger._name = own_folder(logger._name, name)
        wandb_settings = getattr(logger, "_wandb_init", {})
        for key in ("name", "id"):
            if wandb_settings.get(key):
                wandb_settings[key] = own_name(wandb_settings[key], name)
    # `setup` would be too late for these folders, because ckpt_path="last" is resolved before any hook runs.
    for callback in trainer.checkpoint_callbacks:
        if getattr(callback, "dirpath", None) and early_call() is None:
            _watch_for_hidden_checkpoint(trainer, callback)
            callback.dirpath = own_folder(callback.dirpath, name)
    _separate_requeue_checkpoints(trainer, name)
    _separate_files(trainer, name)


def _separate_files(trainer: Any, name: str) -> None:
    """Add the learner's name to the profile, the list of spikes and the config, which are outside of its folders."""
    if getattr(trainer.profiler, "filename", None):
        trainer.profiler.filename = own_name(trainer.profiler.filename, name)
    for callback in _callbacks_of_class(trainer, "SpikeDetection"):
        usual = callback.exclude_batches_path or os.path.join(trainer.default_root_dir, "skip_batches.json")
        stem, suffix = os.path.splitext(usual)
        callback.exclude_batches_path = own_name(stem, name) + suffix
    for callback in trainer.callbacks:
        if hasattr(callback, "config_filename"):  # LightningCLI would refuse a restart, because its config file exists.
            callback.overwrite = True
            if not _is_a(trainer.logger, *FOLDER_LOGGERS):
                stem, suffix = os.path.splitext(callback.config_filename)
                callback.config_filename = own_name(stem, name) + suffix


def _separate_requeue_checkpoints(trainer: Any, name: str) -> None:
    """Move the checkpoints that Lightning saves at Slurm's signal, and resumes unasked, to the learner's own folder."""
    connector = trainer._checkpoint_connector
    folder = own_folder(os.path.join(trainer.default_root_dir, "hpc"), name)
    wrap(connector, "hpc_save_path", partial(_requeue_save_path, folder))
    wrap(connector, "_select_ckpt_path", partial(_select_requeue_checkpoint, trainer, folder))


def _requeue_save_path(folder: str, save_path: Callable[[str], str], root_dir: str) -> str:
    return save_path(folder)


def _select_requeue_checkpoint(
    trainer: Any, folder: str, select: Callable[..., Any], stage: str, wanted: Any, **kwargs: Any
) -> Any:
    """Call Lightning's `select`, and let it search `folder` for a checkpoint of a requeued job."""
    if wanted not in (None, "hpc"):
        return select(stage, wanted, **kwargs)
    with patch.object(trainer, "_default_root_dir", folder):
        found = select(stage, wanted, **kwargs)
    if stage == "fit" and found is None and trainer._checkpoint_connector._hpc_resume_path:
        # A learner that would have resumed a checkpoint without Atoll must not start the run from random weights.
        hidden = select(stage, wanted, **kwargs)
        if hidden is not None:
            declare_weights(missing_weights(hidden, "load it as the model, and move it"))
    return found


def _watch_for_hidden_checkpoint(trainer: Any, callback: Any) -> None:
    """Detect a checkpoint that `ckpt_path="last"` misses because of Atoll.

    Atoll points the callback to the learner's own folder, which hides checkpoints in the script's original folder. A
    learner that should have resumed such a checkpoint must not start the run from random weights.
    """
    if not _is_a(callback, "ModelCheckpoint"):
        return
    hidden = max(callback._find_last_checkpoints(trainer), default=None)
    if hidden is not None:
        wrap(trainer._checkpoint_connector, "_select_ckpt_path", partial(_select_checkpoint, hidden))


def _select_checkpoint(hidden: str, select: Callable[..., Any], stage: str, wanted: Any, **kwargs: Any) -> Any:
    """Call Lightning's `select`. If it finds no "last" checkpoint, record that the weights in `hidden` are missing."""
    found = select(stage, wanted, **kwargs)
    if stage == "fit" and wanted == "last" and found is None:
        declare_weights(missing_weights(hidden, "load it as the model, and turn off resuming or move it"))
    return found


def _is_a(part: Any, *names: str) -> bool:
    """Test a class by its name, which is the same in both of Lightning's packages."""
    return any(kind.__name__ in names for kind in type(part).__mro__)


def _callbacks_of_class(trainer: Any, *names: str) -> list[Any]:
    return [callback for callback in trainer.callbacks if _is_a(callback, *names)]


def _has_rate_callback(trainer: Any) -> bool:
    """Return whether one of Lightning's callbacks sets the learning rate, which it does in an epoch of the run."""
    return bool(_callbacks_of_class(trainer, "StochasticWeightAveraging", "BaseFinetuning", "LearningRateFinder"))


def _has_own_accumulation(trainer: Any) -> bool:
    """Return whether something besides `accumulate_grad_batches` decides it, so that Atoll cannot divide it."""
    is_scheduled = bool(_callbacks_of_class(trainer, "GradientAccumulationScheduler"))
    return is_scheduled or _is_a(trainer.strategy, "DeepSpeedStrategy")


def _continue_numbers(trainer: Any, step: int) -> None:
    """Count steps from the learner's number on, so that the `step=` in the names of checkpoints never decreases."""
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        counts = loop.automatic_optimization.optim_progress.optimizer.step.total
    else:
        counts = loop.manual_optimization.optim_step_progress.total
    skipped = step * len(trainer.optimizers) - counts.completed
    counts.ready += skipped
    counts.completed += skipped


def _replay_epoch_start(trainer: Any, module: Any) -> None:
    """Run the hooks that can unfreeze layers, for an epoch that this learner has missed."""
    for callback in trainer.callbacks:
        is_built_in = type(callback).__module__.startswith(PACKAGES) or isinstance(callback, AtollCallback)
        if _is_a(callback, "BaseFinetuning") or not is_built_in:
            callback.on_train_epoch_start(trainer, module)
    module.on_train_epoch_start()


def _timers(trainer: Any) -> list[Any]:
    """Return the callbacks that enforce `max_time`."""
    return [timer for timer in _callbacks_of_class(trainer, "Timer") if timer.time_remaining() is not None]


def _is_out_of_time(trainer: Any) -> bool:
    """Return whether `max_time` has ended the training. As in Lightning, the clock of rank 0 decides."""
    remaining_s = [timer.time_remaining() for timer in _timers(trainer)]
    return bool(remaining_s) and trainer.strategy.broadcast(min(remaining_s) <= 0)


def _save_at_the_end(trainer: Any, callback: Any) -> None:
    """Make a `ModelCheckpoint` that saves every n steps save the merged model, whatever the last step's number."""
    if getattr(callback, "_every_n_train_steps", 0) and callback._last_global_step_saved != trainer.global_step:
        metrics = callback._monitor_candidates(trainer)
        if callback.monitor is None or callback.monitor in metrics:
            callback._save_topk_checkpoint(trainer, metrics)
        callback._save_last_checkpoint(trainer, metrics)


def _script_epochs(trainer: Any, first: int) -> int:
    """Return the epochs from `first` to `max_epochs`, or 0 if the script would reach `max_steps` sooner."""
    if trainer.max_steps > 0 and trainer.estimated_stepping_batches * len(trainer.optimizers) >= trainer.max_steps:
        return 0
    return int(max(0, trainer.max_epochs - first))


def _schedule_length(trainer: Any, config: Any, first_epoch: int) -> int | None:
    """Return how often the script would step a scheduler by itself; None if `Learner.follow` must find out."""
    if hasattr(config.scheduler, "total_steps") or not trainer.lightning_module.automatic_optimization:
        return None
    calls = trainer.estimated_stepping_batches if config.interval == "step" else _script_epochs(trainer, first_epoch)
    return math.ceil(calls / config.frequency) if 0 < calls < math.inf else None


def _postpone_limits(trainer: Any, epochs: int) -> None:
    """Raise `max_epochs` and `max_steps` just enough that the Trainer does not stop before the run does.

    The limits are not simply removed, because modules may read them.
    """
    if trainer.max_epochs != -1:
        trainer.fit_loop.max_epochs = max(trainer.max_epochs, epochs)
    if trainer.max_steps != -1:
        trainer.fit_loop.epoch_loop.max_steps = max(trainer.max_steps, trainer.global_step + 1)


def _should_validate(trainer: Any, check: Callable[[Any], bool], fetcher: Any) -> bool:
    """Return whether to validate after this batch: at the end of the run's epoch, and at `val_check_interval`."""
    loop = trainer.fit_loop.epoch_loop
    interval = trainer.val_check_interval
    if loop.batch_progress.is_last_batch and trainer.check_val_every_n_epoch is not None:
        return bool(loop._should_check_val_epoch())
    is_once_per_epoch = isinstance(interval, float) and interval == 1
    return not is_once_per_epoch and check(fetcher)
