"""The small recipe of examples/pretraining, with the campaign's data and schedule. It does not import Atoll."""

import hashlib
import json
import os
import time
from pathlib import Path

import recipes
import torch
from torchtitan.training_engine import TrainingEngine

START_TOKEN = 0
SHUFFLED_DOCUMENTS = 8
"""The files are shuffled already. torchtitan's buffer of 1,000 would hold half an hour of the slowest site's data."""


def model():
    """Return the parts that never change, for `atoll export --like`."""
    recipes.MIX = {"python": 1, "pytorch": 1}
    config = recipes.small()
    config.debug.seed = 0
    config.debug.enable_structured_logging = False
    config.metrics.log_freq = 20
    config.dataloader.streaming_shuffle_buffer_size = SHUFFLED_DOCUMENTS
    if torch.cuda.is_available():
        config.precision.param_dtype = "bfloat16"  # Its attention kernel has no fp32.
    return config


def scheduled():
    """Return the config for the `Recipe` in the environment."""
    recipe = json.loads(os.environ["CAMPAIGN_RECIPE"])
    config = model()
    config.training.steps = recipe["steps"]
    config.training.num_tokens_per_train_step = recipe["batch_tokens"]
    config.optim.optimizer.optimizers[0].lr = recipe["lr"]
    config.optim.lr_scheduler.warmup_steps = recipe["warmup_steps"]
    config.optim.lr_scheduler.decay_ratio = recipe["decay_steps"] / recipe["steps"]
    config.checkpointer.interval = recipe["save_every_steps"]
    if recipe["continues"]:
        config.checkpointer.initial_load_path = recipe["continues"]
        config.checkpointer.initial_load_model_only = False
    return config


def plain():
    """Return the config for the baseline, which keeps all of its checkpoints."""
    config = scheduled()
    config.checkpointer.keep_latest_k = 0
    config.checkpointer.last_save_model_only = False
    return config


def site():
    """Return the config for a site, whose steps are logged and slowed down."""
    log = StepLog(Path(os.environ["CAMPAIGN_STEPS"]), float(os.environ["CAMPAIGN_TOKENS_PER_S"]))
    compute = TrainingEngine.forward_backward

    def forward_backward(engine, **step):
        batches = [batch for group in step["microbatch_groups"] for batch in group]
        log.add(torch.cat([batch.input[~batch.padding_mask] for batch in batches]).tolist())
        return compute(engine, **step)

    TrainingEngine.forward_backward = forward_backward
    return scheduled()


class StepLog:
    """Writes a hash of each document that reaches the model, and holds the site to its speed."""

    def __init__(self, path, tokens_per_s):
        self._path = path
        self._tokens_per_s = tokens_per_s
        self._document = []
        self._last_step_s = time.monotonic()

    def add(self, tokens):
        due_s = self._last_step_s + len(tokens) / self._tokens_per_s
        time.sleep(max(0.0, due_s - time.monotonic()))
        self._last_step_s = time.monotonic()
        line = {"time_s": time.time(), "tokens": len(tokens), "documents": list(self._completed_documents(tokens))}
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")

    def _completed_documents(self, tokens):
        for token in tokens:
            if token == START_TOKEN and self._document:
                yield hashlib.blake2b(repr(self._document).encode(), digest_size=8).hexdigest()
                self._document = []
            self._document.append(token)
