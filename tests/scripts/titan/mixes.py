"""Recipes for torchtitan: one layer of its debug model, on the files in ./data with the tokenizer in ./tokenizer.

Each rank appends its steps to NAME.RANK.steps.
"""

import json
import os
import time
from dataclasses import replace
from pathlib import Path

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.dataset import DatasetMixConfig, WeightedDataset
from torchtitan.components.data.sources import HuggingFaceStreamingSource, IndexedJsonlSource
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def indexed():
    config = llama3_debugmodel(seq_len=int(os.environ.get("SEQ_LEN", 16)))
    config.model.layers = config.model.layers[:1]
    config.hf_assets_path = "tokenizer"
    config.activation_remat = None
    config.training.steps = int(os.environ.get("STEPS", 200))
    config.precision.param_dtype = "float32"
    config.training.num_tokens_per_microbatch_per_dp_rank = 32
    config.checkpointer = CheckpointManager.Config(interval=20, keep_latest_k=2)
    packed = config.dataloader.dataset
    source = IndexedJsonlSource.Config(patterns=("data/*",))
    config.dataloader.dataset = replace(packed, dataset=replace(packed.dataset, source=source))
    config.dataloader.shuffle = True
    return config


def staged():
    """The environment sets the batch, the warm-up, the decay and the guide's lines that leave Atoll."""
    config = indexed()
    config.training.num_tokens_per_train_step = int(os.environ["BATCH"])
    config.optim.lr_scheduler.warmup_steps = 10 * 64 // int(os.environ["BATCH"])
    config.optim.lr_scheduler.decay_ratio = float(os.environ["DECAY"])
    if "CONTINUE" in os.environ:
        exec(os.environ["CONTINUE"], {"config": config})
    return config


def hybrid():
    """HSDP with two replicas."""
    (config := indexed()).parallelism.data_parallel_replicate_degree = 2
    return config


def _stream(files):
    return HuggingFaceStreamingSource.Config(path="json", split="train", load_dataset_kwargs={"data_files": files})


def mixed():
    """A stream of files 0 to 7 with a weight of 3, and files 10 to 19 with random access."""
    return _mix({3: _stream("data/0[0-7]*"), 1: IndexedJsonlSource.Config(patterns=("data/1*",))})


def context():
    """The data of `mixed`. The environment sets the sequence length and RoPE."""
    config = mixed()
    config.dataloader.streaming_shuffle_buffer_size = 8  # A restart repeats it, and the default exceeds the run.
    [layer] = config.model.layers
    layer.attention.rope.theta = int(os.environ["THETA"])
    return config


def annealed():
    """The sources of `mixed` with other weights, behind a new one."""
    return _mix(
        {3: _stream("data/0[89]*"), 2: IndexedJsonlSource.Config(patterns=("data/1*",)), 1: _stream("data/0[0-7]*")}
    )


def _mix(sources):
    packed = (config := indexed()).dataloader.dataset
    parts = [WeightedDataset(dataset=replace(packed.dataset, source=each), weight=n) for n, each in sources.items()]
    config.dataloader.dataset = replace(packed, dataset=DatasetMixConfig(datasets=tuple(parts)))
    return config


def unknown():
    """Data that Atoll cannot look into, and an optimizer step of two batches."""
    packed = (config := indexed()).dataloader.dataset
    config.dataloader.dataset = type("Custom", (), {"build": staticmethod(packed.build)})()
    config.training.num_tokens_per_train_step = 64
    return config


def record(engine, compute=TrainingEngine.forward_backward, **step):
    result = compute(engine, **step)
    [optimizer] = engine.optim.optimizers
    batches = [batch for group in step["microbatch_groups"] for batch in group]
    rows = [row[1:3] for batch in batches for row in batch.input[~batch.padding_mask].view(-1, 16).tolist()]
    line = {"pid": os.getpid(), "rows": rows, "loss": result.loss.item(), "lr": optimizer.param_groups[0]["lr"]}
    [line["logged_lr"], *_] = engine.optim.lr_schedulers.get_metrics().values()
    line["position"] = engine.optim.lr_schedulers.schedulers[0].last_epoch
    line["adam_steps"] = max((int(state["step"]) for state in optimizer.state.values()), default=0)
    with Path(f"{os.environ.get('ATOLL_NAME')}.{os.environ['RANK']}.steps").open("a") as file:
        file.write(json.dumps(line) + "\n")
    if Path("pace").exists():
        time.sleep(float(Path("pace").read_text() or 0))
    return result


TrainingEngine.forward_backward = record
