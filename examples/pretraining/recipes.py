"""Three data-parallel recipes for torchtitan. They do not import Atoll, and any number of sites runs them unchanged."""

from dataclasses import replace

import torch

if not torch.cuda.is_available():
    import on_cpu

    on_cpu.patch()

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader
from torchtitan.components.data.dataset import DatasetMixConfig, SingleDatasetConfig, WeightedDataset
from torchtitan.components.data.sources import HuggingFaceStreamingSource
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.models.llama3 import build_model_config
from torchtitan.observability.profiler import Profiler
from torchtitan_recipes.models.llama3 import llama3_8b
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

MIX = {"prose": 3, "code": 1}
"""The folders in ./data, and how often a document is drawn from each."""


def small():
    """A Llama with 2.8M parameters, for CPUs."""
    config = llama3_debugmodel(seq_len=128)
    config.model.layers = config.model.layers[:2]
    config.activation_remat = None
    for layer in config.model.layers:
        rope = layer.attention.rope
        rope.scaling = replace(rope.scaling, original_max_position_embeddings=64)
    config.training.steps = 240
    config.precision.param_dtype = "float32"
    config.training.num_tokens_per_microbatch_per_dp_rank = 256
    config.training.num_tokens_per_train_step = 512
    config.optim.optimizer.optimizers[0].lr = 2e-3
    config.optim.lr_scheduler.warmup_steps = 20
    config.dataloader = mix_of("json", documents_max=256)
    config.hf_assets_path = "tokenizer"
    config.checkpointer = CheckpointManager.Config(interval=50, keep_latest_k=2)
    return config


def medium():
    """Llama 3.2 1B on 21B tokens, for sites of eight GPUs."""
    config = large()
    config.model = build_model_config("1B", seq_len=8192, parallelism=config.parallelism)
    config.training.steps = 40_000
    config.training.num_tokens_per_train_step = 524_288
    return config


def large():
    """Llama 3 8B on 210B tokens, for up to 512 GPUs in total."""
    config = llama3_8b(seq_len=8192)
    config.training.steps = 50_000
    config.training.num_tokens_per_train_step = 4_194_304
    config.optim.optimizer.optimizers[0].lr = 3e-4
    config.optim.lr_scheduler.warmup_steps = 2000
    config.optim.lr_scheduler.decay_ratio = 0.2
    config.dataloader = mix_of("parquet", documents_max=64)
    config.hf_assets_path = "tokenizer"
    config.checkpointer = CheckpointManager.Config(interval=500, keep_latest_k=2)
    config.profiler = Profiler.Config()  # without traces
    return config


def mix_of(file_format, documents_max):
    """Return a loader that streams and packs the sources of MIX. Each file has a column "text"."""

    def source(name):
        files = {"data_files": f"data/{name}/*"}
        rows = HuggingFaceStreamingSource.Config(path=file_format, split="train", load_dataset_kwargs=files)
        return SingleDatasetConfig(source=rows, processor=TextProcessor.Config(), post_filters=(is_usable,))

    mix = DatasetMixConfig(datasets=tuple(WeightedDataset(dataset=source(name), weight=n) for name, n in MIX.items()))
    return GrainDataLoader.Config(dataset=ConcatThenSplitPackingConfig(dataset=mix), max_num_documents=documents_max)


def is_usable(sample):
    return sample is not None
