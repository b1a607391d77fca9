"""Hugging Face Trainer as a learner: attached by `atoll run`, or with `Trainer(..., callbacks=[AtollCallback()])`."""

from __future__ import annotations

import contextlib
import json
import logging
import math
import shutil
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers import __version__ as transformers_version
from transformers.trainer_utils import get_last_checkpoint

import atoll
from atoll.common.script_state import own_folder
from atoll.errors import ConfigError
from atoll.integrations.attach import (
    attaches,
    calling_trainer,
    calls_join,
    early_stage,
    end_early_stage,
    has_trained,
    is_wanted,
    may_train_again,
    separate_output_dir,
)
from atoll.integrations.program import Program, expected_run, name_tracker_runs, own_name, wrap
from atoll.integrations.reference_model import ReferenceModel
from atoll.integrations.trainers import (
    ENDLESS,
    RUN_MARK,
    RunBatches,
    batch_size,
    check_checkpoint,
    divided,
    has_failed,
    has_schedule,
    learner_name,
    mark_failure,
    may_thaw,
    one_writer,
    resumable,
)
from atoll.learner.data.streams import batch_count
from atoll.learner.initial_weights import declare_missing_weights
from atoll.learner.pytorch.optim.undone_state import expect_rollbacks
from atoll.protocol.recipe import TINY_LR

_log = logging.getLogger("atoll")
LOGGED = ("grad_norm", "learning_rate")
"""Metrics of the Trainer that trackers receive too."""
PASS_IT = "pass it as Trainer(..., callbacks=[AtollCallback()])"
IGNORED_LABEL = -100
"""Label of tokens that are not targets."""


