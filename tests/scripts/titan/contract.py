"""The recipe of atoll.testing.witness in torchtitan."""

import os
from dataclasses import replace
from functools import partial

import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.loader import DataloaderExhaustedError
from torchtitan.components.data.sources import IndexedJsonlSource
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.components.validator import Validator
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel
from torchtitan_recipes.tests.models.qwen3 import qwen3_moe_debug

from atoll.testing import witness


def recipe():
    config = llama3_debugmodel(seq_len=witness.SEQUENCE_TOKENS)
    config.model.layers = config.model.layers[:1]
    config.activation_remat = None
    config.hf_assets_path = witness.TOKENIZER
    config.model.layers[0].attention.rope.theta = witness.THETA
    config.training.steps = witness.STEPS
    config.precision.param_dtype = "float32"
    config.training.num_tokens_per_microbatch_per_dp_rank = 4 * witness.ROW_TOKENS
    config.training.num_tokens_per_train_step = witness.RECIPE_BATCH_TOKENS or -1
    config.checkpointer = CheckpointManager.Config(interval=witness.SAVE_EVERY, keep_latest_k=2)
    packed = config.dataloader.dataset
    source = IndexedJsonlSource.Config(patterns=("data/*.jsonl",))
    config.dataloader.dataset = replace(packed, dataset=replace(packed.dataset, source=source))
    config.dataloader.shuffle = True
    config.validator = Validator.Config(freq=77, steps=1, dataloader=config.dataloader)
    [adam] = config.optim.optimizer.optimizers
    adam.lr = witness.LR
    adam.betas = (0.9, witness.BETA2)
    adam.weight_decay = witness.WEIGHT_DECAY
    config.optim.lr_scheduler.warmup_steps = 0
    config.optim.lr_scheduler.decay_ratio = 1.0
    return config


def split():
    """A dense model or one with experts, which the environment's DEGREE splits over two ranks."""
    config = recipe()
    degree = os.environ.get("DEGREE")
    if degree:
        setattr(config.parallelism, f"{degree}_parallel_degree", 2)
    experts = partial(qwen3_moe_debug, parallelism=config.parallelism)
    config.model = (experts if os.environ["MODEL"] == "experts" else llama3_debugmodel)(
        seq_len=witness.ROW_TOKENS
    ).model
    config.model.layers = config.model.layers[: 1 if os.environ["MODEL"] == "experts" else 2]
    config.training.num_tokens_per_train_step = 8 * witness.ROW_TOKENS
    config.training.disable_accelerator_graphs = True
    config.validator = None
    TrainingEngine.forward_backward = train.__defaults__[0]
    return config


def train(engine, compute=TrainingEngine.forward_backward, **step):
    if witness.is_due("fail-loader"):
        raise DataloaderExhaustedError
    batches = [batch for [batch] in step["microbatch_groups"]]
    if witness.RECIPE_BATCH_TOKENS:
        for batch in batches:
            batch.labels[::2] = IGNORE_INDEX
            batch.loss_token_counts.floor_divide_(2)
        step["global_loss_token_counts"].floor_divide_(2)
    result = compute(engine, **step)
    ids = torch.cat([batch.input[~batch.padding_mask] for batch in batches])
    witness.trained_on(ids, result.loss.item() * engine.parallelism_context.world_size)
    return result


def validate(validator, parts, step, compute=Validator.validate):
    compute(validator, parts, step)
    parts[0].reshard()
    witness.write("validation", seen=parts[0].tok_embeddings.weight.full_tensor()[witness.SEEN_TOKEN].tolist())


def replay(graph, launch=torch.cuda.CUDAGraph.replay):
    launch(graph)
    witness.write("replay")


torch.cuda.CUDAGraph.replay = replay
TrainingEngine.forward_backward = train
Validator.validate = validate
witness.watch_torch()
