"""The usual script without Atoll: a pretrained encoder with a new head, a cautious rate, and the best checkpoint."""

import os
import random
import time

from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments, set_seed

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
PAUSE_S = float(os.environ.get("PAUSE_S", "0"))
"""Time per step in which the CPU is free, as it is while a GPU computes."""
TOPICS = [
    ["bread", "soup", "cheese", "apple", "rice", "pepper"],
    ["goal", "tennis", "coach", "league", "runner", "stadium"],
    ["bank", "loan", "price", "tax", "salary", "market"],
    ["train", "hotel", "airport", "ticket", "map", "road"],
]


def row(label: int) -> dict:
    """Return two words of a topic, and one of any."""
    words = [*random.sample(TOPICS[label], 2), random.choice(random.choice(TOPICS))]
    return {**tokenizer(" ".join(random.sample(words, 3))), "labels": label}


register_optimizer_step_post_hook(lambda *_: time.sleep(PAUSE_S))
set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(ENCODER)
rows = [row(number % 4) for number in range(960 + 256)]
model = AutoModelForSequenceClassification.from_pretrained(ENCODER, num_hidden_layers=1, num_labels=4)
model.get_input_embeddings().requires_grad_(False)  # they would take most of the time
best = {"eval_strategy": "steps", "eval_steps": 100, "save_steps": 100, "load_best_model_at_end": True}
arguments = TrainingArguments("out", learning_rate=5e-5, use_cpu=True, report_to=[], **best)
trainer = Trainer(model, arguments, train_dataset=rows[:960], eval_dataset=rows[960:], processing_class=tokenizer)
trainer.train()
trainer.save_metrics("eval", trainer.evaluate())
