"""Wraps the methods of torchtitan's Trainer and its engine, so that their loop follows the run."""

import argparse
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torchtitan.components.checkpointer import DATALOADER
from torchtitan.components.data.loader import DataloaderExhaustedError
from torchtitan.trainer import Trainer

from atoll.errors import ConfigError, DataError
from atoll.integrations.torchtitan.batch import divide_batch
from atoll.integrations.torchtitan.data import shared_loader
from atoll.integrations.torchtitan.first_load import load_first_checkpoint
from atoll.integrations.torchtitan.settings import settings_of
from atoll.plugin import TorchJob, random_weights, refuse, should_attach, wrap
from atoll.plugin.trainers import highest

UNTESTED_SETTINGS = ("dataloader.balancer", "checkpointer.model_param_checkpoint_type_map")
"""Modes that Atoll refuses, because they are not tested with it."""


def patch_trainer() -> None:
    """Make each new Trainer a learner."""
    wrap(Trainer, "__init__", _create_learner)


def _create_learner(create: Callable[[Any, Any], None], trainer: Any, config: Any) -> None:
    if config.create_seed_checkpoint or not should_attach():
        create(trainer, config)
        return
    _refuse_unsupported(config)
    job = TorchJob("torchtitan")
    plain_folder = None
    if config.checkpointer is not None:
        plain_folder = os.path.join(config.dump_folder, config.checkpointer.folder)
    _separate_outputs(job, config)
    with patch.object(trainer, "engine_cls", partial(_create_engine, trainer.engine_cls, job, config)):
        create(trainer, config)
    TitanLoop(job, trainer, plain_folder)


def _refuse_unsupported(config: Any) -> None:
    if config.optim.enable_accelerator_graph:
        raise ConfigError("optim.enable_accelerator_graph=True hides the weight decay from Atoll; set it to False")
    refuse("torchtitan", {path: _read_setting(config, path) for path in UNTESTED_SETTINGS})


def _read_setting(config: Any, path: str) -> object:
    """Return a setting; None if the recipe has no such part, or one of another class."""
    part, _, name = path.partition(".")
    return getattr(getattr(config, part), name, None)


