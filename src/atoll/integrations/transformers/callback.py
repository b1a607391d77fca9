"""Hugging Face Trainer as a learner: attached by `atoll run`, or with `Trainer(..., callbacks=[AtollCallback()])`."""

import contextlib
import logging
import math
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers import __version__ as transformers_version

import atoll
from atoll.common.script_state import own_folder
from atoll.errors import ConfigError
from atoll.integrations.transformers.checkpoints import (
    choose_checkpoint,
    claim_output_folder,
    highest_number,
    parents_checkpoint,
    set_aside_broken_checkpoints,
)
from atoll.integrations.transformers.reference_model import ReferenceModel
from atoll.learner.data.streams import batch_count
from atoll.learner.pytorch.optim.undone_state import expect_rollbacks
from atoll.plugin.attach import (
    allow_another_training,
    calling_trainer,
    early_call,
    end_early_call,
    is_wanted,
    record_training_done,
    separate_output_dir,
    should_attach,
)
from atoll.plugin.program import Program, expected_run, name_tracker_runs, own_name, wrap
from atoll.plugin.trainer_folders import ForkFolders, fork_folders
from atoll.plugin.trainer_recipe import accumulation_of, fetch_trainer_recipe
from atoll.plugin.trainers import (
    ENDLESS,
    RUN_MARK,
    RunBatches,
    batch_size,
    check_checkpoint,
    data_group_of,
    has_schedule,
    learner_name,
    mark_failure,
    one_writer,
    resumable,
    run_of,
)
from atoll.protocol.recipe import TINY_LR
from atoll.protocol.ticket import is_off

_log = logging.getLogger("atoll")
LOGGED = ("grad_norm", "learning_rate")
"""Metrics of the Trainer that trackers receive too."""
PASS_IT = "pass it as Trainer(..., callbacks=[AtollCallback()])"
IGNORED_LABEL = -100
"""Label of tokens that are not targets."""


class _NoCallback(TrainerCallback):  # type: ignore[misc]
    """Stands in for AtollCallback with `ATOLL_JOIN=off`."""

    learner = None


