"""Lets MaxText's loop follow the run. Its step numbers keep counting this learner's own steps."""

from __future__ import annotations

import contextlib
import inspect
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import jax
import numpy as np
from etils import epath
from flax import nnx
from maxtext.common import checkpointing, data_loader
from maxtext.input_pipeline import data_processing_utils, input_pipeline_interface
from maxtext.layers.moe import MoEBiasVar
from maxtext.optimizers.optimizers import get_adamw_mask
from maxtext.utils import exceptions, train_utils

import atoll.jax
from atoll.common.script_state import own_folder
from atoll.errors import ConfigError, DataError
from atoll.integrations.maxtext import REQUIREMENT
from atoll.integrations.maxtext.data import SharedBatches
from atoll.integrations.maxtext.optimizer import Control, controlled_adamw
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
from atoll.learner.initial_weights import declare_loaded_weights, declare_missing_weights, declare_random_weights
from atoll.method.inner_lr import warmup_factor
from atoll.protocol.model_settings import HINT

SETTINGS = """
    decoder_block attention_type num_query_heads num_kv_heads head_dim mlp_activations mlp_activations_limit add_bos
    add_eos normalization_layer_epsilon normalize_embedding_logits sliding_window_size chunk_attn_window_size
    attn_logits_soft_cap final_logits_soft_cap use_qk_norm use_untrainable_positional_embedding rope_type rope_use_scale
    rope_linear_scaling_factor rope_min_timescale rope_max_timescale local_rope_max_timescale global_rope_max_timescale
    global_rope_proportion local_rope_proportion rope_factor mscale rope_interleave rope_attention_scaling
    num_experts_per_tok norm_topk_prob routed_scaling_factor routed_score_func n_routing_groups topk_routing_group
    original_max_position_embeddings beta_fast beta_slow rope_truncate partial_rotary_factor nope_layer_interval
    temperature_tuning
"""
UNTESTED = """
    enable_diloco elastic_enabled enable_single_controller colocated_python_data_input using_pipeline_parallelism
    parameter_memory_host_offload optimizer_memory_host_offload enable_emergency_checkpoint enable_rampup_batch_size
    enable_multi_tier_checkpointing skip_step_on_spikes trainable_parameters_mask compiled_trainstep_file use_sft
    use_dpo use_multimodal load_full_state_path grain_use_elastic_iterator retry_dropless_first_steps
"""
LOOP = ("jax_device_state", "python_vars", "immutable_data")
"""The dictionaries in which `train_loop` keeps its state. Its module is `__main__`, so no function there is wrapped."""


def patch_training() -> None:
    """Make MaxText's `train_loop` a learner."""
    wrap(train_utils, "setup_train_loop", _set_up)


def _untested_modes(config: Any) -> dict[str, object]:
    kind, files = (getattr(each, "value", each) for each in (config.dataset_type, config.grain_file_type))
    optimizer = getattr(config.opt_type, "value", config.opt_type)
    remedy = "unless you pass --private-data"
    return settings_named(config, UNTESTED) | {
        f"opt_type={optimizer}": optimizer != "adamw",
        "lora.enable_lora": config.lora.enable_lora,
        "moe_dropless_fallback=step": config.moe_dropless_fallback == "step",
        "expansion_factor_real_data": config.expansion_factor_real_data > 0,
        f"dataset_type={kind}, {remedy}": shares_data() and kind not in ("grain", "synthetic"),
        f"hf_path, {remedy}": shares_data() and kind == "grain" and not config.grain_train_files,
        f"grain_file_type={files}, {remedy}": shares_data() and files not in ("arrayrecord", "parquet"),
    }


def _set_up(set_up: Callable[..., Any], config: Any, *args: Any, **kwargs: Any) -> Any:
    refuse("MaxText", _untested_modes(config))
    name = os.environ["ATOLL_NAME"]
    values = config.get_keys()
    name_tracker_runs(name)
    _declare_weights(config)
    values["checkpoint_dir"] = config.checkpoint_dir and checkpoint_folder(config.checkpoint_dir, name)
    values["wandb_run_name"] = config.wandb_run_name and own_name(config.wandb_run_name, name)
    values |= {key: values[key] and own_folder(values[key], name) for key in ("tensorboard_dir", "metrics_dir")}
    if shares_data():
        input_pipeline_interface.make_grain_train_iterator = SharedBatches
    train_utils.validate_completed_steps = lambda *_: None  # the run decides when training is complete
    wrap(
        train_utils, "create_training_optimizer", lambda create, *a, **k: (create(*a, **k)[0], controlled_adamw(config))
    )
    wrap(train_utils, "prepare_before_run_start", _join)
    data_loader.loader_exception_guard = _raise_data_errors
    return set_up(config, *args, **kwargs)


def _declare_weights(config: Any) -> None:
    """Call this while `checkpoint_dir` is the folder from which MaxText would continue without Atoll."""
    if config.load_parameters_path:  # MaxText itself fails if it is missing.
        declare_loaded_weights(config.load_parameters_path)
        return
    folder = epath.Path(config.checkpoint_dir or "")
    steps = []
    if config.enable_checkpointing and folder.exists():
        steps = [int(path.name) for path in folder.iterdir() if path.name.isdecimal() and (path / "items").exists()]
    if steps:
        remedy = "set load_parameters_path to it; to train from random weights, use another run_name"
        declare_missing_weights(folder / str(max(steps)) / "items", remedy)
    else:
        declare_random_weights()


@contextlib.contextmanager
def _raise_data_errors(config: Any) -> Iterator[None]:
    """Replace MaxText's guard, which turns every error of its loader into a successful end."""
    try:
        yield
    except StopIteration:
        raise DataError("MaxText ran out of data before the end of the run; raise num_epoch") from None


