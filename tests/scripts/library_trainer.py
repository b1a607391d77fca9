"""A user's script for a library that subclasses Trainer: `library_trainer.py sft|dpo|dpo-lora|embeddings`.

It trains the model in the folder "base", and saves it with the Trainer's log to its own folder in "out".
"""

import os
import random
import sys
from pathlib import Path

from datasets import Dataset

from atoll.integrations.transformers import AtollCallback
from atoll.testing.waiting import wait_for

ROWS = 256
ARGUMENTS = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "bf16": False, "logging_steps": 1}
ARGUMENTS |= {"num_train_epochs": 2, "learning_rate": 3e-3, "per_device_train_batch_size": 8}
TEXTS = ["".join(chr(65 + (start + n) % 26) for n in range(8)) for start in random.Random(0).choices(range(26), k=ROWS)]


def sft():
    from trl import SFTConfig, SFTTrainer

    data = Dataset.from_dict({"text": TEXTS})
    return SFTTrainer("base", SFTConfig("out", **ARGUMENTS), train_dataset=data, callbacks=[AtollCallback()])


def dpo(lora=False):
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM
    from trl import DPOConfig, DPOTrainer

    model = AutoModelForCausalLM.from_pretrained("base")
    if lora:
        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules=["c_attn"], fan_in_fan_out=True))
    data = Dataset.from_list([{"prompt": text, "chosen": "YES", "rejected": "NO"} for text in TEXTS])
    return DPOTrainer(model, args=DPOConfig("out", **ARGUMENTS), train_dataset=data, callbacks=[AtollCallback()])


def embeddings():
    from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer
    from sentence_transformers import SentenceTransformerTrainingArguments as Arguments
    from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

    data = Dataset.from_dict({"anchor": [text[:4] for text in TEXTS], "positive": [text[4:] for text in TEXTS]})
    loss = MultipleNegativesRankingLoss(model := SentenceTransformer("base"))
    return SentenceTransformerTrainer(
        model, Arguments("out", **ARGUMENTS), data, loss=loss, callbacks=[AtollCallback()]
    )


trainer = {"sft": sft, "dpo": dpo, "dpo-lora": lambda: dpo(lora=True), "embeddings": embeddings}[sys.argv[1]]()
# Imports take longer than training, so one learner could finish the run before the other joins.
Path(f"{os.getpid()}.ready").touch()
wait_for(lambda: len(list(Path().glob("*.ready"))) == 2, "the other learner")
trainer.train()
trainer.save_model()
trainer.save_state()
