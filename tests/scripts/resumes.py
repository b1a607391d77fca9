"""A script for spot machines that finds its own checkpoint: `resumes.py WAY [--output_dir DIR]`. It is killed once."""

import os
import signal
import sys
from pathlib import Path

import torch
from transformers import TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from tests.scripts.tiny_gpt2 import trainer_of

way = sys.argv[1]
folder = Path(sys.argv[3] if sys.argv[3:] else "out")
starts = Path("starts")


class Preempt(TrainerCallback):
    def on_train_begin(self, args, state, control, optimizer, **_):
        assert args.hub_model_id == "out"
        with starts.open("a") as file:
            print("resumed" if optimizer.state else "fresh", file=file)

    def on_step_end(self, args, state, control, optimizer, **_):
        if state.global_step == 60 and starts.read_text() == "fresh\n":
            saved = optimizer.state_dict()
            saved["state"][0]["exp_avg"].fill_(torch.nan)
            for file in folder.rglob("optimizer.pt") if way == "nan" else ():
                torch.save(saved, file)
            for file in folder.rglob("checkpoint-50/trainer_state.json") if way == "half-written" else ():
                file.unlink()
            os.kill(os.getpid(), signal.SIGKILL)


if way in ("arguments", "nan", "half-written"):
    folder = Path(TrainingArguments(folder, use_cpu=True).output_dir)
found = max(map(str, folder.glob("checkpoint-*")), default=None)
if way == "helper" and folder.exists():
    found = get_last_checkpoint(folder)
if way != "lenient" and not found and any(folder.glob("*")):
    raise ValueError(f"{folder} has files, but no checkpoint")
trainer_of(folder, Preempt(), max_steps=120, save_strategy="steps", save_steps=25).train(resume_from_checkpoint=found)
