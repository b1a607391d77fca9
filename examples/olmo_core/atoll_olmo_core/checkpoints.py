"""Gives a learner its own checkpoints, and loads the right one."""

from pathlib import Path

from olmo_core.train import LoadStrategy
from olmo_core.train.callbacks import CheckpointerCallback

from atoll.plugin import loaded_weights, missing_weights, random_weights


def load_checkpoints(job, trainer):
    """Load a checkpoint in place of `fit`, and return the origin of the weights at the learner's first start."""
    load_path = pending_load_path(trainer)
    weights = initial_weights(trainer, load_path)
    separate_outputs(job, trainer)
    is_resumed = resume(job, trainer)
    if not is_resumed and load_path is not None:
        trainer.maybe_load_checkpoint(load_path, load_trainer_state=False, load_optim_state=False)
    trainer.load_strategy = LoadStrategy.never
    return weights


def pending_load_path(trainer):
    """Return the Trainer's `load_path`, unless `fit` would ignore it."""
    is_ignored = trainer.checkpoint_loaded or trainer.no_checkpoints or trainer.load_strategy == LoadStrategy.never
    return None if is_ignored else trainer.load_path


def initial_weights(trainer, load_path):
    """Return where the weights come from. Without a checkpoint, OLMo-core silently starts from random ones."""
    contains_checkpoint = trainer.checkpointer.contains_checkpoint
    if load_path is not None:
        if contains_checkpoint(load_path):
            return loaded_weights(load_path)
        return missing_weights(load_path, "correct load_path; to train from random weights, omit it")
    if contains_checkpoint(trainer.save_folder):  # Without Atoll, OLMo-core would continue that earlier training.
        return missing_weights(trainer.save_folder, "use another save_folder; to start from it, make it the load_path")
    if trainer.checkpoint_loaded:
        return loaded_weights("the checkpoint that the script has loaded")
    if trainer.load_strategy == LoadStrategy.always:
        return missing_weights(trainer.save_folder, "set load_path, or change load_strategy")
    return random_weights()


def separate_outputs(job, trainer):
    trainer.save_folder = job.checkpoint_folder(trainer.save_folder)
    trainer.work_dir = Path(job.own_folder(trainer.work_dir))
    trainer.work_dir.mkdir(parents=True, exist_ok=True)
    trainer.checkpointer.save_overwrite = True  # A kill may leave half a checkpoint.
    for callback in trainer.callbacks.values():
        if isinstance(callback, CheckpointerCallback):
            callback.pre_train_checkpoint = False  # It would count as a step of Adam.


def resume(job, trainer):
    """Load the learner's newest checkpoint, or in a new fork its parent's. Return whether it was loaded."""
    step = 0
    newest = None
    folder = trainer.save_folder
    if not trainer.checkpointer.contains_checkpoint(folder):
        folder = job.parent_folder(folder) or folder
    if trainer.checkpointer.contains_checkpoint(folder):
        step, newest = max(trainer.checkpointer.find_checkpoints(folder))
    if not job.should_resume(newest, [trainer.train_module.optim]):
        trainer.global_step = step  # The next checkpoint must become the newest.
        return False
    if job.shares_data:  # The run stores the position in the data, which may have changed.
        trainer.data_loader.ignore_fingerprint_mismatch = True
    trainer.load_checkpoint(newest, load_trainer_state=True, load_optim_state=True)
    return True
