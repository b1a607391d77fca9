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
from atoll.integrations.attach import attaches, has_trained
from atoll.integrations.program import Program, expected_run, name_tracker_runs, shares_data, wrap
from atoll.integrations.torchtitan.data import shared_loader
from atoll.integrations.torchtitan.settings import settings_of
from atoll.integrations.trainers import blaming, highest, learner_name, resumable
from atoll.learner.initial_weights import declare_loaded_weights, declare_missing_weights, declare_random_weights
from atoll.learner.pytorch.optim.undone_state import expect_rollbacks
from atoll.learner.pytorch.parallel.parallelism import place_in
from atoll.protocol.model_settings import HINT, VALUE_LENGTH_MAX


def patch_trainer() -> None:
    """Make each new Trainer a learner, unless it calls `atoll.join` by itself."""
    create = Trainer.__init__

    def create_learner(trainer: Any, config: Any) -> None:
        if config.create_seed_checkpoint or not attaches([trainer]):
            create(trainer, config)
            return
        if config.optim.enable_cuda_graph:
            raise ConfigError("optim.enable_cuda_graph=True hides the weight decay from Atoll; set it to False")
        plain_folder = config.checkpointer and os.path.join(config.dump_folder, config.checkpointer.folder)
        _separate_outputs(config, learner_name(None))
        create(trainer, config)
        _declare_weights(trainer, plain_folder)
        Attached(trainer)

    Trainer.__init__ = create_learner


def _separate_outputs(config: Any, name: str) -> None:
    """torchtitan resumes any checkpoint in its folder, so each learner and each run needs its own."""
    name_tracker_runs(name)
    config.dump_folder = own_folder(config.dump_folder, name)
    if (saving := config.checkpointer) is not None:
        is_elsewhere = os.path.isabs(saving.folder) or "://" in saving.folder
        saving.folder = os.path.join(saving.folder, name if is_elsewhere else "", expected_run({}))


def _declare_weights(trainer: Any, plain_folder: str | None) -> None:
    """plain_folder: where torchtitan would look for a checkpoint to continue without Atoll; None without saving."""
    saving = trainer.config.checkpointer
    if saving is None:
        declare_random_weights()
        return
    if saving.initial_load_path or saving.initial_load_in_hf:  # torchtitan itself fails if these are missing.
        declare_loaded_weights(saving.initial_load_path or trainer.config.hf_assets_path)
        return
    step = trainer.engine.checkpointer._find_load_step(plain_folder)
    if step > 0:
        remedy = "set checkpointer.initial_load_path to it; to train from random weights, use another dump_folder"
        declare_missing_weights(f"{plain_folder}/step-{step}", remedy)
    else:
        declare_random_weights()


def _raise_data_errors(train_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """torchtitan only logs the end of its data, and reports success."""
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
    return name if len(ascii(name := f"{given.module}:{given.config}")) <= VALUE_LENGTH_MAX else "MODULE:CONFIG"


class Attached:
    """A Trainer as a learner. torchtitan's step counter keeps counting this learner's own steps."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._engine = (engine := trainer.engine)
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
        has_trained()

    def _resume_and_join(self, load: Callable[[], bool]) -> bool:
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
        if shares_data():  # indexing may take long, so it comes before the run expects steps
            self._loader = shared_loader(self._trainer, place_in("data_group", data_group))
        model = engine.model_parts if layout.pp_enabled else engine.model_parts[0]
        program = Program(
            length={"steps": steps},
            tokenizer=self._trainer.tokenizer,
            settings={HINT: _recipe_name()} | settings_of(config.model),
            title="torchtitan" * (torch.distributed.get_rank() == 0),
            folder=config.dump_folder,
        )
        learner = program.join(atoll.join, model, list(optim.optimizers), data_group=data_group)
        self._learner = self._cleanup.enter_context(learner)
        self._cleanup.enter_context(blaming(self._resumed, lambda: learner))
        for scheduler in optim.lr_schedulers:
            learner.follow(scheduler, steps)
        wrap(optim.lr_schedulers, "get_metrics", lambda get: {key: lr * learner.lr_factor for key, lr in get().items()})
        if optim.ema is not None and not self._resumed:
            optim.ema.load_state_dict({})  # this copies the run's weights
        return loaded

    def _resume(self, load: Callable[[], bool]) -> bool:
        """Load the newest checkpoint, unless an earlier start has failed with it."""
        checkpointer = self._engine.checkpointer
        if shares_data():  # the run stores the position in shared data
            checkpointer.states[DATALOADER] = {}
        step = checkpointer._find_load_step()
        self._resumed = resumable(os.path.join(checkpointer.folder, f"step-{step}") if step >= 0 else None)
        if self._resumed:
            expect_rollbacks(list(self._engine.optim.optimizers), self._resumed)
            with blaming(self._resumed):
                return load()
        with patch.object(checkpointer, "_find_load_step", lambda: -1):  # frozen weights still need their initial load
            loaded = load()
        self._engine.num_completed_steps = max(self._engine.num_completed_steps, *highest(step))  # the next is newest
        return loaded

    def _microbatches(self, generate: Callable[[Any], Iterator[Any]], _: Any) -> Iterator[Any]:
        return generate(self._cleanup.enter_context(contextlib.closing(self._learner.batches(self._loader))))

    def _forward_backward(self, compute: Callable[..., Any], **step: Any) -> Any:
        """Record this rank's tokens and their mean loss. torchtitan divides their sum by the tokens of all ranks."""
        result = compute(**step)
        engine = self._engine
        batches = (batch for group in step["microbatch_groups"] for batch in group)
        self._tokens = sum(int(batch.loss_token_counts.flatten()[0]) for batch in batches)
        # Each rank of context parallelism has only a part of that sum, and Atoll averages over them.
        scale = step["global_loss_token_counts"].flatten()[0] * engine.parallelism_context.cp / max(1, self._tokens)
        self._loss = result.loss * scale if engine.pp_has_last_stage else None
        return result

    def _optim_step(self, step: Callable[[], Any]) -> Any:
        self._learner.step(self._tokens, self._loss, metrics={"grad_norm": (norm := step())})
        return norm
