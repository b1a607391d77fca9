"""The example's recipe for CPUs in two sizes, as `--module` of torchtitan."""

from typing import Any

import recipes
from torchtitan.models.llama3 import build_model_config
from torchtitan.trainer import Trainer

from benchmarks.table.scripts.gate import Gate

GATE = Gate()


def small() -> Any:
    config = recipes.small()
    config.training.steps = 10**6
    config.checkpointer = None
    return config


def large() -> Any:
    config = small()
    config.model = build_model_config("debugmodel", seq_len=128, parallelism=config.parallelism)
    return config


def gated_step(trainer: Trainer, *args: Any, train_step: Any = Trainer.train_step) -> None:
    train_step(trainer, *args)
    GATE.after_step()


Trainer.train_step = gated_step
