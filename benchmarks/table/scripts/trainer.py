"""A Llama in Hugging Face's Trainer, without a line for Atoll: `trainer.py SIZE`."""

import sys
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from benchmarks.table.scripts.gate import Gate
from benchmarks.table.scripts.sizes import SIZES
from benchmarks.table.scripts.text import ROWS


class Rows(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return len(ROWS)

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        tokens = torch.tensor(ROWS[index, :-1], dtype=torch.int64)
        return {"input_ids": tokens, "labels": tokens}


class GateCallback(TrainerCallback):
    def __init__(self) -> None:
        self._gate = Gate()

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        self._gate.after_step()


def main(size_name: str) -> None:
    size = SIZES[size_name]
    widths = {"hidden_size": size.width, "intermediate_size": size.hidden, "num_attention_heads": size.heads}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=size.layers, **widths))
    quiet = {"report_to": [], "save_strategy": "no", "disable_tqdm": True}
    arguments = TrainingArguments(
        "out", max_steps=10**6, per_device_train_batch_size=size.rows, learning_rate=1e-3, use_cpu=True, **quiet
    )
    Trainer(model, arguments, train_dataset=Rows(), callbacks=[GateCallback()]).train()


if __name__ == "__main__":
    main(sys.argv[1])
