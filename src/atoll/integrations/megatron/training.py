"""A callback that lets Megatron's loop follow the run. Its iterations keep counting this learner's own steps."""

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

from atoll import JoinOptions
from atoll.integrations.megatron.batch import MegatronBatch
from atoll.integrations.megatron.data import endless_loader, shared_loader
from atoll.integrations.megatron.edited_rates import allow_edited_rates
from atoll.integrations.megatron.fields import HYPERPARAMETERS, LAYER_SETTINGS, MODEL_SETTINGS, UNTESTED
from atoll.integrations.megatron.master_check import check_masters_reach_model
from atoll.integrations.megatron.pipeline_stages import share_batches
from atoll.integrations.megatron.shards import declare_shards
from atoll.plugin import (
    InitialWeights,
    TorchJob,
    half_trained,
    loaded_weights,
    missing_weights,
    random_weights,
    refuse,
    settings_named,
    should_attach,
    wrap,
)
from atoll.plugin.trainers import highest


def patch_pretrain() -> None:
    """Make each call of `pretrain` a learner."""

    def pretrain(inner: Callable[..., Any], cfg_container: Any, *args: Any, **kwargs: Any) -> Any:
        if cfg_container.validation.skip_train or not should_attach():
            return inner(cfg_container, *args, **kwargs)
        call = inspect.signature(inner).bind(cfg_container, *args, **kwargs)
        with TorchJob("Megatron") as job:
            refuse("Megatron", _untested_modes(cfg_container, call.arguments, shares_data=job.shares_data))
            callback = MegatronCallback(job, cfg_container)
            callback.install(call.arguments)
            return inner(*call.args, **call.kwargs)

    wrap(training, "pretrain", pretrain)


def _untested_modes(config: Any, arguments: dict[str, Any], *, shares_data: bool) -> dict[str, object]:
    """Return the name of each unsupported mode, with a value that is true if the mode is turned on."""
    args = get_args()
    layers = config.model.transformer
    optimizer = config.optimizer
    parts = args, config.train, config.ddp, config.checkpoint, optimizer, layers
    flags = {}
    for flag in UNTESTED.split():
        flags[f"--{flag.replace('_', '-')}"] = any(getattr(part, flag, None) for part in parts)
    weight_shards = max(layers.gtp_weight_remat_size, layers.expert_gtp_weight_remat_size)
    return flags | {
        f"--optimizer {optimizer.optimizer}": optimizer.optimizer not in ("adam", "sgd"),
        "--cuda-graph-impl full_iteration": layers.cuda_graph_impl == "full_iteration",
        "--tensor-parallel-num-weight-shards": weight_shards > 1,
        "in-process restarts": arguments.get("inprocess_call_wrapper"),
        "a pg_collection of your own": arguments.get("pg_collection"),
        "--dataloader-fast-cache-load": getattr(args, "dataloader_fast_cache_load", None) and shares_data,
        "--dataloader-defer-npy-index-mmap": getattr(args, "dataloader_defer_npy_index_mmap", None) and shares_data,
        "a next_train_iterator of your own": arguments.get("next_train_iterator") and shares_data,
    }


def _initial_weights(checkpointing: Any) -> InitialWeights:
    """Return where the weights come from.

    If `--load` has no checkpoint, Megatron silently starts from random weights. That is intended only for the first
    job of a pretraining, which has the same folder as `--save`.
    """
    if checkpoint_exists(checkpointing.load):
        return loaded_weights(checkpointing.load)
    if checkpointing.pretrained_checkpoint:  # Megatron itself fails if this one is missing.
        return loaded_weights(checkpointing.pretrained_checkpoint)
    if checkpointing.load and (
        checkpointing.finetune or Path(checkpointing.load).resolve() != Path(checkpointing.save or "").resolve()
    ):
        return missing_weights(checkpointing.load, "correct --load; to train from random weights, omit --load")
    return random_weights()


def _newest_iteration(folder: str | None) -> int | None:
    if not folder:
        return None
    tracker = Path(folder, "latest_checkpointed_iteration.txt")
    text = tracker.read_text().strip() if tracker.exists() else ""
    return int(text) if text.isdecimal() else None


def _pad_vocabulary_alike(model: Any) -> None:
    """Pad the vocabulary as Megatron does without tensor parallelism, so that all sites have the same shapes.

    More padding would harm a checkpoint: its new rows would be zero, and take probability from the real tokens.
    """
    tensor_ranks = model.transformer.tensor_model_parallel_size
    multiple = math.lcm(model.make_vocab_size_divisible_by, tensor_ranks)
    model.make_vocab_size_divisible_by = multiple // tensor_ranks  # Megatron multiplies it by the ranks.


def _separate_step_counts(optimizer: Any) -> None:
    """Give each parameter its own tensor for Adam's step count.

    After Megatron resumes a checkpoint, all parameters share one such tensor. Adam would then increase the count once
    per parameter in every step.
    """
    for state in optimizer.state.values():
        if isinstance(state.get("step"), torch.Tensor):
            state["step"] = state["step"].clone()


