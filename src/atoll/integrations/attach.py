"""Decides whether `atoll run` attaches to a trainer."""

from __future__ import annotations

import dis
import inspect
import itertools
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from atoll.common.script_events import StageDone, own_record, report_event
from atoll.common.script_state import ATTACH, own_folder
from atoll.errors import ConfigError

HELPERS_DEEP = 3
_trained_in: set[int] = set()
"""The PID of this process, once an attached trainer has trained in it. Forks inherit the set."""


def is_wanted() -> bool:
    """Return whether `atoll run` has started this process, and its script has not called `atoll.join` by itself."""
    return bool(os.environ.get(ATTACH)) or os.getpid() in _trained_in


def attaches(parts: Iterable[Any]) -> bool:
    """Return whether to attach to a trainer that is about to train.

    Args:
        parts: The trainer, its callbacks, and any other object whose hooks it calls.

    Raises:
        ConfigError: An attached trainer of this learner has trained before.
    """
    if not is_wanted() or any(map(calls_join, parts)):
        return False
    if os.getpid() in _trained_in or own_record().is_run_over:
        raise ConfigError(
            "the command trains a second time, but a run has only one stage; give each stage its own `atoll run`, or "
            f"start a new run with `--stage N` to share only the N-th training (this is number {stages_done() + 2})"
        )
    return sys.modules["torch"].utils.data.get_worker_info() is None


def stages_done() -> int:
    """Return how often the command has trained without joining, in any of its processes."""
    return own_record().stages_done


def early_stage() -> int:
    """Return the number of the next training if it comes before the one that joins, and otherwise 0."""
    stage = stages_done() + 1
    return stage if stage < int(os.environ.get(ATTACH) or 1) else 0


def end_early_stage(stage: int) -> None:
    """Record that this stage is done. All ranks may do so at once."""
    report_event(StageDone(stage))


def has_trained() -> None:
    """Record that an attached trainer has finished its training."""
    _trained_in.add(os.getpid())


def may_train_again() -> None:
    """Let the next trainer attach after a failure. A script may retry, for example with a smaller batch."""
    os.environ[ATTACH] = "1"


def separate_output_dir(args: Any, name: str) -> None:
    """Point Hugging Face's `TrainingArguments` to the learner's folder. The model keeps its name on the Hub."""
    args.output_dir = own_folder(args.output_dir, name)
    if (folder := Path(args.output_dir).absolute()).name == name:
        args.hub_model_id = args.hub_model_id or folder.parent.name


def calls_join(part: Any) -> bool:
    """Return whether a method of this object calls `atoll.join`, as those of AtollCallback do."""
    return any(_calls_join(each, HELPERS_DEEP) for kind in type(part).__mro__ for each in vars(kind).values())


def _calls_join(function: Any, depth: int) -> bool:
    """Search a function, and down to `depth` the functions of the user's that it names."""
    if not inspect.isfunction(function) or not inspect.isfunction(function := inspect.unwrap(function)):
        return False
    if (function.__module__, function.__name__) == ("atoll.learner.pytorch.join", "join"):
        return True
    code = function.__code__
    if {"atoll", "join"} <= set(code.co_names):
        words = [each.argval for each in dis.get_instructions(code)]
        if ("atoll", "join") in itertools.pairwise(words):
            return True
    if not depth or "site-packages" in code.co_filename:
        return False
    named = [function.__globals__.get(name) for name in code.co_names]
    named += [vars(each).get(name) for each in named if inspect.ismodule(each) for name in code.co_names]
    return any(_calls_join(each, depth - 1) for each in named)


def calling_trainer(kinds: type | tuple[type, ...]) -> Any:
    """Return the trainer that is being created, or None. It does not pass itself to callbacks and entry points."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(trainer := frame.f_locals.get("self"), kinds):
            return trainer
        frame = frame.f_back
    return None
