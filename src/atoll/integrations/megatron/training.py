"""A callback that lets Megatron's loop follow the run. Its iterations keep counting this learner's own steps."""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.rerun_state_machine import RerunDataIterator
from megatron.core.utils import unwrap_model
from megatron.training import get_args, get_tokenizer, training
from megatron.training.callbacks import Callback, normalize_callbacks
from megatron.training.checkpointing import checkpoint_exists

import atoll
from atoll.common.script_state import own_folder
from atoll.integrations.attach import attaches, has_trained
from atoll.integrations.megatron.data import endless_loader, shared_loader
from atoll.integrations.megatron.shards import declare_shards
from atoll.integrations.megatron.stages import share_batches
from atoll.integrations.program import (
    Program,
    checkpoint_folder,
    name_tracker_runs,
    own_name,
    refuse,
    settings_named,
    shares_data,
    wrap,
)
from atoll.integrations.trainers import blaming, learner_name, resumable
from atoll.learner.initial_weights import declare_loaded_weights, declare_missing_weights, declare_random_weights
from atoll.learner.pytorch.parallel.parallelism import place_in
from atoll.protocol.model_settings import HINT

MODEL_SETTINGS = (
    "position_embedding_type rotary_percent rotary_base rope_scaling rope_scaling_factor seq_len_interpolation_factor"
)
LAYER_SETTINGS = """
    num_attention_heads num_query_groups kv_channels softmax_scale softmax_type attn_logit_softcapping window_size
    window_attn_skip_freq normalization layernorm_epsilon layernorm_zero_centered_gamma qk_l2_norm no_rope_freq
    apply_residual_connection_post_layernorm gated_linear_unit activation_func glu_linear_offset rotary_interleaved
    activation_func_clamp_value rope_type rotary_scaling_factor mscale mscale_all_dim mup_embedding_mult mup_output_mult
    moe_router_topk moe_router_num_groups moe_router_group_topk moe_router_pre_softmax moe_router_topk_scaling_factor
    moe_router_score_function moe_apply_probs_on_input moe_mlp_glu_interleave_size
"""
UNTESTED = """
    use_precision_aware_optimizer fp8_param_gather fp4_param_gather use_megatron_fsdp use_torch_fsdp2 qk_clip
    optimizer_cpu_offload optimizer_cuda_graph use_layer_wise_distributed_optimizer embedding_min_norm rampup_batch_size
    overlap_param_gather_with_optimizer_step step_batch_size_schedule phase_transition_iterations iterations_to_skip
    train_full_dataset moe_use_upcycling dynamic_context_parallel sequence_packing_scheduler non_persistent_ckpt_type
"""


def patch_pretrain() -> None:
    """Make each call of `pretrain` a learner."""

    def pretrain(inner: Callable[..., Any], cfg_container: Any, *args: Any, **kwargs: Any) -> Any:
        if cfg_container.validation.skip_train or not attaches([]):
            return inner(cfg_container, *args, **kwargs)
        call = inspect.signature(inner).bind(cfg_container, *args, **kwargs)
        with Attached(cfg_container, call.arguments).cleanup:
            result = inner(*call.args, **call.kwargs)
        has_trained()
        return result

    wrap(training, "pretrain", pretrain)


def _untested_modes(config: Any, arguments: dict[str, Any]) -> dict[str, object]:
    args = get_args()
    layers = config.model.transformer
    optimizer = config.optimizer
    parts = args, config.train, config.ddp, optimizer, layers
    return {
        f"--{flag.replace('_', '-')}": any(getattr(part, flag, None) for part in parts) for flag in UNTESTED.split()
    } | {
        f"--optimizer {optimizer.optimizer}": optimizer.optimizer not in ("adam", "sgd"),
        "--cuda-graph-impl full_iteration": layers.cuda_graph_impl == "full_iteration",
        "--tensor-parallel-num-weight-shards": max(layers.gtp_weight_remat_size, layers.expert_gtp_weight_remat_size)
        > 1,
        "in-process restarts": arguments.get("inprocess_call_wrapper"),
        "a pg_collection of your own": arguments.get("pg_collection"),
        "--dataloader-fast-cache-load": getattr(args, "dataloader_fast_cache_load", None) and shares_data(),
        "--dataloader-defer-npy-index-mmap": getattr(args, "dataloader_defer_npy_index_mmap", None) and shares_data(),
        "a next_train_iterator of your own": arguments.get("next_train_iterator") and shares_data(),
    }


