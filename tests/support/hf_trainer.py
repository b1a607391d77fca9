"""Helpers for Hugging Face's Trainer."""

from __future__ import annotations

from transformers import Trainer, TrainerCallback


class StopAt(TrainerCallback):
    def __init__(self, step: int) -> None:
        self.step = step

    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step == self.step


def logged(trainer: Trainer, name: str, field: str = "") -> list[float]:
    return [entry[field or name] for entry in trainer.state.log_history if name in entry]