class AtollCallback(TrainerCallback):  # type: ignore[misc]
    """Makes a Trainer, or any subclass of it, a learner of a run.

    The run lasts for the Trainer's `num_train_epochs` or `max_steps`, unless the command line sets a length. The
    learners share the training data, epochs and the learning rate follow the run, and each learner saves to its own
    folder in `output_dir`.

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
        self._trainer: Any = None
        self._resumed: str | None = None
        self._is_run_over = False
        self._scheduler_given = False
        self._run_steps = 0
        """Steps that one learner would need for the whole run."""
        self._epoch = 0
        """The run's epoch when the Trainer's current one began."""
        self._unreported_batches: list[tuple[int | Tensor, Tensor]] = []
        """Size and loss of each batch since the last step."""
        self._metrics: dict[str, Any] = {}
        self._is_attached = False
        """Whether `atoll run` has added this callback."""

    def on_init_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Find the Trainer that is being created."""
        _check_version()
        trainer = calling_trainer(Trainer)
        if trainer is None:
            raise ConfigError(f"AtollCallback was called without a Trainer; {PASS_IT}")
        self._take_over(trainer)

    def _take_over(self, trainer: Any) -> None:
        """Give the learner its own folder, and wrap the parts of the Trainer that have no callback event."""
        self._trainer = trainer
        args = trainer.args
        self._name = learner_name(self._arguments.get("name"))
        self._fork = _separate_outputs(trainer, self._name, self._arguments)
        args.ignore_data_skip = True  # The run stores the position in the data.
        if args.should_save:
            set_aside_broken_checkpoints(Path(args.output_dir), expected_run(self._arguments))
        trainer.accelerator.wait_for_everyone()
        wrap(trainer, "train", self._train)
        wrap(trainer, "set_initial_training_values", self._remove_limits)
        wrap(trainer, "get_batch_samples", self._get_batch_samples)
        wrap(trainer, "training_step", self._training_step)
        wrap(trainer, "_load_optimizer_and_scheduler", self._load_optimizer)
        wrap(trainer, "save_model", self._save_model)
        wrap(trainer, "_get_learning_rate", lambda get: get() * getattr(self.learner, "lr_factor", 1))

    def _load_optimizer(self, load: Callable[..., None], checkpoint: str | None) -> None:
        if checkpoint:
            expect_rollbacks([self._trainer.optimizer], checkpoint)
        load(checkpoint)

    def _save_model(self, save: Callable[..., Any], output_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        """Save the model, and log where the final model is. A folder that learners share is locked meanwhile."""
        settings = self._trainer.args
        is_shared = output_dir is not None and not Path(output_dir).is_relative_to(settings.output_dir)
        with one_writer(Path(output_dir) if is_shared and settings.should_save else None):
            save(output_dir, *args, **kwargs)
        is_final = self._is_run_over and not self._trainer.is_in_train
        if is_final and self._is_attached and settings.should_save:
            which = "its best checkpoint" if settings.load_best_model_at_end else "the merged model"
            _log.warning("saved %s to %s", which, output_dir or settings.output_dir)

    def _train(self, train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Resume only a checkpoint of this run, if there is one. Leave the run after an error."""
        self._resumed = None
        self._inherited = None
        self._accumulation = self._trainer.args.gradient_accumulation_steps
        if args and args[0] is not False:
            self._resumed = self._checkpoint_to_resume(args[0])
            args = (self._resumed, *args[1:])
        elif kwargs.get("resume_from_checkpoint", False) is not False:
            self._resumed = self._checkpoint_to_resume(kwargs["resume_from_checkpoint"])
            kwargs["resume_from_checkpoint"] = self._resumed
        try:
            return train(*args, **kwargs)
        except BaseException as error:
            mark_failure(self._resumed or self._inherited, self.learner, error)
            if self.learner is not None:
                self.learner.close(error)
            raise
        finally:
            self._trainer.args.gradient_accumulation_steps = self._accumulation

    def _checkpoint_to_resume(self, wanted: Any) -> str | None:
        folder = Path(self._trainer.args.output_dir)
        run = expected_run(self._arguments)
        if self._fork is not None:
            run = self._fork.run_id
            if wanted is True or _is_inside(wanted, self._fork.usual):
                wanted = None  # The usual folder has only the parent's checkpoints, so take the fork's newest.
        checkpoint: str | None = resumable(choose_checkpoint(wanted, folder, run))
        return checkpoint

    def _remove_limits(self, compute: Callable[..., Any], *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Make the Trainer's loops over epochs and batches endless. `max_steps` remains the script's length."""
        trainer = self._trainer
        self._scheduler_given = trainer.lr_scheduler is not None and not trainer._created_lr_scheduler
        _, _, *sizes, epoch_batches, max_steps = compute(*args, **kwargs)
        if epoch_batches:
            epoch_batches = ENDLESS
        return ENDLESS, ENDLESS, *sizes, epoch_batches, max_steps

    def _get_batch_samples(self, get: Callable[..., Any], _: Any, *args: Any, **kwargs: Any) -> Any:
        return get(self._batches, *args, **kwargs)

    def _training_step(self, step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Train on a batch, and record its size and loss.

        The losses are scaled, so their sum is the step's mean loss.
        """
        size = batch_size(inputs)  # This comes first, because a subclass may remove items from the batch.
        labels = inputs.get("labels") if isinstance(inputs, Mapping) else None
        loss = step(model, inputs, *args, **kwargs)
        self._unreported_batches.append((size, _zero_without_targets(loss.detach(), labels)))
        return loss

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the run. The model then holds the run's parameters."""
        if self._trainer is None:
            raise ConfigError(f"AtollCallback was added too late; {PASS_IT}")
        if self._is_run_over:
            _log.warning("the run is over, so this second call of train() trains nothing; start a new run to train on")
            control.should_training_stop = True
            return
        loader = objects["train_dataloader"]
        epoch_steps = math.ceil(batch_count(loader) / self._accumulation)
        self._load_parents_optimizer()
        learner = self._join(args, objects["model"], objects["optimizer"], loader, epoch_steps)
        self._continue_numbers(state)
        self._batches = RunBatches(learner, loader, args.gradient_accumulation_steps)
        self._unreported_batches = []
        self._run_steps = learner.length.steps or math.ceil(learner.length.epochs * epoch_steps) or state.max_steps
        self._follow_schedule(script_steps=state.max_steps)
        state.num_train_epochs = math.ceil(self._run_steps / (epoch_steps or self._run_steps))
        state.compute_steps(args, self._run_steps)
        self._position: int = round(self._run_steps * learner.progress)
        """The step at which one learner would be, at the run's progress."""
        self._show_progress(state)

    def _load_parents_optimizer(self) -> None:
        """Give a fork that has not saved yet its parent's optimizer, but not its best checkpoint or its patience."""
        if self._fork is None or self._trainer.is_deepspeed_enabled:  # DeepSpeed loads only whole checkpoints.
            return
        self._inherited = resumable(parents_checkpoint(self._fork))
        if self._inherited is not None:
            self._trainer._load_optimizer_and_scheduler(self._inherited)

    def _join(self, args: TrainingArguments, model: Any, optimizer: Any, loader: Any, epoch_steps: int) -> Any:
        if self.learner is not None:  # The Trainer starts again, for example with a smaller batch.
            self.learner.close()
        reference = ReferenceModel(self._trainer)
        # The accumulation must stay as it is for trainers like GRPO, which derive their groups from it, and for
        # DeepSpeed, whose engine has its own copy of the setting.
        can_divide = not _generates_text(args) and not self._trainer.is_deepspeed_enabled
        recipe = fetch_trainer_recipe(loader, self._accumulation, self._arguments) if can_divide else None
        program = Program(
            length={"steps": args.max_steps} if args.max_steps > 0 else {"epochs": args.num_train_epochs},
            trainer_recipe=recipe,
            tokenizer=self._trainer.processing_class,
            options=self._infer_options(args, model, can_divide=can_divide),
            title=type(self._trainer).__name__,
            announces=self._is_attached and args.process_index == 0,
            folder=args.output_dir,
        )
        resumed_step = max(self._trainer.state.global_step, highest_number(Path(args.output_dir)))
        arguments = {
            "steps_per_epoch": epoch_steps,
            "resumed_step": resumed_step,
            "data_group": data_group_of(self._trainer.accelerator),
            **self._arguments,
            "name": self._name,
        }
        self.learner = program.join(atoll.join, model, optimizer, **arguments)
        claim_output_folder(Path(args.output_dir), self.learner.settings)
        if can_divide:
            args.gradient_accumulation_steps = accumulation_of(self.learner, self._accumulation, recipe)
        if self._resumed:
            check_checkpoint(self._resumed, run_of(self._resumed), self.learner.settings.run_id)
            _log.warning("resumed the optimizer, with its settings, from %s", self._resumed)
        if args.should_save and hasattr(model, "active_peft_config"):  # `atoll export --like` needs it during the run.
            model.active_peft_config.save_pretrained(args.output_dir)
        reference.update(self.learner)
        return self.learner

    def _continue_numbers(self, state: TrainerState) -> None:
        """Count steps from the learner's number on, so that `get_last_checkpoint` finds the next checkpoint."""
        step = self.learner.checkpoint_step
        state.global_step = step
        self._trainer._initial_global_step = step
        self._trainer._globalstep_last_logged = step

    def _infer_options(self, args: TrainingArguments, model: Any, *, can_divide: bool) -> dict[str, Any]:
        """Return the fields of `JoinOptions` that follow from the Trainer's settings."""
        is_bf16 = args.bf16 or any(parameter.dtype == torch.bfloat16 for parameter in model.parameters())
        return {
            "accumulation": self._accumulation if can_divide else 1,
            "keep_lr": _generates_text(args),
            "tiny_steps": args.learning_rate <= TINY_LR and not is_bf16,  # bf16 loses such steps without Atoll too.
        }

    def _follow_schedule(self, script_steps: int) -> None:
        """Make the scheduler follow the run.

        A scheduler that the Trainer has created is created again for the run's length. A scheduler from `optimizers=`
        or DeepSpeed is stretched over the run instead.
        """
        trainer = self._trainer
        deepspeed_scheduler = getattr(trainer.deepspeed, "lr_scheduler", None)
        if not has_schedule(deepspeed_scheduler or trainer.lr_scheduler):
            return
        is_given = self._scheduler_given or deepspeed_scheduler is not None
        if not is_given:
            for group in trainer.optimizer.param_groups:
                group["lr"] = group.get("initial_lr", group["lr"])
            trainer.lr_scheduler = None
            trainer.create_scheduler(num_training_steps=self._run_steps)
            trainer.callback_handler.lr_scheduler = trainer.lr_scheduler
        total = script_steps if is_given else self._run_steps
        self.learner.follow(trainer.lr_scheduler, getattr(trainer.lr_scheduler, "total_steps", total))

    def on_epoch_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Enter the run's current epoch."""
        self._epoch = self.learner.epoch

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Report the step. End the Trainer's epoch when the run's epoch ends, and stop when the run is over."""
        sizes, losses = zip(*self._unreported_batches, strict=True)
        loss = self._trainer.accelerator.reduce(sum(losses), "mean")
        skipped = getattr(objects["optimizer"], "step_was_skipped", False)
        running = self.learner.step(sum(sizes), loss, skipped, metrics=self._metrics)
        self._is_run_over = not running
        self._unreported_batches = []
        self._metrics = {}
        self._show_progress(state)
        if self.learner.length.epochs:
            self._schedule_by_progress(args, state, control)
        control.should_epoch_stop |= self.learner.epoch != self._epoch
        if self._is_run_over:
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"

    def _schedule_by_progress(self, args: TrainingArguments, state: TrainerState, control: TrainerControl) -> None:
        """Evaluate and save as often per epoch as the script would alone. The Trainer counts only its own steps."""
        before = self._position
        self._position = round(self._run_steps * self.learner.progress)

        def is_due(every: int, requested: bool, delay: float = 0) -> bool:
            # The Trainer requests only at multiples of `every`, so any other request comes from a callback.
            by_a_callback = requested and state.global_step % every != 0
            has_passed_multiple = self._position // every > before // every
            return by_a_callback or (has_passed_multiple and self._position >= delay)

        if args.eval_strategy == "steps":
            control.should_evaluate = is_due(state.eval_steps, control.should_evaluate, args.eval_delay)
        if args.save_strategy == "steps" and state.save_steps:
            control.should_save = is_due(state.save_steps, control.should_save)

    def _show_progress(self, state: TrainerState) -> None:
        """Update the Trainer's epoch, `max_steps` and progress bar from the run's progress.

        Until the run is over, `max_steps` stays at least two steps ahead, so that the next step does not stop the
        Trainer.
        """
        remaining = max(2, math.ceil(self._run_steps * (1 - self.learner.progress)))
        state.max_steps = state.global_step + (0 if self._is_run_over else remaining)
        state.epoch = round(self.learner.passes, 6)
        for callback in self._trainer.callback_handler.callbacks:
            bar = getattr(callback, "training_bar", None)
            if bar is not None:
                bar.total = state.max_steps

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float] | None = None,
        **_: Any,
    ) -> None:
        """Keep metrics for the next step, and correct the samples per second, which assume the script's own length."""
        self._metrics |= {name: value for name, value in (logs or {}).items() if name in LOGGED}
        if logs and "train_samples_per_second" in logs:
            step_rows = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
            logs["train_samples_per_second"] = logs["train_steps_per_second"] * step_rows

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Mark the checkpoint as this run's."""
        folder = Path(args.output_dir, f"checkpoint-{state.global_step}")
        if args.should_save and folder.is_dir():
            (folder / RUN_MARK).write_text(self.learner.settings.run_id)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Leave the run, if another callback ended training early."""
        self._batches.end_pass()
        self.learner.close()


def attach(trainer: Any) -> None:
    """Let a new Trainer join the run when it begins to train, unless it has an AtollCallback."""
    callback = AtollCallback()
    callback._is_attached = True

    def has_own_callback() -> bool:
        others = [other for other in trainer.callback_handler.callbacks if other is not callback]
        return any(isinstance(other, AtollCallback) for other in others)

    def train(inner: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if has_own_callback() or not should_attach():
            return inner(*args, **kwargs)
        call_number = early_call()
        if call_number is not None:
            result = inner(*args, **kwargs)
            end_early_call(call_number)
            return result
        if callback._trainer is None:
            _check_version()
            trainer.add_callback(callback)
            # Move it right behind the Trainer's own flow callback, which is first. It must come before the script's
            # callbacks, which may copy the model when training begins.
            callbacks = trainer.callback_handler.callbacks
            callbacks.insert(1, callbacks.pop())
            callback._take_over(trainer)
            # Call again, now through the wrappers that `_take_over` has just installed.
            return trainer.train(*args, **kwargs)
        try:
            result = inner(*args, **kwargs)
        except Exception:
            allow_another_training()
            raise
        record_training_done()
        return result

    if is_wanted() and not has_own_callback():
        # The folder changes now, because a subclass's constructor may write to it. An early call keeps the script's
        # folder, where the next call will look for its result.
        if trainer.train_dataset is not None and early_call() is None:
            _separate_outputs(trainer, learner_name(None), {})
        wrap(trainer, "train", train)


def _separate_outputs(trainer: Any, name: str, given: Mapping[str, Any]) -> ForkFolders | None:
    """Give the learner its own folders, and its own runs in trackers.

    Returns the folders of a fork that has found another run in its usual one.
    """
    args = trainer.args
    before = Path(trainer.args.output_dir)
    separate_output_dir(args, name)
    fork = fork_folders(Path(args.output_dir), given)
    if fork is not None:
        args.output_dir = str(fork.own)
    if args.run_name:
        args.run_name = own_name(args.run_name, name)
    Path(args.output_dir).mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(OSError):  # ms-swift has already written this file, and copies it into each checkpoint.
        shutil.copy(before / "args.json", args.output_dir)
    name_tracker_runs(name)
    for callback in trainer.callback_handler.callbacks:
        if getattr(callback, "logging_dir", None):  # TensorBoard's callback has read its folder from the environment.
            callback.logging_dir = own_folder(callback.logging_dir, name)
    return fork


def _is_inside(checkpoint: Any, folder: Path) -> bool:
    return isinstance(checkpoint, str | Path) and Path(checkpoint).resolve().parent == folder.resolve()


def _generates_text(args: TrainingArguments) -> bool:
    """Return whether these are the arguments of online reinforcement learning, such as GRPO's."""
    limits_completions = any(
        hasattr(args, name) for name in ("num_generations", "max_new_tokens", "max_completion_length")
    )
    is_dpo = hasattr(args, "label_pad_token_id")  # Its older configs limit their completions too.
    return limits_completions and not is_dpo


def _check_version() -> None:
    if int(transformers_version.split(".")[0]) < 5:
        raise ConfigError(
            f"AtollCallback needs transformers 5, not {transformers_version}: pip install -U transformers"
        )


def _zero_without_targets(loss: Tensor, labels: Any) -> Tensor:
    """Return 0 for a batch whose labels are all ignored. Its mean is NaN, but the model has not diverged."""
    if not isinstance(labels, Tensor) or labels.dtype != torch.int64:
        return loss
    has_no_targets = (labels == IGNORED_LABEL).all().to(loss.device, non_blocking=True)
    return torch.where(loss.isnan() & has_no_targets, 0.0, loss)
