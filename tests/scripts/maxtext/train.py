"""The contract's recipe in `python -m maxtext.trainers.pre_train.train`. Further arguments are MaxText's.

`train.py prepare` writes the data. On CPUs, MaxText's own start of `jax.distributed` has a fixed port.
"""

import os
import runpy
import sys
from pathlib import Path

os.environ |= {"DECOUPLE_GCLOUD": "TRUE", "JAX_PLATFORMS": "cpu"}

import jax
import numpy as np
from flax import nnx

import atoll.jax
from atoll.testing import witness

NODES = int(os.environ.get("NNODES", 1))
RECIPE = f"""
    run_name=contract base_output_directory={Path("outputs").absolute()} hardware=cpu attention=dot_product
    base_emb_dim=32 base_mlp_dim=64 base_num_decoder_layers=2 base_num_query_heads=2 base_num_kv_heads=2 head_dim=16
    vocab_size=1024 rope_max_timescale={witness.THETA} dtype=float32 enable_dropout=false sharding_tolerance=1
    max_target_length={witness.SEQUENCE_TOKENS} per_device_batch_size={4 // NODES} steps={witness.STEPS}
    learning_rate={witness.LR} lr_schedule_type=wsd wsd_decay_steps_fraction=1 warmup_steps_fraction=0
    learning_rate_final_fraction=0 adam_b2={witness.BETA2} adam_weight_decay={witness.WEIGHT_DECAY}
    dataset_type=grain grain_train_files=data/first-*,3;data/second-*,1 grain_eval_files=data/second-*
    grain_worker_count=0 grain_worker_count_eval=0 grain_num_threads=2 grain_prefetch_buffer_size=8
    tokenizer_type=huggingface tokenizer_path={witness.TOKENIZER} add_bos=false add_eos=false
    eval_interval=77 eval_steps=1 checkpoint_period={witness.SAVE_EVERY} async_checkpointing=false
    max_num_checkpoints_to_keep=2 enable_tensorboard=false skip_jax_distributed_system=true
"""


def prepare():
    import pyarrow.parquet
    from array_record.python.array_record_module import ArrayRecordWriter
    from maxtext.input_pipeline.protos import example_pb2

    for file in range(witness.FILES):
        texts = [f"<s> {witness.text_of(file, line)}" for line in range(witness.FILE_ROWS)]
        pyarrow.parquet.write_table(pyarrow.table({"text": texts}), f"data/{file:02}.parquet")
        writer = ArrayRecordWriter(f"data/{'first' if 2 * file < witness.FILES else 'second'}-{file}", "group_size:1")
        for text in texts:
            (example := example_pb2.Example()).features.feature["text"].bytes_list.value.append(text.encode())
            writer.write(example.SerializeToString())
        writer.close()


def own_rows(array):
    return np.concatenate([np.asarray(each.data) for each in array.addressable_shards if each.replica_id == 0] or [[]])


def whole(variable):
    array = variable.get_value()
    return np.asarray(jax.jit(lambda each: each, out_shardings=array.sharding.update(spec=jax.P()))(array))


class Watched:
    """A compiled step, and what to do after each of its calls."""

    def __init__(self, step, watch):
        self._step = step
        self._watch = watch
        self.lower = step.lower

    def __call__(self, state, batch):
        return self._watch(self._step, state, batch)


def train(step, state, batch):
    state, metrics = step(state, batch)
    adam, *_, control = (each for _, each in sorted(state["optimizer"]["opt_state"].items()))
    if len(ids := own_rows(batch["inputs"])):
        tokens = int(np.count_nonzero(own_rows(batch["targets_segmentation"])))
        if witness.RECIPE_BATCH_TOKENS:
            assert 2 * tokens <= ids.size, "half of the tokens are masked"
            tokens = ids.size
        witness.trained_on(ids, metrics["scalar"]["learning/lm_loss"], tokens)
    values = {name: float(control[name].get_value()) for name in ("lr", "beta2", "weight_decay") if name in control}
    witness.stepped(count=int(adam["count"].get_value()) - 1, **values)
    return state, metrics


def note_model(kind, state):
    witness.write(kind, seen=whole(state["model"]["token_embedder"]["embedding"])[witness.SEEN_TOKEN].tolist())


def evaluate(step, state, batch):
    if "LOAD" in os.environ:
        nnx.update(state["model"], atoll.jax.load(nnx.filter_state(state["model"], nnx.Param), os.environ["LOAD"]))
    note_model("validation", state)
    return step(state, batch)


def watch():
    from maxtext.common import checkpointing
    from maxtext.input_pipeline import multihost_dataloading
    from maxtext.utils import train_utils

    save = checkpointing.save_checkpoint
    checkpointing.save_checkpoint = lambda *args: note_model("saved", args[2]) or save(*args)
    jit_train = train_utils.jit_train_step
    jit_eval = train_utils.jit_eval_step
    train_utils.jit_train_step = lambda *args, **kwargs: Watched(jit_train(*args, **kwargs), train)
    train_utils.jit_eval_step = lambda *args, **kwargs: Watched(jit_eval(*args, **kwargs), evaluate)
    witness.watch_reports()
    checkpointing.reached_preemption = lambda *_: witness.is_due("preempt")
    form_array = multihost_dataloading._form_global_array

    def form_array_or_fail(path, array, *args, **kwargs):
        if witness.is_due("fail-loader"):
            raise witness.FaultError("no data")
        if witness.RECIPE_BATCH_TOKENS and path[0].key == "targets_segmentation":
            array = array.copy()
            array[:, ::2] = 0
        return form_array(path, array, *args, **kwargs)

    multihost_dataloading._form_global_array = form_array_or_fail


if sys.argv[1:] == ["prepare"]:
    prepare()
else:
    if NODES > 1:
        address = f"{os.environ['JAX_COORDINATOR_IP']}:{os.environ['JAX_COORDINATOR_PORT']}"
        jax.distributed.initialize(address, NODES, int(os.environ["NODE_RANK"]))
    watch()
    given = {word.partition("=")[0] for word in sys.argv[1:]}
    sys.argv[1:1] = [word for word in RECIPE.split() if word.partition("=")[0] not in given]
    runpy.run_module("maxtext.trainers.pre_train.train", run_name="__main__")
