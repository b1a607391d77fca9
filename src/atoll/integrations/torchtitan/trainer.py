"""Wraps the methods of torchtitan's Trainer and its engine, so that their loop follows the run."""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

import torch
from torchtitan.components.checkpointer import DATALOADER
from torchtitan.components.data.loader import DataloaderExhaustedError
from torchtitan.trainer import Trainer

import atoll
from atoll.common.script_state import own_folder
from atoll.errors import ConfigError, DataError
from atoll.integrations.attach import record_training_done, should_attach
from atoll.integrations.config_recipe import BatchShare
from atoll.integrations.program import Program, expected_run, name_tracker_runs, shares_data, wrap
from atoll.integrations.torchtitan.batch import data_ranks, divide_batch
from atoll.integrations.torchtitan.data import shared_loader
from atoll.integrations.torchtitan.settings import settings_of
from atoll.integrations.trainers import highest, learner_name, mark_checkpoint_on_failure, resumable
from atoll.learner.initial_weights import declare_loaded_weights, declare_missing_weights, declare_random_weights
from atoll.learner.pytorch.optim.undone_state import expect_rollbacks
from atoll.learner.pytorch.parallel.parallelism import place_in
from atoll.protocol.model_settings import HINT, VALUE_LENGTH_MAX


def patch_trainer() -> None:
    """Make each new Trainer a learner, unless it calls `atoll.join` by itself."""
    create = Trainer.__init__

    def create_learner(trainer: Any, config: Any) -> None:
        if config.create_seed_checkpoint or not should_attach([trainer]):
            create(trainer, config)
            return
        if config.optim.enable_cuda_graph:
            raise ConfigError("optim.enable_cuda_graph=True hides the weight decay from Atoll; set it to False")
        plain_folder = None
        if config.checkpointer is not None:
            plain_folder = os.path.join(config.dump_folder, config.checkpointer.folder)
        _separate_outputs(config, learner_name(None))
        share = _create_with_share(create, trainer, config)
        _declare_weights(trainer, plain_folder)
        TitanLoop(trainer, share)

    Trainer.__init__ = create_learner


def _create_with_share(create: Callable[[Any, Any], None], trainer: Any, config: Any) -> BatchShare | None:
    """Run the Trainer's constructor, and divide its batch once the engine has connected the ranks."""
    engine_class = trainer.engine_cls
    share = None

    def create_engine(*args: Any, **kwargs: Any) -> Any:
        nonlocal share
        engine = engine_class(*args, **kwargs)
        share = divide_batch(config, engine.parallelism_context)
        return engine

    with patch.object(trainer, "engine_cls", create_engine):
        create(trainer, config)
    return share


def _separate_outputs(config: Any, name: str) -> None:
    """Give each learner and each run its own folder, because torchtitan resumes any checkpoint that it finds there."""
    name_tracker_runs(name)
    config.dump_folder = own_folder(config.dump_folder, name)
    checkpointing = config.checkpointer
    if checkpointing is not None:
        # A relative folder is inside `dump_folder`, which has the learner's name already.
        is_elsewhere = os.path.isabs(checkpointing.folder) or "://" in checkpointing.folder
        checkpointing.folder = os.path.join(checkpointing.folder, name if is_elsewhere else "", expected_run({}))


def _declare_weights(trainer: Any, plain_folder: str | None) -> None:
    """Declare where the weights come from. Without Atoll, torchtitan would resume a checkpoint in `plain_folder`."""
    checkpointing = trainer.config.checkpointer
    if checkpointing is None:
        declare_random_weights()
        return
    if (
        checkpointing.initial_load_path or checkpointing.initial_load_in_hf
    ):  # torchtitan itself fails if these are missing.
        declare_loaded_weights(checkpointing.initial_load_path or trainer.config.hf_assets_path)
        return
    step = trainer.engine.checkpointer._find_load_step(plain_folder)
    if step > 0:
        remedy = "set checkpointer.initial_load_path to it; to train from random weights, use another dump_folder"
        declare_missing_weights(f"{plain_folder}/step-{step}", remedy)
    else:
        declare_random_weights()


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
    name = f"{given.module}:{given.config}"
    return name if len(ascii(name)) <= VALUE_LENGTH_MAX else "MODULE:CONFIG"


