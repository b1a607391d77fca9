"""Hugging Face Trainer as a learner: `Trainer(..., callbacks=[AtollCallback()])`."""

from __future__ import annotations

import functools
import itertools
import logging
import math
import os
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments, get_scheduler

import atoll
from atoll.errors import ConfigError
from atoll.integrations.batch_counter import BatchCounter
from atoll.learner.pytorch.data_order import reorder

_log = logging.getLogger("atoll")
ENDLESS_STEPS = 10**9
"""Given to the Trainer as its length, because the run decides when training ends."""
LOGGED = ("grad_norm", "learning_rate")
"""Figures of the Trainer that trackers get too."""
WARMUP_STEPS = 20
"""Steps in which a learner that joins late raises its learning rate: its optimizer has no averages yet."""


class AtollCallback(TrainerCallback):  # type: ignore[misc]
    """Makes a Trainer a learner: joins a run when training begins, and ends training when the run is over.

    Takes the arguments of `atoll.join`, except model and optimizer. The Trainer's own `max_steps` and
    `num_train_epochs` have no effect. Its schedule keeps its shape and follows the progress of the run.
    """

    def __init__(self, address: str | None = None, **join_arguments: Any) -> None:
        self._join_arguments = {"address": address, **join_arguments}
        self._initialized = self._schedule_is_ours = self._over = False
        self._asked_steps = 0
        self._steps = ENDLESS_STEPS
        """Length of the run. For a token budget, the steps that this learner would need alone, once it has made one."""
        self.learner: Any = None
        """The learner that `atoll.join` returned; None before training."""
        self._metrics: dict[str, Any] = {}
        """What the Trainer has logged since the last step."""

    def on_init_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Check the arguments, remove the Trainer's own limit, and give each learner its own folder of checkpoints."""
        check_arguments(args)
        self._initialized = True
        self._asked_steps, args.max_steps = args.max_steps, ENDLESS_STEPS
        if name := os.environ.get("ATOLL_NAME"):
            args.output_dir = os.path.join(args.output_dir or "", name)
        self._schedule_is_ours = objects.get("lr_scheduler") is None

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Join the run. The model then holds the run's parameters."""
        model, optimizer = objects["model"], objects["optimizer"]
        if not self._initialized:
            raise ConfigError("AtollCallback was added too late; pass it as Trainer(..., callbacks=[AtollCallback()])")
        if self._over:
            end_after_one_step(optimizer)
            return
        if self.learner is not None:  # the Trainer starts again, for example with a smaller batch
            self.learner.close()
        self.learner = learner = atoll.join(model, optimizer, **self._join_arguments)
        self._counter = BatchCounter(model)
        steps, tokens = learner.settings.steps, learner.settings.tokens
        if 0 < self._asked_steps < ENDLESS_STEPS and self._asked_steps != steps:
            length = f"{tokens:,} tokens (--tokens)" if tokens else f"{steps} steps (--steps)"
            _log.warning("the run decides its length: %s, not max_steps=%s", length, self._asked_steps)
        self._steps = steps or ENDLESS_STEPS
        state.compute_steps(args, self._steps)
        self._move_end(state)
        if self._schedule_is_ours:
            warmup_steps = WARMUP_STEPS if learner.progress > 0 and not state.global_step else 0
            follow_run(objects["lr_scheduler"], args, learner, warmup_steps, lambda: self._steps)
        loader = objects["train_dataloader"]
        if not has_length(loader):
            repeat(loader)
        if not reorder(loader, learner.data_seed) and learner.data_choice.shared:
            _log.warning(
                "Atoll cannot shuffle this training data, so learners may read the same rows at the same time; give "
                "each learner its own part or its own seed (the environment variable ATOLL_NAME holds its name)"
            )

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Report the step."""
        args.load_best_model_at_end = False
        if self._over:
            control.should_training_stop = True
            return
        tokens, loss = self._counter.take()
        tokens = tokens or args.train_batch_size * args.gradient_accumulation_steps  # the loss calls parts of the model
        skipped = getattr(objects["optimizer"], "step_was_skipped", False)
        running = self.learner.step(tokens, loss, skipped, metrics=self._metrics)
        self._metrics = {}
        if self.learner.settings.tokens and self._steps == ENDLESS_STEPS:
            self._steps = math.ceil(self.learner.settings.tokens / sum_over_ranks(tokens, args))
            state.compute_steps(args, self._steps)
        self._move_end(state)
        if not running:
            self._over = True
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy != "no"
            control.should_save |= args.save_strategy != "no"

    def _move_end(self, state: TrainerState) -> None:
        """Show the Trainer where the run will end. It must not get there by itself."""
        remaining = math.ceil(self._steps * (1 - self.learner.progress))
        state.max_steps = state.global_step + max(2, remaining)

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float] | None = None,
        **objects: Any,
    ) -> None:
        """Keep figures for the next step, and correct one that the Trainer computes from its own length."""
        self._metrics |= {name: value for name, value in (logs or {}).items() if name in LOGGED}
        if logs and "train_samples_per_second" in logs:
            logs["train_samples_per_second"] *= state.global_step / ENDLESS_STEPS

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: Any
    ) -> None:
        """Leave the run, if another callback ended training early."""
        self._counter.remove()
        self.learner.close()


def sum_over_ranks(tokens: int, args: TrainingArguments) -> int:
    """Return the tokens of all ranks. Padding makes them differ, but all ranks need the same schedule."""
    total = torch.tensor(tokens, device=args.device)
    if args.world_size > 1:
        torch.distributed.all_reduce(total)
    return int(total)


def check_arguments(args: TrainingArguments) -> None:
    """Raise ConfigError for DeepSpeed. Warn about settings that contradict a merged model."""
    if args.deepspeed or "DEEPSPEED" in str(args.distributed_state.distributed_type):
        raise ConfigError(
            "DeepSpeed keeps the parameters to itself, so Atoll cannot merge them; remove `deepspeed`, and use "
            "FSDP2 for a model that does not fit on one GPU: fsdp=True, fsdp_config={'version': 2}"
        )
    if args.load_best_model_at_end:
        _log.warning(
            "load_best_model_at_end=True has no effect: it would replace the merged model by an older one of this "
            "learner"
        )


def end_after_one_step(optimizer: Any) -> None:
    """Prepare a second `train()` after the end of the run. The Trainer insists on a step, which changes nothing."""
    _log.warning("the run is over, so this second call of train() trains nothing; start a new run to train on")
    for group in optimizer.param_groups:
        group["lr"] = 0.0


def has_length(loader: Any) -> bool:
    """Whether the number of batches is known."""
    try:
        return len(loader) >= 0
    except TypeError:
        return False


def repeat(loader: Any) -> None:
    """Let a stream begin again when it ends. The Trainer would wait for ENDLESS_STEPS batches in each epoch."""
    loader = getattr(loader, "base_dataloader", loader)  # Accelerate has wrapped it
    kind = type(loader)

    def batches(self: Any) -> Iterator[Any]:
        for count in itertools.count():
            if count and hasattr(self, "set_epoch"):
                self.set_epoch(count)
            empty = True
            for batch in kind.__iter__(self):
                empty = False
                yield batch
            if empty:
                raise ConfigError("the training data has no batches; check the dataset and the batch size")

    loader.__class__ = type(kind.__name__, (kind,), {"__iter__": batches})


def follow_run(
    schedule: Any, args: TrainingArguments, learner: Any, warmup_steps: int, steps: Callable[[], int]
) -> None:
    """Let the Trainer's schedule follow the progress of the run. steps: returns the length of the run."""
    if ENDLESS_STEPS in vars(schedule).values():
        _log.warning(
            "the schedule of your create_scheduler takes the run for %d steps long, so the learning rate hardly "
            "changes; let it follow `progress` of AtollCallback's `learner` instead",
            ENDLESS_STEPS,
        )
    if not isinstance(schedule, LambdaLR):
        return  # it reacts to the loss, not to steps
    shape = functools.cache(functools.partial(factor_of, args))
    if kind_of(schedule.lr_lambdas[0]) != kind_of(shape(steps())):
        return  # the user's own, from an overridden `create_scheduler`

    def factor(own_step: int) -> float:
        return shape(steps())(learner.progress * steps()) * min(1.0, (own_step + 1) / (warmup_steps or 1))

    schedule.lr_lambdas = [factor] * len(schedule.lr_lambdas)
    for group, base_lr in zip(schedule.optimizer.param_groups, schedule.base_lrs, strict=True):
        group["lr"] = base_lr * factor(schedule.last_epoch)


def kind_of(factor: Any) -> Any:
    """Return the function inside a schedule of transformers, without its settings."""
    return getattr(getattr(factor, "func", factor), "__qualname__", factor)


def factor_of(args: TrainingArguments, steps: int) -> Callable[[float], float]:
    """Return the schedule that the arguments describe, for a run of this length: step -> share of the peak rate."""
    unused = torch.optim.SGD([torch.zeros(1)], lr=args.learning_rate or 1.0)  # some compare it with a smallest rate
    schedule = get_scheduler(
        args.lr_scheduler_type,
        unused,
        num_warmup_steps=args.get_warmup_steps(steps),
        num_training_steps=steps,
        scheduler_specific_kwargs=dict(args.lr_scheduler_kwargs or {}),
    )
    factor: Callable[[float], float] = schedule.lr_lambdas[0]
    return factor
