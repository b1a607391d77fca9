"""The contract's recipe in Megatron, whose wheel lacks this script. Further arguments are Megatron's.

`pretrain_gpt.py prepare` writes the data.
"""

import os
import sys
import weakref
from functools import partial

import patches  # noqa: F401

# isort: split
import torch
from megatron.core import parallel_state as ranks
from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder
from megatron.core.enums import ModelType
from megatron.core.utils import unwrap_model
from megatron.training import argument_utils, pretrain, training
from megatron.training.arguments import parse_and_validate_args
from megatron.training.datasets.providers import build_gpt_datasets
from megatron.training.global_vars import set_run_config
from megatron.training.losses import language_model_loss
from tokenizers import Tokenizer

from atoll.integrations.megatron import load
from atoll.testing import witness

DEVICE = "cuda"
GLOBAL_ROWS = witness.RECIPE_BATCH_TOKENS // witness.SEQUENCE_TOKENS or 4
LENGTH = f"--train-samples {os.environ['SAMPLES']}" if "SAMPLES" in os.environ else f"--train-iters {witness.STEPS}"
RECIPE = f"""
    --num-layers 2 --hidden-size 32 --num-attention-heads 4 --swiglu --disable-bias-linear --normalization RMSNorm
    --position-embedding-type rope --rotary-base {witness.THETA} --max-position-embeddings 64
    --attention-dropout 0 --hidden-dropout 0 --bf16 --use-distributed-optimizer
    --seq-length {witness.SEQUENCE_TOKENS} --micro-batch-size 2 --global-batch-size {GLOBAL_ROWS} {LENGTH}
    --lr {witness.LR} --lr-decay-style linear --adam-beta2 {witness.BETA2} --weight-decay {witness.WEIGHT_DECAY}
    --tokenizer-type HuggingFaceTokenizer --tokenizer-model {witness.TOKENIZER}
    --data-path 3 data/first 1 data/second --split 99,1,0 --num-workers 0 --eval-iters 1 --eval-interval 77
    --save outputs --load outputs --save-interval {witness.SAVE_EVERY} --log-interval 10
    --transformer-impl local --no-persist-layer-norm --no-gradient-accumulation-fusion
    --no-masked-softmax-fusion --no-rope-fusion --no-bias-swiglu-fusion
"""


NOISE = torch.randint(1000, (2, witness.SEQUENCE_TOKENS + 1), generator=torch.Generator().manual_seed(0))
BATCH_KEYS = ("tokens", "labels", "loss_mask", "position_ids")
DEVICE_BATCHES_MAX = 8
device_tokens = weakref.WeakValueDictionary()


def prepare():
    tokenizer = Tokenizer.from_file("tokenizer/tokenizer.json")
    half = witness.FILES // 2
    for name, files in (("first", range(half)), ("second", range(half, witness.FILES))):
        builder = IndexedDatasetBuilder(f"data/{name}.bin")
        for file, line in ((file, line) for file in files for line in range(witness.FILE_ROWS)):
            builder.add_document(
                torch.tensor(ids := tokenizer.encode(f"<s> {witness.text_of(file, line)}").ids), [len(ids)]
            )
        builder.finalize(f"data/{name}.idx")


def datasets(sizes, vp_stage=None):
    return build_gpt_datasets(sizes, vp_stage)


datasets.is_distributed = True


def move_to_device(batch):
    """Replace the entries in place, as Megatron's script does. Whoever keeps the batch then keeps memory of the GPU."""
    assert id(batch["tokens"]) not in device_tokens, "another stage has already changed this batch"
    for key, value in batch.items():
        if isinstance(value, torch.Tensor):
            batch[key] = value.to(DEVICE, copy=True)
    device_tokens[id(batch["tokens"])] = batch["tokens"]
    assert len(device_tokens) <= DEVICE_BATCHES_MAX, "used batches stay on the device"
    return batch


def batch_of(iterator, model):
    """As in Megatron's script, the first and the last stage read, on the first rank of tensor parallelism."""
    if not (model.pre_process or model.post_process):
        return dict.fromkeys(BATCH_KEYS)
    group = ranks.get_tensor_model_parallel_group()
    batch = move_to_device(next(iterator)) if group.rank() == 0 else {}
    shapes = [{key: (value.shape, value.dtype) for key, value in batch.items() if key in BATCH_KEYS}]
    torch.distributed.broadcast_object_list(shapes, group=group, group_src=0, device=torch.device(DEVICE))
    for key, (shape, dtype) in shapes[0].items():
        batch.setdefault(key, torch.empty(shape, dtype=dtype, device=DEVICE))
        torch.distributed.broadcast(batch[key], group=group, group_src=0)
    return batch


def note_model(kind, model):
    if (inner := unwrap_model(model)).pre_process:
        witness.write(kind, seen=inner.embedding.word_embeddings.weight[witness.SEEN_TOKEN].tolist())


def save(iteration, model, *args, save_checkpoint=training.save_checkpoint, **kwargs):
    save_checkpoint(iteration, model, *args, **kwargs)
    note_model("saved", model[0])


def forward_step(iterator, model):
    if "LOAD" in os.environ:
        load(model, os.environ["LOAD"])
    batch = batch_of(iterator, inner := unwrap_model(model))
    is_first = ranks.get_tensor_model_parallel_rank() == 0
    if not model.training:  # all sites validate on the same noise, whose loss depends on every weight
        batch["tokens"] = NOISE[:, :-1].to(DEVICE)
        batch["labels"] = NOISE[:, 1:].to(DEVICE)
    if witness.RECIPE_BATCH_TOKENS and inner.post_process:
        batch["loss_mask"][:, ::2] = 0
    output = model(batch["tokens"], batch["position_ids"], None, labels=batch["labels"])
    if is_first and model.training and inner.pre_process:
        witness.write("input", ids=batch["tokens"].tolist())
    if is_first and model.training and inner.post_process:
        witness.trained_on(batch["tokens"], output.detach().float()[batch["loss_mask"] > 0].mean())
    if is_first and not model.training:
        note_model("validation", model)
    if is_first and not model.training and inner.post_process:
        witness.write("noise", losses=output.flatten().tolist())
    return output, partial(language_model_loss, batch["loss_mask"])


def train():
    os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
    sys.argv[1:1] = RECIPE.split()
    training.save_checkpoint = save
    witness.watch_torch()
    args = parse_and_validate_args()
    model = argument_utils.gpt_config_from_args(args)
    data = argument_utils.gpt_data_config_from_args(args)
    set_run_config(config := argument_utils.pretrain_cfg_container_from_args(args, model, data_cfg=data))
    pretrain(config, datasets, ModelType.encoder_or_decoder, forward_step)


if __name__ == "__main__":  # A loader's workers import this file.
    if sys.argv[1:] == ["prepare"]:
        prepare()
    else:
        train()
