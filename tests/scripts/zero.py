"""A user's script with a Trainer and DeepSpeed, without a line for Atoll: zero.py STAGE trainer|deepspeed."""

import sys
from pathlib import Path

from accelerate import DistributedType, PartialState
from transformers import training_args

from tests.scripts.tiny_gpt2 import tiny_gpt2, trainer_of
from tests.support.processes.cluster_jobs import import_deepspeed

import_deepspeed()
# Without a GPU, several ranks and bf16 need `use_cpu`, but that switches DeepSpeed off.
training_args.is_torch_bf16_gpu_available = lambda: True
PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
stage, scheduler = sys.argv[1:]
buckets = {"reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000, "stage3_prefetch_bucket_size": 10_000}
zero = {"stage": int(stage), "stage3_param_persistence_threshold": 100, **buckets}
zero["stage3_gather_16bit_weights_on_model_save"] = True
config = {"zero_optimization": zero, "bf16": {"enabled": True}, "gradient_accumulation_steps": "auto"}
config |= {"train_batch_size": "auto", "train_micro_batch_size_per_gpu": "auto", "gradient_clipping": "auto"}
if scheduler == "deepspeed":
    automatic = dict.fromkeys(("warmup_min_lr", "warmup_max_lr", "warmup_num_steps", "total_num_steps"), "auto")
    config["scheduler"] = {"type": "WarmupDecayLR", "params": automatic}
    config["optimizer"] = {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}
arguments = {"num_train_epochs": 24, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
arguments |= {"logging_steps": 1, "warmup_steps": 4, "save_strategy": "steps", "save_steps": 50}
trainer = trainer_of(Path("out"), model=tiny_gpt2(), deepspeed=config, use_cpu=False, bf16=True, **arguments)
trainer.train()
trainer.save_model()
trainer.save_state()
