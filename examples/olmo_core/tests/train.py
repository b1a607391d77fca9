"""An OLMo-core script for the contract's recipe. With the argument `prepare`, it tokenizes the data."""

import argparse
from dataclasses import dataclass

import numpy as np
import torch
from olmo_core.data import NumpyDataLoaderConfig, NumpyFSLDatasetConfig, NumpyPaddedFSLDatasetConfig, TokenizerConfig
from olmo_core.data.utils import get_labels
from olmo_core.distributed.parallel import DataParallelType
from olmo_core.distributed.utils import get_full_tensor
from olmo_core.nn.transformer import TransformerConfig
from olmo_core.optim import AdamWConfig, LinearWithWarmup, SkipStepAdamWConfig
from olmo_core.train import Duration, TrainerConfig, prepare_training_environment, teardown_training_environment
from olmo_core.train.callbacks import Callback, CheckpointerCallback, EvaluatorCallback, LMEvaluatorCallbackConfig
from olmo_core.train.common import TRAIN_CE_LOSS_METRIC
from olmo_core.train.train_module import TransformerDataParallelConfig, TransformerTrainModuleConfig

from atoll.plugin import wrap
from atoll.testing import witness

BOS = 1000
EOS = 1001
IGNORED_LABEL = -100
TOKENIZER = TokenizerConfig(vocab_size=1024, eos_token_id=EOS, pad_token_id=1002, identifier=witness.TOKENIZER)


def prepare():
    for file in range(witness.FILES):
        texts = (witness.text_of(file, line) for line in range(witness.FILE_ROWS))
        ids = [[BOS, *map(int, text.split())] for text in texts]
        np.array(ids, np.uint16).tofile(f"data/{file:02}.npy")
    np.array([[BOS, 1, 2, EOS]] * 16, np.uint16).tofile("validation.npy")


def record_model(kind, trainer):
    model = trainer.train_module.model
    model.reshard()
    witness.write(kind, seen=get_full_tensor(model.embeddings.weight)[witness.SEEN_TOKEN].tolist())


def evaluate(inner, callback):
    inner(callback)
    record_model("validation", callback.trainer)


@dataclass
class WitnessCallback(Callback):
    def pre_step(self, batch):
        self.ids = batch["input_ids"]
        batch["labels"] = get_labels(batch)
        batch["labels"][:, ::2] = IGNORED_LABEL

    def pre_optim_step(self):
        witness.trained_on(self.ids, self.trainer.get_metric(TRAIN_CE_LOSS_METRIC))

    def post_checkpoint_saved(self, path):
        record_model("saved", self.trainer)


def build_train_module(options):
    optimizer = SkipStepAdamWConfig if options.skip_step_adamw else AdamWConfig
    model = TransformerConfig.llama_like(d_model=32, vocab_size=1024, n_layers=1, n_heads=2, rope_theta=witness.THETA)
    config = TransformerTrainModuleConfig(
        rank_microbatch_size=4 * witness.ROW_TOKENS,
        max_sequence_length=witness.ROW_TOKENS,
        optim=optimizer(lr=witness.LR, betas=(0.9, witness.BETA2), weight_decay=witness.WEIGHT_DECAY),
        scheduler=LinearWithWarmup(warmup=0, alpha_f=0),
        dp_config=TransformerDataParallelConfig(name=DataParallelType.fsdp),
    )
    return config.build(model.build(init_device="meta"), device=torch.device("cpu"))


def duration_of(options):
    if options.length_in_tokens:
        return Duration.tokens(witness.STEPS * witness.RECIPE_BATCH_TOKENS)
    return Duration.steps(witness.STEPS)


def train(options):
    module = build_train_module(options)
    data = {"tokenizer": TOKENIZER, "sequence_length": witness.ROW_TOKENS, "work_dir": "cache"}
    dataset = NumpyFSLDatasetConfig.glob("data/*.npy", **data).build()
    loader_config = NumpyDataLoaderConfig(global_batch_size=witness.RECIPE_BATCH_TOKENS, seed=0)
    loader = loader_config.build(dataset, dp_process_group=module.dp_process_group)
    validation = NumpyPaddedFSLDatasetConfig(paths=["validation.npy"], metadata=[{"label": "text"}], **data)
    callbacks = {
        "checkpointer": CheckpointerCallback(save_interval=witness.SAVE_EVERY, save_async=False),
        "evaluator": LMEvaluatorCallbackConfig(eval_dataset=validation, eval_interval=77),
        "witness": WitnessCallback(),
    }
    config = TrainerConfig(
        save_folder="outputs", load_path=options.load_path, max_duration=duration_of(options), callbacks=callbacks
    )
    config.build(module, loader).fit()


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", nargs="?", choices=["prepare"])
    parser.add_argument("--load-path")
    parser.add_argument("--length-in-tokens", action="store_true")
    parser.add_argument("--skip-step-adamw", action="store_true")
    return parser.parse_args()


def main():
    options = parse_options()
    if options.command == "prepare":
        prepare()
        return
    wrap(EvaluatorCallback, "perform_eval", evaluate)
    witness.watch_torch()
    prepare_training_environment(backend="gloo", shared_filesystem=True)
    train(options)
    teardown_training_environment()


if __name__ == "__main__":  # OLMo-core spawns processes, which import this file.
    main()
