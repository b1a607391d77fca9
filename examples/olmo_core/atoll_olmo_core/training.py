"""Wraps `Trainer.fit` in a job, and adds a callback that lets its loop follow the run."""

from types import SimpleNamespace

from olmo_core.data import NumpyDatasetConfig, NumpyFSLDataLoader
from olmo_core.optim import SkipStepAdamW
from olmo_core.train import Duration, DurationUnit, Trainer
from olmo_core.train.callbacks import (
    BatchSizeSchedulerCallback,
    Callback,
    EvaluatorCallback,
    ModelMergeCallback,
    SequenceLengthSchedulerCallback,
)
from olmo_core.train.common import TRAIN_CE_LOSS_METRIC
from olmo_core.train.train_module import TransformerTrainModule

from atoll.plugin import TorchJob, refuse, settings_named, should_attach, wrap
from atoll_olmo_core.checkpoints import load_checkpoints
from atoll_olmo_core.data import divide_batch, divide_data, remember_tokenizer

MODULE_SETTINGS = "theta scaling rotary_dim n_heads n_kv_heads head_dim window_size clip_qkv eps top_k"
"""Attributes of the model's modules that change what the weights mean, but not their shapes."""


def patch_trainer():
    wrap(Trainer, "fit", fit)
    wrap(NumpyDatasetConfig, "_finalize", remember_tokenizer)


def fit(inner, trainer):
    if not should_attach():
        inner(trainer)
        return
    refuse("OLMo-core", untested_modes(trainer))
    steps = trainer.max_steps  # Dividing the batch would change this number.
    tokens = trainer.max_tokens
    with TorchJob("OLMo-core") as job:
        divide_batch(job, trainer)
        weights = load_checkpoints(job, trainer)
        callback = RunCallback(job, weights, steps, tokens)
        trainer.add_callback("atoll", callback)
        inner(trainer)
        callback.exit_if_preempted()


def untested_modes(trainer):
    """Return the name of each unsupported mode, with a value that is true if the mode is turned on."""
    module = trainer.train_module
    if type(module) is not TransformerTrainModule:
        return {type(module).__name__: True}
    return {
        "tensor, context or expert parallelism": module.tp_enabled or module.cp_enabled or module.ep_enabled,
        type(trainer.data_loader).__name__: not isinstance(trainer.data_loader, NumpyFSLDataLoader),
        "a max_duration in epochs": trainer.max_duration.unit == DurationUnit.epochs,
        "hard_stop": trainer.hard_stop,
        "ModelMergeCallback": trainer.has_callback(ModelMergeCallback),
        "steps_to_skip": trainer.steps_to_skip,
        "a schedule for the batch size": trainer.has_callback(BatchSizeSchedulerCallback),
        "a schedule for the sequence length": trainer.has_callback(SequenceLengthSchedulerCallback),
    }


def settings_of(trainer):
    """Return the settings in which all sites must agree."""
    dataset = trainer.data_loader.dataset
    settings = {
        "the tokenizer": getattr(dataset, "tokenizer_identifier", None),
        "sequence_length": dataset.sequence_length,  # The run divides whole sequences.
    }
    by_name = {}
    for module in trainer.train_module.model.modules():
        for name, value in settings_named(module, MODULE_SETTINGS).items():
            by_name.setdefault(name, []).append(value)
    for name, values in by_name.items():
        is_uniform = values.count(values[0]) == len(values)
        settings[name] = values[0] if is_uniform else values
    return settings


class RunCallback(Callback):
    """Joins the run, and reports each step. The Trainer's step counter keeps counting this learner's own steps."""

    priority = 100
    """Higher than all others, so that checkpoints and evaluations see the model after the exchange."""

    def __init__(self, job, weights, recipe_steps, recipe_tokens):
        self._job = job
        self._weights = weights
        self._recipe_steps = recipe_steps
        self._recipe_tokens = recipe_tokens
        self._learner = None
        self._delayed_exit = None

    def pre_train(self):
        """Allow at least one more step, because a resumed learner may have passed the recipe's end."""
        self.trainer.max_duration = Duration.steps(max(self.step + 1, self._recipe_steps))

    def pre_epoch(self):
        """Join after the dry run, so that the run does not wait for the compiler."""
        if self._learner is not None:
            return
        trainer = self.trainer
        module = trainer.train_module
        if isinstance(module.optim, SkipStepAdamW):  # Atoll recognizes only well-known optimizers.
            module.optim.decoupled_weight_decay = True
        self._learner = self._job.join(
            module.model,
            [module.optim],
            steps=self._recipe_steps,
            weights=self._weights,
            settings=settings_of(trainer),
            folder=trainer.save_folder,
            data_group=trainer.dp_process_group,
        )
        divide_data(self._job, trainer.data_loader)
        if module.scheduler is not None:
            wrap(module.scheduler, "set_lr", self._set_lr)

    def _set_lr(self, set_lr, group, trainer):
        """Give the scheduler the run's position instead of the Trainer's, and return the real rate for the log."""
        progress = self._learner.progress
        steps = min(round(progress * self._recipe_steps) + 1, self._recipe_steps)  # OLMo-core counts from 1.
        position = SimpleNamespace(
            global_step=steps,
            max_steps=self._recipe_steps,
            global_train_tokens_seen=steps * self._recipe_tokens // self._recipe_steps,
            max_tokens=self._recipe_tokens,
        )
        return set_lr(group, position) * self._learner.lr_factor

    def post_train_batch(self):
        """Exchange work, and move the Trainer's last step to the expected end of the run."""
        trainer = self.trainer
        learner = self._learner
        try:
            learner.step(trainer.data_loader.rank_batch_size, trainer.get_metric(TRAIN_CE_LOSS_METRIC))
        except SystemExit as preemption:  # Let OLMo-core save a checkpoint first, as it does without Atoll.
            self._delayed_exit = preemption
        remaining = max(1, round(self._recipe_steps * (1 - learner.progress))) if learner.running else 0
        trainer.max_duration = Duration.steps(self.step + remaining)

    def post_train(self):
        """Evaluate the merged model."""
        for callback in self.trainer.callbacks.values():
            if isinstance(callback, EvaluatorCallback):
                callback.eval_on_finish = self._delayed_exit is None

    def exit_if_preempted(self):
        if self._delayed_exit is not None:
            raise self._delayed_exit
