"""Decides whether `atoll run` attaches to a trainer.

If a command calls `train` or `fit` several times, `--stage` selects the call that joins the run.
"""

import inspect
import os
import sys
from pathlib import Path
from typing import Any

from atoll.common.script_events import TrainingCallDone, own_record, report_event
from atoll.common.script_state import ATTACH, own_folder
from atoll.errors import ConfigError
from atoll.protocol.ticket import is_off

_trained_in: set[int] = set()
"""The PID of this process, once an attached trainer has trained in it. Forks inherit the set."""


def is_wanted() -> bool:
    """Return whether `atoll run` has started this process, and its script has not called `atoll.join` by itself."""
    if is_off():
        return False
    return bool(os.environ.get(ATTACH)) or os.getpid() in _trained_in


def should_attach() -> bool:
    """Return whether to attach to a trainer that is about to train.

    Returns:
        False outside of `atoll run`, with `--no-attach`, or if the script has already called `atoll.join`.

    Raises:
        ConfigError: An attached trainer of this learner has trained before.
    """
    if not is_wanted():
        return False
    if has_trained():
        number = own_record().training_calls_done + 2
        raise ConfigError(
            "the command trains a second time, but only one call can join a run; give each its own `atoll run`, or "
            f"start a new run with `--stage N` to share only the N-th training (this is number {number})"
        )
    torch = sys.modules.get("torch")
    is_loader_worker = torch is not None and torch.utils.data.get_worker_info() is not None
    return not is_loader_worker


def has_trained() -> bool:
    """Return whether this learner's training is done, so that its syncer may be gone."""
    return os.getpid() in _trained_in or own_record().is_run_over


def early_call() -> int | None:
    """Return the number of the next training call if it precedes the one that `--stage` selects; otherwise None."""
    number = own_record().training_calls_done + 1
    selected = int(os.environ.get(ATTACH) or 1)
    return number if number < selected else None


def end_early_call(number: int) -> None:
    """Report that a training call has ended without joining. All ranks may do so at once."""
    report_event(TrainingCallDone(number))


def record_training_done() -> None:
    """Record that an attached trainer has finished its training."""
    _trained_in.add(os.getpid())


def allow_another_training() -> None:
    """Let the next trainer attach after a failure. A script may retry, for example with a smaller batch."""
    os.environ[ATTACH] = "1"


def separate_output_dir(args: Any, name: str) -> None:
    """Point Hugging Face's `TrainingArguments` to the learner's folder. The model keeps its name on the Hub."""
    args.output_dir = own_folder(args.output_dir, name)
    folder = Path(args.output_dir).absolute()
    if folder.name == name:
        args.hub_model_id = args.hub_model_id or folder.parent.name


def calling_trainer(kinds: type | tuple[type, ...]) -> Any:
    """Return the trainer that is being created, or None. It is found on the stack, because callbacks do not get it."""
    frame = inspect.currentframe()
    while frame is not None:
        trainer = frame.f_locals.get("self")
        if isinstance(trainer, kinds):
            return trainer
        frame = frame.f_back
    return None
