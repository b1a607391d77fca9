"""Helpers for Hugging Face's Trainer."""

from __future__ import annotations

import sys

import pytest
from transformers import Trainer, TrainerCallback


def train_one_job(trainer: Trainer, steps: int, **arguments: bool) -> None:
    """Train until a planned exit. The run then waits for the next job, whereas an early stop would soon end it."""

    class Exit(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step == steps:
                sys.exit(0)

    trainer.add_callback(Exit())
    with pytest.raises(SystemExit):
        trainer.train(**arguments)


def logged(trainer: Trainer, name: str, field: str = "") -> list[float]:
    return [entry[field or name] for entry in trainer.state.log_history if name in entry]
