"""Fine-tune a language model with Hugging Face's Trainer, in a script that needs no change for Atoll.

atoll run --run runs/full --learners 2 fine_tune.py --model distilbert/distilgpt2 --data my_texts/*.txt
atoll run --run runs/lora --learners 2 fine_tune.py --lora 8            trains small adapters instead of all weights
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

parser = argparse.ArgumentParser()
parser.add_argument("--model", default="distilbert/distilgpt2", help="name on the Hugging Face hub, or a folder")
parser.add_argument("--data", type=Path, nargs="+", default=[], help="text files; default: Python's help")
parser.add_argument("--lora", type=int, default=0, metavar="RANK", help="train adapters of this rank")
parser.add_argument("--length", type=int, default=128, help="tokens per row")
parser.add_argument("--epochs", type=float, default=3)
parser.add_argument("--batch", type=int, default=4)
parser.add_argument("--lr", type=float, default=None, help="default: 5e-5, and 1e-3 with --lora")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model)
model = AutoModelForCausalLM.from_pretrained(args.model)
if args.lora:
    from peft import LoraConfig, get_peft_model

    model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=args.lora, target_modules="all-linear"))

text = "\n\n".join([path.read_text() for path in args.data] or topics.values())
tokens = torch.tensor(tokenizer(text)["input_ids"])
rows = tokens[: len(tokens) // args.length * args.length].view(-1, args.length)

trainer = Trainer(
    model=model,
    args=TrainingArguments(
        output_dir="checkpoints",
        num_train_epochs=args.epochs,
        learning_rate=args.lr or (1e-3 if args.lora else 5e-5),
        lr_scheduler_type="cosine",
        per_device_train_batch_size=args.batch,
        save_strategy="no",
        report_to=[],
    ),
    train_dataset=[{"input_ids": row, "labels": row} for row in rows],
)
trainer.train()  # docs/guide/hugging-face.md says how to use the model, or the adapters
