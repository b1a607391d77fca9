"""The script's optimizers: when they step, and their state in a checkpoint."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from atoll.errors import ConfigError
from atoll.learner.notes import note
from atoll.learner.pytorch.parallel.zero import is_deepspeed

_log = logging.getLogger("atoll")
ACCUMULATION_MAX = 256
"""Calls without an optimizer step after which the optimizer is no longer watched: the script uses another one now."""


class OptimizerSteps:
    """Tells optimizer steps from batches whose gradients are still being accumulated.

    Loops of Accelerate call everything once per batch, and an accumulating optimizer does nothing for most of them.
    If the optimizers cannot be watched, each call counts as a step.
    """

    def __init__(self, optimizers: Sequence[Any] = ()) -> None:
        self.batches = 0
        """Number of calls of `ends_step`."""
        self._steps = self._seen = 0
        self._calls = 0
        self._gradient_versions: list[tuple[int, int]] = []
        self.has_deepspeed = any(map(is_deepspeed, optimizers))
        self._optimizers = [unwrapped(optimizer) for optimizer in optimizers]
        self._watched = [each for each in self._optimizers if hasattr(each, "register_step_post_hook")]
        for optimizer in self._watched:
            optimizer.register_step_post_hook(self._stepped)

    def _stepped(self, *_: object) -> None:
        self._steps += 1
        if not torch.compiler.is_compiling() and _is_capturing():
            self._watched = []  # replays of this CUDA graph will call no hook

    @contextlib.contextmanager
    def paused(self) -> Iterator[list[Any]]:
        """Give access to the optimizers. Steps that they make inside of the block do not count."""
        if self.has_deepspeed:
            raise ConfigError("DeepSpeed keeps the optimizer's state; save it with engine.save_checkpoint instead")
        steps = self._steps
        yield self._optimizers
        self._steps = steps

    def _accumulates(self) -> bool:
        """Return whether a backward pass has added to the gradients, before the optimizer's first step.

        A CUDA graph that was recorded before `join` calls no hook, but it does not change any tensor's version either.
        """
        parameters = (p for optimizer in self._watched for group in optimizer.param_groups for p in group["params"])
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        versions = [(id(each), each._version) for each in gradients if type(each) is Tensor and each.is_cuda]
        replayed = versions and versions == self._gradient_versions
        self._gradient_versions = versions
        return self.has_deepspeed or bool(gradients and not replayed)  # DeepSpeed keeps the gradients elsewhere

    def ends_step(self, *, skipped: bool = False) -> bool:
        """Count a batch. Returns whether the optimizer has stepped since the previous one."""
        stepped = self._steps != self._seen or not (self._steps or self._accumulates())
        is_step = skipped or stepped or not self._watched
        self._seen = self._steps
        self._calls += 1
        self.batches += 1
        if not is_step and self._calls < ACCUMULATION_MAX:
            return False
        if not is_step:
            note(
                f"the optimizer that was given to atoll.join has not stepped in {ACCUMULATION_MAX} calls of "
                "learner.step(), so each call counts as a step from now on. If your script has replaced the optimizer, "
                "ignore this. If it accumulates gradients over more batches, call learner.step() only after "
                "optimizer.step()"
            )
            self._watched = []
        self._calls = 0
        return True


def _is_capturing() -> bool:
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def unwrapped(optimizer: Any) -> Any:
    """Return the optimizer inside the wrappers of Accelerate and Lightning."""
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    return optimizer


def innermost(optimizer: Any, seen: frozenset[int] = frozenset()) -> list[Any]:
    """Return the optimizers that do the work of a wrapper, or the optimizer itself if it wraps none."""
    seen |= {id(optimizer)}
    parts = getattr(optimizer, "__dict__", {}).values()
    inner = [each for each in parts if isinstance(each, torch.optim.Optimizer) and id(each) not in seen]
    return [found for each in inner for found in innermost(each, seen)] or [optimizer]


def with_hooks(optimizers: Sequence[Any]) -> list[Any]:
    """Return the innermost optimizers that accept hooks. Some subclasses skip `Optimizer.__init__`, and do not."""
    found = (inner for each in optimizers for inner in innermost(unwrapped(each)))
    return [each for each in found if hasattr(each, "_optimizer_step_post_hooks")]


class OptimizerState:
    """The part of a learner that `torch.distributed.checkpoint` saves and loads.

    Each rank has its share; the names are those of the model's parameters, so another number of ranks can load it.
    The imports are below because they take most of a second, and few scripts need them.
    """

    def __init__(self, model: nn.Module, optimizer_steps: OptimizerSteps, name: str, run_id: str) -> None:
        self._model = model
        self._optimizer_steps = optimizer_steps
        self._name = name
        self._run_id = run_id

    def state_dict(self) -> dict[str, Any]:
        from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

        with self._optimizer_steps.paused() as optimizers:
            state = get_optimizer_state_dict(self._model, optimizers)
        return {"optimizer": state, "learner": self._name, "run": self._run_id}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        from torch.distributed.checkpoint.state_dict import set_optimizer_state_dict

        if state.keys() != {"optimizer", "learner", "run"}:
            raise ConfigError("this is no state of a learner; load what learner.state_dict() returned")
        if state["run"] != self._run_id:
            _log.warning("the optimizer's state is from another run (%s), so it is not loaded", state["run"])
            return
        if state["learner"] != self._name:
            _log.warning("the optimizer's state is that of learner %s; save one file per learner", state["learner"])
        optimizer = state["optimizer"]
        names = (name for group in optimizer["param_groups"] for name in group["params"])
        # torch expects a state even for parameters without a gradient.
        without: dict[str, Any] = {name: {} for name in names}
        optimizer = {**optimizer, "state": without | optimizer["state"]}
        with self._optimizer_steps.paused() as optimizers:
            set_optimizer_state_dict(self._model, optimizers, optimizer)