class AtollCallback(TrainerCallback):  # type: ignore[misc]
    """Makes a Trainer, or any subclass of it, a learner of a run.

    The run lasts for the Trainer's `num_train_epochs` or `max_steps`, unless the command line sets a length. The
    learners share the training data, epochs and the learning rate follow the run, and each learner saves to its own
    folder in `output_dir`.

    Args:
        address: The run to join. Default: the one that `atoll run` or `ATOLL_JOIN` names.
        **join_arguments: Other arguments of `atoll.join`, such as `shared=False`.
    """

    def __init__(self, address: str | None = None, **join_arguments: Any) -> None:
        self.learner: Any = None
        """The learner that `atoll.join` returned; None before training."""
        self._arguments = {"address": address, **join_arguments}
        self._trainer: Any = None
        self._resumed: str | None = None
        self._over = self._scheduler_given = False
        self._steps = self._epoch = 0
        """Steps that one learner would need for the whole run, and the epoch that the Trainer is in."""
        self._unreported: list[tuple[int | Tensor, Tensor]] = []
        """Size and loss of each batch since the last step."""
        self._metrics: dict[str, Any] = {}
        self._is_attached = False
        """Whether `atoll run` has added this callback."""

    def on_init_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Find the Trainer that is being created."""
        _check_version()
        if (trainer := calling_trainer(Trainer)) is None:
            raise ConfigError(f"AtollCallback was called without a Trainer; {PASS_IT}")
        self._take_over(trainer)

    def _take_over(self, trainer: Any) -> None:
        """Give the learner its own folder, and wrap the parts of the Trainer that have no callback event."""
        self._trainer = trainer
        args = trainer.args
        self._name = learner_name(self._arguments.get("name"))
        _separate_outputs(trainer, self._name)
        args.ignore_data_skip = True  # the run stores the position in the data
        if args.should_save:
            _set_aside_broken_checkpoints(Path(args.output_dir))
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
        """Let learners take turns in a folder that the script names itself, and show where the final model is."""
        is_shared = output_dir is not None and not Path(output_dir).is_relative_to(self._trainer.args.output_dir)
        with one_writer(Path(output_dir) if is_shared and self._trainer.args.should_save else None):
            save(output_dir, *args, **kwargs)
        if self._is_attached and self._over and self._trainer.args.should_save and not self._trainer.is_in_train:
            which = "its best checkpoint" if self._trainer.args.load_best_model_at_end else "the merged model"
            _log.warning("saved %s to %s", which, output_dir or self._trainer.args.output_dir)

    def _train(self, train: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Resume only a checkpoint of this run, if there is one. Leave the run after an error."""
        self._resumed = None
        self._accumulation = self._trainer.args.gradient_accumulation_steps
        if args and args[0] is not False:
            self._resumed = resumable(self._checkpoint(args[0]))
            args = (self._resumed, *args[1:])
        elif (wanted := kwargs.get("resume_from_checkpoint", False)) is not False:
            self._resumed = kwargs["resume_from_checkpoint"] = resumable(self._checkpoint(wanted))
        try:
            return train(*args, **kwargs)
        except BaseException as error:
            mark_failure(self._resumed, self.learner, error)
            if self.learner is not None:
                self.learner.close(error)
            raise
        finally:
            self._trainer.args.gradient_accumulation_steps = self._accumulation

    def _checkpoint(self, wanted: Any) -> str | None:
        """Return the checkpoint to resume. In the learner's own folder, this run's newest one replaces any other.

        That includes None: the script may have searched a path that Atoll could not point to the learner's folder.
        """
        folder = Path(self._trainer.args.output_dir)
        run = expected_run(self._arguments)
        is_path = wanted and wanted is not True
        if is_path and (_run_of(wanted) == run or Path(wanted).resolve().parent != folder.resolve()):
            check_checkpoint(wanted, _run_of(wanted), run)
            if not has_failed(wanted):
                return str(wanted)
            declare_missing_weights(wanted, "repair it")
        plain_checkpoint = max(folder.parent.glob("checkpoint-[0-9]*"), key=_saved_ns, default=None)
        if wanted is True and plain_checkpoint is not None:  # Without Atoll, the Trainer would continue from it.
            declare_missing_weights(plain_checkpoint, "load it as the model, and turn off resuming or move it")
        found = sorted(folder.glob("checkpoint-[0-9]*"), key=_saved_ns, reverse=True)
        own = [each for each in found if (_run_of(each) == run if run else wanted)]
        if wanted and found and not own:
            _log.warning("the checkpoints in %s are from another run, so none is resumed", folder)
        return next(map(str, filter(_is_whole, own)), None)

    def _remove_limits(self, compute: Callable[..., Any], *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """Make the Trainer's loops over epochs and batches endless. `max_steps` remains the script's length."""
        trainer = self._trainer
        self._scheduler_given = trainer.lr_scheduler is not None and not trainer._created_lr_scheduler
        _, _, *sizes, epoch_batches, max_steps = compute(*args, **kwargs)
        return ENDLESS, ENDLESS, *sizes, epoch_batches and ENDLESS, max_steps

    def _get_batch_samples(self, get: Callable[..., Any], _: Any, *args: Any, **kwargs: Any) -> Any:
        return get(self._batches, *args, **kwargs)

    def _training_step(self, step: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Record a batch. The Trainer scales its losses, so that those of one step add up to their mean."""
        size = batch_size(inputs)  # a subclass may remove items from the batch
        labels = inputs.get("labels") if isinstance(inputs, Mapping) else None
        loss = step(model, inputs, *args, **kwargs)
        self._unreported.append((size, _zero_without_targets(loss.detach(), labels)))
        return loss

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the run. The model then holds the run's parameters."""
        if self._trainer is None:
            raise ConfigError(f"AtollCallback was added too late; {PASS_IT}")
        if self._over:
            _log.warning("the run is over, so this second call of train() trains nothing; start a new run to train on")
            control.should_training_stop = True
            return
        epoch_steps = math.ceil(batch_count(loader := objects["train_dataloader"]) / self._accumulation)
        learner = self._join(args, objects["model"], objects["optimizer"], epoch_steps)
        self._batches = RunBatches(learner, loader, args.gradient_accumulation_steps)
        self._unreported = []
        self._steps = learner.length.steps or math.ceil(learner.length.epochs * epoch_steps) or state.max_steps
        self._follow_schedule(script_steps=state.max_steps)
        state.num_train_epochs = math.ceil(self._steps / (epoch_steps or self._steps))
        state.compute_steps(args, self._steps)
        self._position: int = round(self._steps * learner.progress)
        self._show_progress(state)

    def _join(self, args: TrainingArguments, model: Any, optimizer: Any, epoch_steps: int) -> Any:
        if self.learner is not None:  # the Trainer starts again, for example with a smaller batch
            self.learner.close()
        length = {"steps": args.max_steps} if args.max_steps > 0 else {"epochs": args.num_train_epochs}
        reference = ReferenceModel(self._trainer)
        callbacks = [] if args.deepspeed else self._trainer.callback_handler.callbacks
        # GRPO and its kin derive their groups from the accumulation, and DeepSpeed's engine has its own copy of it.
        generates = any(hasattr(args, name) for name in ("num_generations", "max_new_tokens", "max_completion_length"))
        generates &= not hasattr(args, "label_pad_token_id")  # older configs of DPO limit their completions too
        is_divisible = not generates and not self._trainer.is_deepspeed_enabled
        inferred = {"accumulation": self._accumulation if is_divisible else 1, "keep_lr": generates}
        in_bf16 = args.bf16 or any(each.dtype == torch.bfloat16 for each in model.parameters())
        inferred["tiny_steps"] = args.learning_rate <= TINY_LR and not in_bf16  # bf16 hides them without Atoll too
        inferred["loss_scaling"] = args.fp16 or self._trainer.accelerator.scaler is not None
        program = Program(
            length=length,
            tokenizer=self._trainer.processing_class,
            options=inferred | {"exchange_frozen": may_thaw(model, callbacks)},
            title=type(self._trainer).__name__ * (self._is_attached and args.process_index == 0),
            folder=args.output_dir,
        )
        given = {"steps_per_epoch": epoch_steps} | self._arguments | {"name": self._name}
        self.learner = program.join(atoll.join, model, optimizer, **given)
        if is_divisible:
            args.gradient_accumulation_steps = divided(self._accumulation, self.learner)
        if self._resumed:
            check_checkpoint(self._resumed, _run_of(self._resumed), self.learner.settings.run_id)
            _log.warning("resumed the optimizer, with its settings, from %s", self._resumed)
        if args.should_save and hasattr(model, "active_peft_config"):  # `atoll export --like` needs this during the run
            model.active_peft_config.save_pretrained(args.output_dir)
        reference.update(self.learner)
        return self.learner

    def _follow_schedule(self, script_steps: int) -> None:
        """Stretch a scheduler from `optimizers=` or DeepSpeed over the run. Create any other again, for its length."""
        trainer = self._trainer
        in_engine = getattr(trainer.deepspeed, "lr_scheduler", None)
        if not has_schedule(in_engine or trainer.lr_scheduler):
            return
        is_given = self._scheduler_given or in_engine is not None
        if not is_given:
            for group in trainer.optimizer.param_groups:
                group["lr"] = group.get("initial_lr", group["lr"])
            trainer.lr_scheduler = None
            trainer.create_scheduler(num_training_steps=self._steps)
            trainer.callback_handler.lr_scheduler = trainer.lr_scheduler
        total = script_steps if is_given else self._steps
        self.learner.follow(trainer.lr_scheduler, getattr(trainer.lr_scheduler, "total_steps", total))

    def on_epoch_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Enter the run's current epoch."""
        self._epoch = self.learner.epoch

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Report the step. End the Trainer's epoch when the run's epoch ends, and stop when the run is over."""
        sizes, losses = zip(*self._unreported, strict=True)
        loss = self._trainer.accelerator.reduce(sum(losses), "mean")
        skipped = getattr(objects["optimizer"], "step_was_skipped", False)
        self._over = not self.learner.step(sum(sizes), loss, skipped, metrics=self._metrics)
        self._unreported = []
        self._metrics = {}
        self._show_progress(state)
        if self.learner.length.epochs:
            self._keep_places(args, state, control)
        control.should_epoch_stop |= self.learner.epoch != self._epoch
        if self._over:
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"

    def _keep_places(self, args: TrainingArguments, state: TrainerState, control: TrainerControl) -> None:
        """Evaluate and save at the script's places in the data. The Trainer counts only this learner's steps."""
        before = self._position
        self._position = round(self._steps * self.learner.progress)

        def is_due(every: int, requested: bool, delay: float = 0) -> bool:
            by_a_callback = requested and state.global_step % every != 0
            return by_a_callback or (self._position // every > before // every and self._position >= delay)

        if args.eval_strategy == "steps":
            control.should_evaluate = is_due(state.eval_steps, control.should_evaluate, args.eval_delay)
        if args.save_strategy == "steps" and state.save_steps:
            control.should_save = is_due(state.save_steps, control.should_save)

    def _show_progress(self, state: TrainerState) -> None:
        """Show the Trainer the run's epoch and end. It must not reach `max_steps` by itself."""
        remaining = max(2, math.ceil(self._steps * (1 - self.learner.progress)))
        state.max_steps = state.global_step + (0 if self._over else remaining)
        state.epoch = round(self.learner.passes, 6)
        for callback in self._trainer.callback_handler.callbacks:
            if (bar := getattr(callback, "training_bar", None)) is not None:
                bar.total = state.max_steps

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float] | None = None,
        **_: Any,
    ) -> None:
        """Keep metrics for the next step, and correct one that the Trainer computes from the script's length."""
        self._metrics |= {name: value for name, value in (logs or {}).items() if name in LOGGED}
        if logs and "train_samples_per_second" in logs:
            step_rows = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
            logs["train_samples_per_second"] = logs["train_steps_per_second"] * step_rows

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Mark the checkpoint as this run's."""
        if args.should_save and (folder := Path(args.output_dir, f"checkpoint-{state.global_step}")).is_dir():
            (folder / RUN_MARK).write_text(self.learner.settings.run_id)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Leave the run, if another callback ended training early."""
        self._batches.end_pass()
        self.learner.close()


def attach(trainer: Any) -> None:
    """Let a new Trainer join the run when it begins to train, unless the script joins by itself."""
    callback = AtollCallback()
    callback._is_attached = True

    def parts() -> list[Any]:
        return [trainer, *(each for each in trainer.callback_handler.callbacks if each is not callback)]

    def train(inner: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not attaches(parts()):
            return inner(*args, **kwargs)
        if stage := early_stage():
            result = inner(*args, **kwargs)
            end_early_stage(stage)
            return result
        if callback._trainer is None:
            _check_version()
            trainer.add_callback(callback)
            # Its place is before the script's callbacks, which may copy the model when training begins.
            trainer.callback_handler.callbacks.insert(1, trainer.callback_handler.callbacks.pop())
            callback._take_over(trainer)
            return trainer.train(*args, **kwargs)
        try:
            result = inner(*args, **kwargs)
        except Exception:
            may_train_again()
            raise
        has_trained()
        return result

    if is_wanted() and not any(map(calls_join, parts())):
        # The constructor of a subclass may already write to the folder. A later stage expects it in the usual place.
        if trainer.train_dataset is not None and not early_stage():
            _separate_outputs(trainer, learner_name(None))
        wrap(trainer, "train", train)


def _separate_outputs(trainer: Any, name: str) -> None:
    """Give the learner its own folders, and its own runs in trackers."""
    args = trainer.args
    before = Path(trainer.args.output_dir)
    separate_output_dir(args, name)
    args.run_name = args.run_name and own_name(args.run_name, name)
    Path(args.output_dir).mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(OSError):  # ms-swift chooses its folder late, and copies this file into each checkpoint
        shutil.copy(before / "args.json", args.output_dir)
    name_tracker_runs(name)
    for callback in trainer.callback_handler.callbacks:
        if getattr(callback, "logging_dir", None):  # TensorBoard's comes from the environment
            callback.logging_dir = own_folder(callback.logging_dir, name)


def _saved_ns(checkpoint: Path) -> int:
    """Step numbers start over with a fresh optimizer, so the highest is not always the newest."""
    return (mark if (mark := checkpoint / RUN_MARK).exists() else checkpoint).stat().st_mtime_ns


def _run_of(checkpoint: str | Path) -> str:
    try:
        return Path(checkpoint, RUN_MARK).read_text()
    except OSError:
        return ""


def _check_version() -> None:
    if int(transformers_version.split(".")[0]) < 5:
        raise ConfigError(
            f"AtollCallback needs transformers 5, not {transformers_version}: pip install -U transformers"
        )


def _zero_without_targets(loss: Tensor, labels: Any) -> Tensor:
    """Return 0 for a batch whose labels are all ignored. Its mean is NaN, but the model has not diverged."""
    if not isinstance(labels, Tensor) or labels.dtype != torch.int64:
        return loss
    return torch.where(loss.isnan() & (labels == IGNORED_LABEL).all().to(loss.device, non_blocking=True), 0.0, loss)


def _set_aside_broken_checkpoints(folder: Path) -> None:
    """Move half-written checkpoints aside, so that the learner resumes from a whole one."""
    while (newest := get_last_checkpoint(folder)) and not _is_whole(Path(newest)):
        shutil.rmtree(aside := folder / "incomplete", ignore_errors=True)
        Path(newest).rename(aside)
        _log.warning("%s was not written completely, so it was moved to %s", newest, aside)


def _is_whole(checkpoint: Path) -> bool:
    """The Trainer writes its state last. Other files may be cut off too, by a power failure or when overwritten."""
    try:
        json.loads((checkpoint / "trainer_state.json").read_bytes())
        for file in checkpoint.glob("*.safetensors"):
            safe_open(file, framework="pt")
    except (FileNotFoundError, ValueError, SafetensorError):
        return False
    patterns = ("optimizer.pt", "scheduler.pt", "scaler.pt", "rng_state*.pth")
    return all(zipfile.is_zipfile(file) for pattern in patterns for file in checkpoint.glob(pattern))