def _create_engine(engine_class: Any, job: TorchJob, config: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Create the Trainer's engine, which connects the ranks, and then divide the batch."""
    engine = engine_class(*args, **kwargs)
    divide_batch(job, config, engine)
    return engine


def _separate_outputs(job: TorchJob, config: Any) -> None:
    """Give each learner and each run its own folder, because torchtitan resumes any checkpoint that it finds there."""
    config.dump_folder = job.own_folder(config.dump_folder)
    checkpointing = config.checkpointer
    if checkpointing is not None:
        # A relative folder is inside `dump_folder`, which has the learner's name already.
        is_elsewhere = os.path.isabs(checkpointing.folder) or "://" in checkpointing.folder
        checkpointing.folder = os.path.join(checkpointing.folder, job.name if is_elsewhere else "", job.run_id)


def _raise_data_errors(train_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Turn the end of the data into an error. torchtitan would only log it, and report success."""
    try:
        return train_step(*args, **kwargs)
    except DataloaderExhaustedError:
        raise DataError("torchtitan ran out of data before the end of the run; let its data set repeat") from None


def _recipe_name() -> str:
    """Return the value of `atoll export --like` for this job."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for option in ("module", "config"):
        parser.add_argument(f"--{option}", nargs="?", default=option.upper())
    given, _ = parser.parse_known_args()
    return f"{given.module}:{given.config}"


class TitanLoop:
    """A Trainer as a learner. torchtitan's step counter follows `learner.checkpoint_step`.

    `plain_folder` is where torchtitan keeps its checkpoints without Atoll; None if it has no checkpointer.
    """

    def __init__(self, job: TorchJob, trainer: Any, plain_folder: str | None) -> None:
        self._job = job
        self._plain_folder = plain_folder
        self._weights = random_weights()
        self._trainer = trainer
        engine = trainer.engine
        self._engine = engine
        self._learner: Any = None
        self._loader = trainer.dataloader
        self._has_own_average = False
        """Whether a checkpoint of this run was loaded. A parent's moving average may be from after the fork."""
        self._newest_step = 0
        """Number of the newest checkpoint, whether or not it is loaded."""
        wrap(trainer, "train", self._train)
        wrap(trainer, "train_step", _raise_data_errors)
        wrap(trainer, "train_step", self._train_step)
        wrap(trainer, "microbatch_generator", self._microbatches)
        wrap(trainer, "should_continue_training", lambda _: self._learner.running)
        wrap(engine, "load_checkpoint", self._resume_and_join)
        wrap(engine, "forward_backward", self._forward_backward)
        wrap(engine, "optim_step", self._optim_step)
        wrap(engine, "save_checkpoint", self._save)
        wrap(engine, "state_dict", self._train_state)
        if trainer.config.validator is not None:
            wrap(trainer.validator, "should_validate", lambda is_due, step: is_due(step) or not self._learner.running)

    def _train(self, train: Callable[[], None]) -> None:
        with self._job:
            train()

    def _resume_and_join(self, load: Callable[[], bool]) -> bool:
        """Load any checkpoint, join the run, and make the schedulers follow it. Returns the result of `load`."""
        engine = self._engine
        optim = self._engine.optim
        config = self._trainer.config
        for optimizer in optim.optimizers:
            if type(optimizer).__name__ == "DistMuon":
                optimizer.decoupled_weight_decay = True
        layout = engine.parallelism_context
        steps = config.training.steps
        data_group = layout.get_mesh("dp") if layout.dp_enabled else torch.distributed.new_subgroups(1)[0]
        if self._job.shares_data:  # Indexing comes first: it may take long, and its errors are not the checkpoint's.
            self._loader = shared_loader(self._trainer, data_group)
        loaded = config.checkpointer is not None and self._resume(load)
        model = engine.model_parts if layout.pp_enabled else engine.model_parts[0]
        self._learner = self._job.join(
            model,
            list(optim.optimizers),
            steps=steps,
            weights=self._weights,
            settings=settings_of(config.model),
            tokenizer=self._trainer.tokenizer,
            like=_recipe_name(),
            folder=config.dump_folder,
            data_group=data_group,
            resumed_step=self._newest_step,
        )
        engine.num_completed_steps = self._learner.checkpoint_step
        for scheduler in optim.lr_schedulers:
            self._learner.follow(scheduler, steps)
        wrap(optim.lr_schedulers, "get_metrics", self._real_lrs)
        if optim.ema is not None and not self._has_own_average:
            optim.ema.load_state_dict({})  # An empty state restarts the average from the model, which is the run's now.
        return loaded

    def _real_lrs(self, get_lrs: Callable[[], dict[str, float]]) -> dict[str, float]:
        return {key: lr * self._learner.lr_factor for key, lr in get_lrs().items()}

    def _resume(self, load: Callable[[], bool]) -> bool:
        """Load the newest checkpoint, unless an earlier start has failed with it."""
        checkpointer = self._engine.checkpointer
        if self._job.shares_data:  # The run stores the position in shared data.
            checkpointer.states[DATALOADER] = {}
        folder = self._folder_to_resume()
        step = checkpointer._find_load_step(folder)
        self._newest_step = max(0, step)
        newest = os.path.join(folder, f"step-{step}") if step >= 0 else None
        if self._job.should_resume(newest, list(self._engine.optim.optimizers)):
            self._has_own_average = folder == checkpointer.folder
            with patch.object(checkpointer, "folder", folder):
                return load()
        assert self._plain_folder is not None
        self._weights, has_loaded = load_first_checkpoint(self._job, self._trainer, self._plain_folder, load)
        if self._weights.can_be_adopted and self._job.should_adopt():
            self._newest_step = max(self._newest_step, self._weights.step)
        return has_loaded

    def _folder_to_resume(self) -> str:
        """Return the learner's own folder or, in a fork that has not saved yet, its parent's."""
        checkpointer = self._engine.checkpointer
        own_folder: str = checkpointer.folder
        [own_step] = highest(checkpointer._find_load_step())
        if own_step >= 0:
            return own_folder
        return self._job.parent_folder(own_folder) or own_folder

    def _save(self, save: Callable[..., bool], **_: Any) -> bool:
        """Save if it is due. The last checkpoint keeps the optimizer, because any run may be continued."""
        is_last = not self._learner.running
        checkpointer = getattr(self._engine, "checkpointer", None)
        if is_last and checkpointer is not None and not checkpointer.last_save_in_hf:
            checkpointer.last_save_model_only = False
        return save(last_step=is_last)

    def _train_state(self, get_state: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Store the step of the recipe, from which plain torchtitan can continue. Only the folder has our number."""
        state = get_state()
        return state if self._learner is None else state | {"step": self._learner.recipe_step}

    def _train_step(self, train_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._job.batch is not None:
            self._trainer.gradient_accumulation_steps = self._learner.accumulation
        return train_step(*args, **kwargs)

    def _microbatches(self, generate: Callable[[Any], Iterator[Any]], _: Any) -> Iterator[Any]:
        return generate(self._job.batches(self._loader))

    def _forward_backward(self, compute: Callable[..., Any], **step: Any) -> Any:
        """Run the forward and backward passes, and record this rank's tokens and its mean loss per token."""
        result = compute(**step)
        engine = self._engine
        layout = engine.parallelism_context
        batches = (batch for group in step["microbatch_groups"] for batch in group)
        self._tokens = sum(int(batch.loss_token_counts.flatten()[0]) for batch in batches)
        site_tokens = step["global_loss_token_counts"].flatten()[0]
        # torchtitan divides this rank's summed loss by the tokens of all ranks, so rescale it to this rank's tokens.
        # With context parallelism, each of `cp` ranks has only a part of the sum. Atoll averages over these ranks, so
        # the loss is also multiplied by `cp`.
        scale = site_tokens * layout.cp / max(1, self._tokens)
        self._loss = result.loss * scale if engine.pp_has_last_stage else None
        return result

    def _optim_step(self, optimizer_step: Callable[[], Any]) -> Any:
        grad_norm = optimizer_step()
        self._learner.step(self._tokens, self._loss, metrics={"grad_norm": grad_norm})
        return grad_norm
