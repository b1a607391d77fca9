"""Lets MaxText's loop follow the run. Its step numbers keep counting this learner's own steps."""

import contextlib
import inspect
import logging
from collections.abc import Callable, Iterator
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

from atoll.errors import ConfigError, DataError
from atoll.integrations.maxtext import REQUIREMENT
from atoll.integrations.maxtext.batch import divide_batch
from atoll.integrations.maxtext.data import SharedBatches
from atoll.integrations.maxtext.fields import HYPERPARAMETERS, SETTINGS, UNTESTED
from atoll.integrations.maxtext.optimizer import Control, controlled_adamw
from atoll.learner.options import JoinOptions
from atoll.plugin import (
    InitialWeights,
    JaxJob,
    loaded_weights,
    missing_weights,
    random_weights,
    refuse,
    settings_named,
    wrap,
)
from atoll.plugin.program import plain_value

_log = logging.getLogger("atoll")
LOOP = ("jax_device_state", "python_vars", "immutable_data")
"""Local dictionaries in which `train_loop` keeps its state.

Atoll changes these dictionaries instead of wrapping the loop's functions, because their module runs as `__main__`.
"""


def patch_training() -> None:
    """Make MaxText's `train_loop` a learner."""
    wrap(train_utils, "setup_train_loop", _set_up)


def _untested_modes(config: Any, *, shares_data: bool) -> dict[str, object]:
    """Return the name of each unsupported mode, with a value that is true if the mode is turned on."""
    kind = plain_value(config.dataset_type)
    files = plain_value(config.grain_file_type)
    optimizer = plain_value(config.opt_type)
    remedy = "unless you pass --private-data"
    return settings_named(config, UNTESTED) | {
        f"opt_type={optimizer}": optimizer != "adamw",
        "lora.enable_lora": config.lora.enable_lora,
        "moe_dropless_fallback=step": config.moe_dropless_fallback == "step",
        "expansion_factor_real_data": config.expansion_factor_real_data > 0,
        f"dataset_type={kind}, {remedy}": shares_data and kind not in ("grain", "synthetic"),
        f"hf_path, {remedy}": shares_data and kind == "grain" and not config.grain_train_files,
        f"grain_file_type={files}, {remedy}": shares_data and files not in ("arrayrecord", "parquet"),
    }


def _set_up(set_up: Callable[..., Any], config: Any, *args: Any, **kwargs: Any) -> Any:
    job = JaxJob("MaxText")
    refuse("MaxText", _untested_modes(config, shares_data=job.shares_data))
    divide_batch(job, config)
    weights = _initial_weights(config)
    _separate_outputs(job, config)
    _resume_parent(job, config)
    if job.shares_data:
        input_pipeline_interface.make_grain_train_iterator = SharedBatches
    train_utils.validate_completed_steps = lambda *_: None  # The run decides when training is complete.
    wrap(train_utils, "create_training_optimizer", partial(_create_optimizer, config))
    wrap(train_utils, "prepare_before_run_start", partial(_join, job, weights))
    data_loader.loader_exception_guard = _raise_data_errors
    return set_up(config, *args, **kwargs)


def _separate_outputs(job: JaxJob, config: Any) -> None:
    """Give the learner its own folders, and its own runs in trackers."""
    values = config.get_keys()
    if config.checkpoint_dir:
        values["checkpoint_dir"] = job.checkpoint_folder(config.checkpoint_dir)
    if config.wandb_run_name:
        values["wandb_run_name"] = job.own_name(config.wandb_run_name)
    for key in ("tensorboard_dir", "metrics_dir"):
        if values[key]:
            values[key] = job.own_folder(values[key])


def _resume_parent(job: JaxJob, config: Any) -> None:
    """In a fork that has no checkpoint of its own yet, load the parent's optimizer."""
    if not config.checkpoint_dir:
        return
    checkpoint = _newest_checkpoint(config, job.parent_folder(config.checkpoint_dir))
    if checkpoint is not None and _newest_checkpoint(config, config.checkpoint_dir) is None:
        values = config.get_keys()
        values.update(load_full_state_path=checkpoint, load_parameters_path="", source_checkpoint_layout="orbax")
        wrap(checkpointing, "load_state_if_possible", partial(_load_unless_damaged, checkpoint))


