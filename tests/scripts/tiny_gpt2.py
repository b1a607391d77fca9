"""A tiny GPT-2, rows that count upwards, and a Trainer for them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")

import torch
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedModel, Trainer, TrainerCallback, TrainingArguments

VOCABULARY = 64
LENGTH = 16


def tiny_gpt2(seed: int = 0) -> PreTrainedModel:
    """Return a new model of 15,000 parameters."""
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    sizes = {"vocab_size": VOCABULARY, "n_positions": 32, "n_embd": 32, "n_layer": 1, "n_head": 2}
    config = GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0)
    return GPT2LMHeadModel(config)


def rows(count: int = 64) -> torch.Tensor:
    """Return rows of token ids, [count, LENGTH]. Each counts upwards from a random one."""
    start = torch.randint(VOCABULARY, (count, 1), generator=torch.Generator().manual_seed(1))
    return (start + torch.arange(LENGTH)) % VOCABULARY


def loss_of(model: PreTrainedModel, batch: torch.Tensor) -> torch.Tensor:
    """Return the mean loss of a batch."""
    return model(input_ids=batch, labels=batch).loss


def trainer_of(
    folder: Path,
    *callbacks: TrainerCallback,
    model: Any = None,
    optimizers: Any = (None, None),
    kind: type[Trainer] = Trainer,
    **arguments: Any,
) -> Trainer:
    """Return a Trainer with batches of 4 rows."""
    data = [{"input_ids": row, "labels": row} for row in rows()]
    defaults = {"per_device_train_batch_size": 4, "learning_rate": 0.01, "save_strategy": "no"}
    quiet = {"report_to": [], "use_cpu": True, "disable_tqdm": True}
    args = TrainingArguments(output_dir=str(folder), **quiet | defaults | arguments)
    return kind(
        model=model or tiny_gpt2(),
        args=args,
        train_dataset=data,
        eval_dataset=data[:8],
        callbacks=list(callbacks),
        optimizers=optimizers,
    )