def _declare_weights(saving: Any) -> None:
    """Megatron starts from random weights if `--load` has no checkpoint. That is usual only if it is `--save` too."""
    if checkpoint_exists(saving.load):
        declare_loaded_weights(saving.load)
    elif saving.pretrained_checkpoint:  # Megatron itself fails if this one is missing.
        declare_loaded_weights(saving.pretrained_checkpoint)
    elif saving.load and (saving.finetune or Path(saving.load).resolve() != Path(saving.save or "").resolve()):
        declare_missing_weights(saving.load, "correct --load; to train from random weights, omit --load")
    else:
        declare_random_weights()


def _pad_vocabulary_alike(model: Any) -> None:
    """Pad the vocabulary as Megatron does without tensor parallelism, so that all sites have the same shapes.

    More padding would harm a checkpoint: its new rows would be zero, and take probability from the real tokens.
    """
    tensor_ranks = model.transformer.tensor_model_parallel_size
    multiple = math.lcm(model.make_vocab_size_divisible_by, tensor_ranks)
    model.make_vocab_size_divisible_by = multiple // tensor_ranks  # Megatron multiplies it by the ranks.


def _separate_step_counts(optimizer: Any) -> None:
    """Megatron resumes PyTorch's Adam with one count for all parameters, which each of them would then increase."""
    for state in optimizer.state.values():
        if isinstance(state.get("step"), torch.Tensor):
            state["step"] = state["step"].clone()