class TitanLoop:
    """A Trainer as a learner. torchtitan's step counter keeps counting this learner's own steps."""

    def __init__(self, trainer: Any, share: BatchShare | None) -> None:
        self._share = share
        self._trainer = trainer
        engine = trainer.engine
        self._engine = engine
        self._learner: Any = None
        self._loader = trainer.dataloader
        self._resumed: str | None = None
        self._cleanup = contextlib.ExitStack()
        wrap(trainer, "train", self._train)
        wrap(trainer, "train_step", _raise_data_errors)
        wrap(trainer, "microbatch_generator", self._microbatches)
        wrap(trainer, "should_continue_training", lambda _: self._learner.running)
        wrap(engine, "load_checkpoint", self._resume_and_join)
        wrap(engine, "forward_backward", self._forward_backward)
        wrap(engine, "optim_step", self._optim_step)
        wrap(engine, "save_checkpoint", lambda save, **_: save(last_step=not self._learner.running))
        if trainer.config.validator is not None:
            wrap(trainer.validator, "should_validate", lambda is_due, step: is_due(step) or not self._learner.running)

    def _train(self, train: Callable[[], None]) -> None:
        with self._cleanup:
            train()
            self._learner.leave()  # If the run is not over, torchtitan has caught a `sys.exit(0)`.
        record_training_done()

    def _resume_and_join(self, load: Callable[[], bool]) -> bool:
        """Load any checkpoint, join the run, and make the schedulers follow it. Returns the result of `load`."""
        engine = self._engine
        optim = self._engine.optim
        config = self._trainer.config
        loaded = config.checkpointer is not None and self._resume(load)
        for optimizer in optim.optimizers:
            if type(optimizer).__name__ == "DistMuon":
                optimizer.decoupled_weight_decay = True
        layout = engine.parallelism_context
        steps = config.training.steps
        data_group = layout.get_mesh("dp") if layout.dp_enabled else torch.distributed.new_subgroups(1)[0]
        if shares_data():  # Indexing may take long, so it comes before the run expects steps.
            self._loader = shared_loader(self._trainer, place_in("data_group", data_group))
        model = engine.model_parts if layout.pp_enabled else engine.model_parts[0]
        program = Program(
            length={"steps": steps},
            recipe=None if self._share is None else self._share.recipe,
            tokenizer=self._trainer.tokenizer,
            settings={HINT: _recipe_name()} | settings_of(config.model),
            title="torchtitan",
            announces=torch.distributed.get_rank() == 0,
            folder=config.dump_folder,
        )
        learner = program.join(atoll.join, model, list(optim.optimizers), data_group=data_group)
        self._learner = self._cleanup.enter_context(learner)
        self._cleanup.enter_context(mark_checkpoint_on_failure(self._resumed, lambda: learner))
        for scheduler in optim.lr_schedulers:
            learner.follow(scheduler, steps)
        wrap(optim.lr_schedulers, "get_metrics", self._real_lrs)
        if optim.ema is not None and not self._resumed:
            optim.ema.load_state_dict({})  # An empty state restarts the average from the model, which is the run's now.
        return loaded

    def _real_lrs(self, get_lrs: Callable[[], dict[str, float]]) -> dict[str, float]:
        return {key: lr * self._learner.lr_factor for key, lr in get_lrs().items()}

    def _resume(self, load: Callable[[], bool]) -> bool:
        """Load the newest checkpoint, unless an earlier start has failed with it."""
        checkpointer = self._engine.checkpointer
        if shares_data():  # The run stores the position in shared data.
            checkpointer.states[DATALOADER] = {}
        step = checkpointer._find_load_step()
        self._resumed = resumable(os.path.join(checkpointer.folder, f"step-{step}") if step >= 0 else None)
        if self._resumed:
            expect_rollbacks(list(self._engine.optim.optimizers), self._resumed)
            with mark_checkpoint_on_failure(self._resumed):
                return load()
        # Hiding the checkpoints makes torchtitan do its initial load, which frozen weights still need.
        with patch.object(checkpointer, "_find_load_step", lambda: -1):
            loaded = load()
        # Continue the step count of the skipped checkpoint, so that the next checkpoint gets the highest number.
        [skipped_step] = highest(step)
        self._engine.num_completed_steps = max(self._engine.num_completed_steps, skipped_step)
        return loaded

    def _microbatches(self, generate: Callable[[Any], Iterator[Any]], _: Any) -> Iterator[Any]:
        batches = self._learner.batches(self._loader)
        self._cleanup.callback(batches.close)
        return generate(batches)

    def _forward_backward(self, compute: Callable[..., Any], **step: Any) -> Any:
        """Run the forward and backward passes, and record this rank's tokens and its mean loss per token."""
        result = compute(**step)
        engine = self._engine
        layout = engine.parallelism_context
        if self._share is None:
            batches = (batch for group in step["microbatch_groups"] for batch in group)
            self._tokens = sum(int(batch.loss_token_counts.flatten()[0]) for batch in batches)
            site_tokens = step["global_loss_token_counts"].flatten()[0]
        else:  # A recipe also counts padding and masked tokens.
            site_tokens = self._share.batch.tokens
            self._tokens = site_tokens // data_ranks(layout)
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