class MegatronCallback(Callback):  # type: ignore[misc]
    """One call of `pretrain` as a learner."""

    def __init__(self, job: TorchJob, config: Any) -> None:
        self._job = job
        self._config = config
        self._batch = MegatronBatch(config)
        self._learner: Any = None
        self._dataset: Any = None
        self._delayed_exit: SystemExit | None = None
        self._chunk_reads_data: list[bool] = []
        """Whether each of this rank's chunks of the model reads batches."""
        self._weights = _initial_weights(config.checkpoint)
        self._newest_iteration = 0
        """Number of the learner's newest checkpoint, whether or not it is loaded."""
        self._plain_iteration = None if config.checkpoint.finetune else _newest_iteration(config.checkpoint.load)
        """The iteration at which Megatron alone would resume."""

    def install(self, arguments: dict[str, Any]) -> None:
        """Adapt the config, and add this callback and the run's data to the arguments of `pretrain`."""
        config = self._config
        self._separate_outputs()
        _pad_vocabulary_alike(config.model)
        config.scheduler.override_opt_param_scheduler = not config.scheduler.use_checkpoint_opt_param_scheduler
        allow_edited_rates()
        if config.data.dataloader.dataloader_type in (None, "single") and not config.validation.full_validation:
            wrap(training, "build_pretraining_data_loader", endless_loader)
        if self._job.shares_data:
            provider = arguments["train_valid_test_dataset_provider"]
            datasets = functools.update_wrapper(functools.partial(self._build_datasets, provider), provider)
            arguments |= {
                "train_valid_test_dataset_provider": datasets,
                "next_train_iterator": lambda *_: self._batches,
            }
        arguments["callbacks"] = normalize_callbacks(arguments.get("callbacks"))
        arguments["callbacks"].add(self)

    def _separate_outputs(self) -> None:
        checkpointing = self._config.checkpoint
        logger = self._config.logger
        if logger.tensorboard_dir:
            logger.tensorboard_dir = self._job.own_folder(logger.tensorboard_dir)
        if logger.wandb_exp_name:
            logger.wandb_exp_name = self._job.own_name(logger.wandb_exp_name)
        checkpointing.finetune = bool(checkpointing.load)  # Unless the run adopts it, `--load` supplies only weights.
        if checkpointing.save:
            checkpointing.save = self._job.checkpoint_folder(checkpointing.save)

    def on_setup_start(self, context: Any) -> None:
        """Record the length of Megatron's schedule, divide the batch, and choose the checkpoint to resume."""
        train = self._config.train
        self._steps = train.train_iters
        self._samples = train.train_samples or train.train_iters * train.global_batch_size
        self._batch.divide(self._job)
        self._resume()

    def _resume(self) -> None:
        """Resume the learner's newest checkpoint, unless an earlier start has failed with it."""
        checkpointing = self._config.checkpoint
        folder = self._folder_to_resume()
        iteration = _newest_iteration(folder)
        [self._newest_iteration] = highest(iteration or 0)
        newest = None if iteration is None else Path(folder, f"iter_{iteration:07}")
        # The optimizers do not exist yet. They need no preparation, because Megatron loads whole parameter groups.
        if self._job.should_resume(newest, optimizers=[]):
            checkpointing.load = folder
            checkpointing.finetune = False
            checkpointing.load_optim = checkpointing.save_optim
            checkpointing.ckpt_step = None
        else:
            self._offer_plain_checkpoint()

    def _folder_to_resume(self) -> Any:
        """Return the learner's own folder or, in a fork that has not saved yet, its parent's. None without `--save`."""
        own_folder = self._config.checkpoint.save
        [own_iteration] = highest(_newest_iteration(own_folder) or 0)
        if own_iteration or not own_folder:
            return own_folder
        return self._job.parent_folder(own_folder) or own_folder

    def _offer_plain_checkpoint(self) -> None:
        """Resume the checkpoint in `--load` if the run waits for it, and describe it to the syncer in any case."""
        checkpointing = self._config.checkpoint
        [iteration] = highest(self._plain_iteration or 0)
        if not iteration:
            return
        iteration = checkpointing.ckpt_step or iteration
        remedy = "pass --finetune, which loads only its weights"
        self._weights = half_trained(self._weights, iteration, self._steps, remedy)
        checkpointing.finetune = not self._job.should_adopt()

    def on_data_init_start(self, context: Any) -> None:
        """Continue the numbers of a checkpoint that was skipped, and allow at least one more iteration.

        A resumed learner may have reached `train_iters` already, and Megatron would then neither train nor save.
        """
        train = self._config.train
        state = context.train_state
        if state.iteration < self._newest_iteration:
            state.iteration = self._newest_iteration
            # Megatron mistakes iterations without samples for a checkpoint in an old format.
            state.consumed_train_samples = train.global_batch_size
        train.train_iters = max(train.train_iters, state.iteration + 1)

    def _build_datasets(self, provider: Callable[..., Any], sizes: Any, **stage: Any) -> tuple[Any, Any, Any]:
        """Build the data sets. Asking for a single training sample makes Megatron build exactly one epoch."""
        dataset, valid, test = provider((1, *sizes[1:]), **stage)
        self._chunk_reads_data.append(dataset is not None)
        if dataset is not None:
            self._dataset = dataset
        return dataset, valid, test

    def on_train_start(self, context: Any) -> None:
        """Join the run."""
        group = parallel_state.get_data_parallel_group()
        reads_data = self._dataset is not None and parallel_state.get_tensor_model_parallel_rank() == 0
        files = shared_loader(self._dataset, self._config, group) if reads_data else None
        chunks = unwrap_model(context.model)
        chain = getattr(context.optimizer, "chained_optimizers", [context.optimizer])
        wrappers = [wrapper for wrapper in chain if not wrapper.is_stub_optimizer]
        shards = declare_shards(chunks, wrappers)
        check_masters_reach_model(shards, context.optimizer.quantize_and_sync_model_params_from_main_params)
        optimizers = [wrapper.optimizer for wrapper in wrappers]
        for optimizer in optimizers:
            _separate_step_counts(optimizer)
        self._learner = self._join(chunks, optimizers, group)
        self._batches = self._open_iterators(files, len(chunks))
        wrap(training, "get_canonical_lr_for_logging", self._real_lr)
        context.optimizer.quantize_and_sync_model_params_from_main_params()
        self._follow_run(context, context.train_state.iteration)

    def _join(self, chunks: Any, optimizers: list[Any], data_group: Any) -> Any:
        model = self._config.model
        values = {name: getattr(self._config.optimizer, name) for name in HYPERPARAMETERS.split()}
        hyperparameters = {name: value for name, value in values.items() if value is not None}
        return self._job.join(
            chunks,
            optimizers,
            steps=self._steps,
            weights=self._weights,
            settings=settings_named(model, MODEL_SETTINGS) | settings_named(model.transformer, LAYER_SETTINGS),
            tokenizer=get_tokenizer(),
            folder=self._config.checkpoint.save,
            data_group=data_group,
            options=JoinOptions(loss_scaling=model.transformer.fp16, hyperparameters=hyperparameters),
        )

    def _open_iterators(self, files: Any, chunks: int) -> Any:
        """Return Megatron's data iterator or, with a virtual pipeline, a list with one for each chunk of the model."""
        if files is None:
            iterators: list[Any] = [None] * chunks
        else:
            copies = share_batches(self._job.batches(files), sum(self._chunk_reads_data))
            iterators = [RerunDataIterator(copies.pop()) if reads else None for reads in self._chunk_reads_data]
        return iterators if len(iterators) > 1 else iterators[0]

    def _real_lr(self, get_lr: Callable[[Any], float | None], groups: Any) -> float | None:
        lr = get_lr(groups)
        return None if lr is None else float(lr * self._learner.lr_factor)

    def on_train_step_start(self, context: Any) -> None:
        """Take this site's present share of the batch."""
        self._batch.follow(self._learner)

    def on_train_step_end(self, context: Any) -> None:
        """Report the step. Only the last pipeline stage has a loss, which covers the whole batch."""
        config = self._config
        learner = self._learner
        losses = context.loss_dict
        rows = config.train.global_batch_size // parallel_state.get_data_parallel_world_size()
        tokens = rows * config.model.transformer.max_seq_length_per_sample
        loss = losses.get("lm loss", next(iter(losses.values()), None))
        metrics = None if context.grad_norm is None else {"grad_norm": context.grad_norm}
        generation = learner.generation
        try:
            learner.step(tokens, loss, context.skipped_iter, metrics)
        except SystemExit as end:
            if not config.train.exit_signal_handler or config.train.exit_signal != signal.SIGTERM:
                raise
            # Delay the exit until `on_train_end`. Megatron has received SIGTERM too, and saves a checkpoint first.
            self._delayed_exit = end
            return
        # Updates go into the master weights, and the next step copies them into the model. After the last step, or if
        # a new session has replaced all weights, that would be too late.
        if not learner.running or learner.generation != generation:
            context.optimizer.quantize_and_sync_model_params_from_main_params()
        self._follow_run(context, context.train_state.iteration + 1)

    def on_train_end(self, context: Any) -> None:
        """Keep the exit status of a preemption, for which Megatron would report success."""
        if self._delayed_exit is not None:
            raise self._delayed_exit

    def _follow_run(self, context: Any, iteration: int) -> None:
        """Move Megatron's schedule to the run's progress, and its last iteration to the run's expected end."""
        learner = self._learner
        train = self._config.train
        context.scheduler.num_steps = round(learner.progress * self._samples)
        context.scheduler.step(0)
        remaining = max(1, round((learner.length.steps or self._steps) * (1 - learner.progress)))
        train.train_iters = iteration + remaining if learner.running else iteration
        train.train_samples = None