class Attached(Callback):  # type: ignore[misc]
    """One call of `pretrain` as a learner. It changes the call's `arguments`."""

    def __init__(self, config: Any, arguments: dict[str, Any]) -> None:
        refuse("Megatron", _untested_modes(config, arguments))
        self._config = config
        self.cleanup = contextlib.ExitStack()
        self._learner: Any = None
        self._dataset: Any = None
        self._exit: SystemExit | None = None
        self._readers: list[bool] = []
        """Whether each of this rank's chunks of the model reads batches."""
        _declare_weights(config.checkpoint)
        self._separate_outputs(learner_name(None))
        _pad_vocabulary_alike(config.model)
        config.scheduler.override_opt_param_scheduler = not config.scheduler.use_checkpoint_opt_param_scheduler
        if config.data.dataloader.dataloader_type in (None, "single") and not config.validation.full_validation:
            wrap(training, "build_pretraining_data_loader", endless_loader)
        if shares_data():
            provider = arguments["train_valid_test_dataset_provider"]
            datasets = functools.update_wrapper(functools.partial(self._datasets, provider), provider)
            arguments |= {
                "train_valid_test_dataset_provider": datasets,
                "next_train_iterator": lambda *_: self._batches,
            }
        arguments["callbacks"] = normalize_callbacks(arguments.get("callbacks"))
        arguments["callbacks"].add(self)

    def _separate_outputs(self, name: str) -> None:
        saving = self._config.checkpoint
        logger = self._config.logger
        name_tracker_runs(name)
        logger.tensorboard_dir = logger.tensorboard_dir and own_folder(logger.tensorboard_dir, name)
        logger.wandb_exp_name = logger.wandb_exp_name and own_name(logger.wandb_exp_name, name)
        saving.finetune = bool(saving.load)  # a checkpoint from before the run gives only its weights
        saving.save = saving.save and checkpoint_folder(saving.save, name)

    def on_setup_start(self, context: Any) -> None:
        """Resume the learner's newest checkpoint, unless an earlier start has failed with it."""
        saving = self._config.checkpoint
        tracker = Path(saving.save or "", "latest_checkpointed_iteration.txt")
        newest = (
            tracker.with_name(f"iter_{tracker.read_text().strip():0>7}") if saving.save and tracker.exists() else None
        )
        if resumed := resumable(newest):
            saving.load = saving.save
            saving.finetune = False
            saving.load_optim = saving.save_optim
            saving.ckpt_step = None
        self.cleanup.enter_context(blaming(resumed, lambda: self._learner))

    def on_data_init_start(self, context: Any) -> None:
        """Note the recipe's length. Megatron would not save at the end if this learner had already reached it."""
        train = self._config.train
        self._steps = train.train_iters
        self._samples = train.train_samples or train.train_iters * train.global_batch_size
        train.train_iters = max(train.train_iters, context.train_state.iteration + 1)

    def _datasets(self, provider: Callable[..., Any], sizes: Any, **stage: Any) -> tuple[Any, Any, Any]:
        """For a single sample, Megatron builds one epoch of each data set."""
        dataset, valid, test = provider((1, *sizes[1:]), **stage)
        self._readers.append(dataset is not None)
        self._dataset = self._dataset if dataset is None else dataset
        return dataset, valid, test

    def on_train_start(self, context: Any) -> None:
        """Join the run."""
        config = self._config
        group = parallel_state.get_data_parallel_group()
        reads = self._dataset is not None and parallel_state.get_tensor_model_parallel_rank() == 0
        files = shared_loader(self._dataset, config, place_in("data_group", group)) if reads else None
        chunks = unwrap_model(context.model)
        chain = getattr(context.optimizer, "chained_optimizers", [context.optimizer])
        declare_shards(chunks, optimizers := [each for each in chain if not each.is_stub_optimizer])
        for each in optimizers:
            _separate_step_counts(each.optimizer)
        program = Program(
            length={"steps": self._steps},
            tokenizer=get_tokenizer(),
            settings=settings_named(config.model, MODEL_SETTINGS)
            | settings_named(config.model.transformer, LAYER_SETTINGS)
            | {HINT: "Megatron"},
            options={"loss_scaling": config.model.transformer.fp16},
            title="Megatron" * (torch.distributed.get_rank() == 0),
            folder=config.checkpoint.save or "",
        )
        learner = program.join(atoll.join, chunks, [each.optimizer for each in optimizers], data_group=group)
        self._learner = self.cleanup.enter_context(learner)
        self._batches = files and self._iterators(
            self.cleanup.enter_context(contextlib.closing(learner.batches(files)))
        )
        self._batches = self._batches or ([None] * len(chunks) if chunks[1:] else None)
        wrap(
            training, "get_canonical_lr_for_logging", lambda get, groups: (lr := get(groups)) and lr * learner.lr_factor
        )
        context.optimizer.quantize_and_sync_model_params_from_main_params()
        self._follow(context, context.train_state.iteration)

    def _iterators(self, batches: Any) -> Any:
        """With a virtual pipeline, each chunk that reads has its own iterator over the same batches."""
        copies = share_batches(iter(batches), sum(self._readers))
        iterators = [RerunDataIterator(copies.pop()) if reads else None for reads in self._readers]
        return iterators if iterators[1:] else iterators[0]

    def on_train_step_end(self, context: Any) -> None:
        """Report the step. The last stage has the loss of the whole batch."""
        config = self._config
        learner = self._learner
        losses = context.loss_dict
        rows = config.train.global_batch_size // parallel_state.get_data_parallel_world_size()
        loss = losses.get("lm loss", next(iter(losses.values()), None))
        metrics = None if context.grad_norm is None else {"grad_norm": context.grad_norm}
        generation = learner.generation
        try:
            learner.step(rows * config.model.transformer.max_seq_length_per_sample, loss, context.skipped_iter, metrics)
        except SystemExit as end:
            if not config.train.exit_signal_handler or config.train.exit_signal != signal.SIGTERM:
                raise
            self._exit = end  # Megatron has received the signal too, and saves first
            return
        if not learner.running or learner.generation != generation:  # other updates can wait for the next step
            context.optimizer.quantize_and_sync_model_params_from_main_params()
        self._follow(context, context.train_state.iteration + 1)

    def on_train_end(self, context: Any) -> None:
        """Keep the exit status of a preemption, for which Megatron would report success."""
        if self._exit is not None:
            raise self._exit

    def _follow(self, context: Any, iteration: int) -> None:
        """Show Megatron the run's place in the schedule, and its end."""
        learner = self._learner
        train = self._config.train
        context.scheduler.num_steps = round(learner.progress * self._samples)
        context.scheduler.step(0)
        remaining = max(1, round((learner.length.steps or self._steps) * (1 - learner.progress)))
        train.train_iters = iteration + remaining * learner.running
        train.train_samples = None