def _join(prepare: Callable[..., None], config: Any, state: Any, schedule: Any, *args: Any, **kwargs: Any) -> None:
    """The steps are compiled by now, so the run does not wait for that."""
    prepare(config, state, schedule, *args, **kwargs)
    loops = (each.frame.f_locals for each in inspect.stack(0) if each.function == "train_loop")
    if not set(LOOP) <= (loop := next(loops, {})).keys():
        raise ConfigError(f"Atoll cannot attach to this training loop of MaxText; pip install {REQUIREMENT}")
    Attached(config, schedule, *map(loop.get, LOOP))


class Attached:
    """The loop as a learner. It wraps the compiled step, which precedes checkpoints and evaluations."""

    def __init__(self, config: Any, schedule: Any, device: Any, counters: Any, limits: Any) -> None:
        self._config = config
        self._counters = counters
        self._limits = limits
        self._rates = np.asarray(jax.vmap(schedule)(np.arange(config.steps)))  # calling it would wait for the device
        tokenizes = config.tokenize_train_data and config.dataset_type != "synthetic"
        program = Program(
            length={"steps": config.steps},
            tokenizer=data_processing_utils.get_tokenizer_and_pad_id(config)[0] if tokenizes else None,
            settings=settings_named(config, SETTINGS) | {HINT: "MaxText"},
            title="MaxText" * (jax.process_index() == 0),
            folder=config.checkpoint_dir or "",
        )
        self._learner, params = program.join(atoll.jax.join, _params_of(state := device["state"]), donate=True)
        _assign(_params_of(state), params)
        self._metrics: dict[str, Any] = {}
        self._decays = _decay_mask(config, params)
        self._control = Control(0.0, 0.0, 0.0, int(_control_of(state)["rollbacks"].get_value()))
        self._fresh_at = (0, 0.0 if counters["step"] else self._learner.progress)
        """This learner's steps and the run's progress when a fresh optimizer began."""
        self._learner._rank.report_hooks.append(lambda report: replace(report, lr=self._control.lr))
        counters["metric_logger_instance"].learning_rate_schedule = lambda _: self._control.lr
        device["p_train_step"] = partial(self._step, device["p_train_step"])
        limits["steps"] = counters["step"] + 1
        self._state = state
        wrap(checkpointing, "_handle_post_checkpoint_preemption", self._leave_if_preempted)

    def _leave_if_preempted(self, check: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """MaxText stops for a preemption in the same way as for its target loss, which would end the run."""
        try:
            check(*args, **kwargs)
        except exceptions.StopTraining:
            self._learner.leave(_params_of(self._state))
            raise

    def _step(self, train_step: Callable[..., Any], state: Any, *batch: Any) -> tuple[Any, Any]:
        learner = self._learner
        limits = self._limits
        if not learner.running:  # this iteration only evaluates
            return state, {key: dict(each) for key, each in self._metrics.items()}
        self._follow(state)
        state, self._metrics = train_step(state, *batch)
        scalars = self._metrics["scalar"]
        decay = self._control.lr * self._control.weight_decay
        step = scalars["learning/total_weights"], scalars["learning/lm_loss"]
        params = learner.step(_params_of(state), *step, decay=jax.tree.map(lambda each: each * decay, self._decays))
        _assign(_params_of(state), params)
        self._state = state
        evaluates = not learner.running and limits["eval_interval"] > 0
        limits["steps"] = self._counters["step"] + 1 + (learner.running or evaluates)
        if evaluates:
            limits.update(eval_interval=1, eval_start_step=0)
        return state, self._metrics

    def _follow(self, state: Any) -> None:
        """Set the hyperparameters of the next step, and reset a state from before a rollback."""
        learner = self._learner
        config = self._config
        translation = self._learner.translation
        if self._control.rollbacks < learner.rollbacks:
            self._fresh_at = (learner.steps, learner.progress)
            adam = state["optimizer"]["opt_state"][0]
            _assign(adam, jax.tree.map(lambda each: jax.numpy.zeros_like(each, device=each.sharding), adam))
        warmup = (
            1.0 if learner.settings.keep_recipe else warmup_factor(learner.steps - self._fresh_at[0], self._fresh_at[1])
        )
        lr = float(self._rates[min(round(learner.progress * config.steps), config.steps - 1)]) * warmup
        weight_decay = config.adam_weight_decay * translation.decay_factor
        self._control = Control(
            lr * translation.lr_factor, translation.beta2(config.adam_b2), weight_decay, learner.rollbacks
        )
        for name, value in self._control._asdict().items():
            variable = _control_of(state)[name]
            variable.set_value(_replicated(np.float32(value), variable.get_value().sharding))


def _replicated(value: Any, sharding: Any) -> Any:
    return jax.make_array_from_callback((), sharding, lambda _: value)


def _params_of(state: Any) -> Any:
    return nnx.filter_state(state["model"], (nnx.Param, MoEBiasVar))


def _control_of(state: Any) -> Any:
    chain = state["optimizer"]["opt_state"]
    return chain[max(chain)]


def _decay_mask(config: Any, params: Any) -> Any:
    """Return 1 for each variable that AdamW decays, and 0 for the others."""
    decays = (get_adamw_mask(config) or partial(jax.tree.map, lambda _: True))(nnx.to_pure_dict(params))
    flat = nnx.traversals.flatten_mapping(decays)
    return nnx.map_state(lambda path, each: float(flat[path] and isinstance(each, nnx.Param)), params)


def _assign(target: Any, values: Any) -> None:
    """Change variables in place. The loop keeps references to its first ones, which must not pin a second model."""
    for (_, variable), (_, new) in zip(nnx.to_flat_state(target), nnx.to_flat_state(values), strict=True):
        variable.set_value(new.get_value())