def _load_unless_damaged(checkpoint: str, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    try:
        return load(*args, **kwargs)
    except Exception as error:  # Orbax raises many types, and a fork can do without its parent's optimizer.
        _log.warning("%s cannot be loaded (%s), so this start uses a fresh optimizer", checkpoint, type(error).__name__)
        return None, None


def _newest_checkpoint(config: Any, folder: str | None) -> str | None:
    if not config.enable_checkpointing or not folder or not epath.Path(folder).exists():
        return None
    paths = [path for path in epath.Path(folder).iterdir() if path.name.isdecimal() and (path / "items").exists()]
    newest = max(paths, key=lambda path: int(path.name), default=None)
    return None if newest is None else str(newest / "items")


def _create_optimizer(config: Any, create: Callable[..., Any], /, *args: Any, **kwargs: Any) -> tuple[Any, Any]:
    schedule, *_ = create(*args, **kwargs)
    return schedule, controlled_adamw(config)


def _initial_weights(config: Any) -> InitialWeights:
    """Return where the initial weights come from. Call this before `_separate_outputs` changes `checkpoint_dir`."""
    if config.load_parameters_path:  # MaxText itself fails if it is missing.
        return loaded_weights(config.load_parameters_path)
    checkpoint = _newest_checkpoint(config, config.checkpoint_dir)
    if checkpoint is not None:
        remedy = "set load_parameters_path to it; to train from random weights, use another run_name"
        return missing_weights(checkpoint, remedy)
    return random_weights()


@contextlib.contextmanager
def _raise_data_errors(config: Any) -> Iterator[None]:
    """Replace MaxText's guard, which turns every error of its loader into a successful end."""
    try:
        yield
    except StopIteration:
        raise DataError("MaxText ran out of data before the end of the run; raise num_epoch") from None


def _join(
    job: JaxJob,
    weights: InitialWeights,
    prepare: Callable[..., None],
    config: Any,
    state: Any,
    schedule: Any,
    *args: Any,
    **kwargs: Any,
) -> None:
    """Join right before the first step. That step is compiled by now, so the run does not wait for the compiler."""
    prepare(config, state, schedule, *args, **kwargs)
    loops = (caller.frame.f_locals for caller in inspect.stack(0) if caller.function == "train_loop")
    loop = next(loops, {})
    if any(name not in loop for name in LOOP):
        raise ConfigError(f"Atoll cannot attach to this training loop of MaxText; pip install {REQUIREMENT}")
    MaxTextLoop(job, weights, config, schedule, *map(loop.get, LOOP))


class MaxTextLoop:
    """The loop as a learner. It wraps the compiled step, which precedes checkpoints and evaluations.

    `device`, `counters` and `limits` are the dictionaries that `LOOP` names. It steers the loop by changing them.
    """

    def __init__(
        self, job: JaxJob, weights: InitialWeights, config: Any, schedule: Any, device: Any, counters: Any, limits: Any
    ) -> None:
        self._config = config
        self._counters = counters
        self._limits = limits
        self._state = device["state"]
        self._metrics: dict[str, Any] = {}
        # The schedule is tabulated, because calling it in each step would wait for the device.
        self._rates = np.asarray(jax.vmap(schedule)(np.arange(config.steps)))

        self._learner, params = job.join(
            _params_of(self._state),
            steps=config.steps,
            weights=weights,
            settings=settings_named(config, SETTINGS),
            tokenizer=_tokenizer_of(config),
            folder=config.checkpoint_dir,
            donate=True,
            options=JoinOptions(hyperparameters={name: getattr(config, name) for name in HYPERPARAMETERS.split()}),
        )
        _assign(_params_of(self._state), params)
        if counters["step"]:  # MaxText has resumed a checkpoint.
            self._learner._policy.skip_warmup()
        self._decays = _decay_mask(config, params)
        rollbacks = int(_control_of(self._state)["rollbacks"].get_value())
        self._control = Control(lr=0.0, beta2=0.0, weight_decay=0.0, rollbacks=rollbacks)

        counters["metric_logger_instance"].learning_rate_schedule = lambda _: self._control.lr
        device["p_train_step"] = partial(self._step, device["p_train_step"])
        self._allow_iterations(1)
        wrap(checkpointing, "_handle_post_checkpoint_preemption", self._leave_if_preempted)
        wrap(counters["metric_logger_instance"], "_finalize_eval_metrics", self._stop_at_target_loss)

    def _allow_iterations(self, count: int) -> None:
        """Let the loop end after this many iterations, including the current one."""
        self._limits["steps"] = self._counters["step"] + count

    def _leave_if_preempted(self, check: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Turn a preemption into a planned exit."""
        try:
            check(*args, **kwargs)
        except exceptions.StopTraining:
            self._learner.leave(_params_of(self._state))
            raise

    def _stop_at_target_loss(self, finalize: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Turn `target_eval_loss` into an early stop."""
        try:
            finalize(*args, **kwargs)
        except exceptions.StopTraining as error:
            stop = error
        else:
            return
        self._learner.close()  # Inside the `except` block, this would report a failure.
        raise stop

    def _step(self, train_step: Callable[..., Any], state: Any, *batch: Any) -> tuple[Any, Any]:
        """Train one step and exchange work.

        Then allow one more iteration if the run goes on or needs a last evaluation.
        """
        if not self._learner.running:  # This is the extra iteration that evaluates the final model.
            return state, {group: dict(values) for group, values in self._metrics.items()}
        self._reset_after_rollback(state)
        self._set_hyperparameters(state)
        state, self._metrics = train_step(state, *batch)
        self._exchange(state)
        self._state = state
        if self._learner.running:
            self._allow_iterations(2)
        elif self._limits["eval_interval"] > 0:
            self._limits.update(eval_interval=1, eval_start_step=0)
            self._counters["checkpoint_manager"] = None  # That iteration trains nothing, so it must save nothing.
            self._allow_iterations(2)
        else:
            self._allow_iterations(1)
        return state, self._metrics

    def _exchange(self, state: Any) -> None:
        scalars = self._metrics["scalar"]
        step_decay = self._control.lr * self._control.weight_decay
        params = self._learner.step(
            _params_of(state),
            tokens=scalars["learning/total_weights"],
            loss=scalars["learning/lm_loss"],
            decay=jax.tree.map(lambda decays: decays * step_decay, self._decays),
        )
        _assign(_params_of(state), params)

    def _reset_after_rollback(self, state: Any) -> None:
        if self._control.rollbacks >= self._learner.rollbacks:
            return
        adam = state["optimizer"]["opt_state"][0]
        zeros = jax.tree.map(lambda array: jax.numpy.zeros_like(array, device=array.sharding), adam)
        _assign(adam, zeros)
        self._learner._policy.restart_warmup()

    def _set_hyperparameters(self, state: Any) -> None:
        config = self._config
        schedule_step = min(round(self._learner.progress * config.steps), config.steps - 1)
        recipe_lr = float(self._rates[schedule_step])
        adamw = self._learner.adamw_hyperparams(recipe_lr, config.adam_b2, config.adam_weight_decay)
        self._control = Control(adamw["learning_rate"], adamw["b2"], adamw["weight_decay"], self._learner.rollbacks)
        for name, value in self._control._asdict().items():
            variable = _control_of(state)[name]
            variable.set_value(_replicated(np.float32(value), variable.get_value().sharding))


def _tokenizer_of(config: Any) -> Any:
    if not config.tokenize_train_data or config.dataset_type == "synthetic":
        return None
    tokenizer, _ = data_processing_utils.get_tokenizer_and_pad_id(config)
    return tokenizer


def _replicated(value: Any, sharding: Any) -> Any:
    return jax.make_array_from_callback((), sharding, lambda _: value)


def _params_of(state: Any) -> Any:
    return nnx.filter_state(state["model"], (nnx.Param, MoEBiasVar))


def _control_of(state: Any) -> Any:
    """Return the variables of `Control`, which is the last entry in the optimizer's chain of states."""
    chain = state["optimizer"]["opt_state"]
    return chain[max(chain)]


def _decay_mask(config: Any, params: Any) -> Any:
    """Return 1 for each variable that AdamW decays, and 0 for the others."""
    make_mask = get_adamw_mask(config) or partial(jax.tree.map, lambda _: True)
    mask_by_path = nnx.traversals.flatten_mapping(make_mask(nnx.to_pure_dict(params)))
    return nnx.map_state(lambda path, variable: float(mask_by_path[path] and isinstance(variable, nnx.Param)), params)


def _assign(target: Any, values: Any) -> None:
    """Copy values into the existing variables.

    The loop keeps references to its original variables, so replacing them would keep a second model in memory.
    """
    for (_, variable), (_, new) in zip(nnx.to_flat_state(target), nnx.to_flat_state(values), strict=True):
        variable.set_value(new.get_value())
