"""The script's optimizers: when they step, and their state in a checkpoint."""

import contextlib
import logging
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from atoll.errors import ConfigError
from atoll.learner.notes import note
from atoll.learner.pytorch.parallel.zero import is_deepspeed
from atoll.protocol.config import RunConfig

_log = logging.getLogger("atoll")
ACCUMULATION_MAX = 256
"""Calls without an optimizer step after which the optimizer is no longer watched: the script uses another one now."""


class OptimizerSteps:
    """Distinguishes optimizer steps from batches whose gradients are still being accumulated.

    Loops of Accelerate call everything once per batch, and an accumulating optimizer does nothing for most of them.
    If the optimizers cannot be watched, each call counts as a step.
    """

    def __init__(self, optimizers: Sequence[Any] = ()) -> None:
        self.batches = 0
        """Number of calls of `ends_step`."""
        self._steps = 0
        self._steps_at_last_batch = 0
        self._batches_in_step = 0
        self._gradient_versions: list[tuple[int, int]] = []
        self.has_deepspeed = any(map(is_deepspeed, optimizers))
        self._optimizers = [unwrapped(optimizer) for optimizer in optimizers]
        self._watched = watchable(optimizers)
        for optimizer in self._watched:
            optimizer.register_step_post_hook(self._after_step)

    def _after_step(self, *_: object) -> None:
        self._steps += 1
        if not torch.compiler.is_compiling() and is_capturing():
            self._watched = []  # Replays of this CUDA graph will call no hook.

    @contextlib.contextmanager
    def paused(self) -> Iterator[list[Any]]:
        """Give access to the optimizers. Steps that they make inside of the block do not count."""
        if self.has_deepspeed:
            raise ConfigError("DeepSpeed keeps the optimizer's state; save it with engine.save_checkpoint instead")
        steps = self._steps
        yield self._optimizers
        self._steps = steps

    def _is_accumulating(self) -> bool:
        """Return whether the script is accumulating gradients for the optimizer's first step.

        The other explanation for a missing step is a CUDA graph that was recorded before `join`, and calls no hook.
        Its replays leave the gradients' version counters unchanged, whereas a backward pass raises them.
        """
        gradients = [tensor.grad for tensor in tensors_in(self._watched) if tensor.grad is not None]
        on_gpu = [gradient for gradient in gradients if type(gradient) is Tensor and gradient.is_cuda]
        versions = [(id(gradient), gradient._version) for gradient in on_gpu]
        was_replayed = bool(versions) and versions == self._gradient_versions
        self._gradient_versions = versions
        if self.has_deepspeed:
            return True  # DeepSpeed keeps the gradients elsewhere.
        return bool(gradients) and not was_replayed

    def _has_stepped(self) -> bool:
        if self._steps == 0:
            return not self._is_accumulating()
        return self._steps != self._steps_at_last_batch

    def ends_step(self, *, skipped: bool = False) -> bool:
        """Count a batch. Returns whether the optimizer has stepped since the previous one."""
        is_step = self._has_stepped() or skipped or not self._watched
        self._steps_at_last_batch = self._steps
        self._batches_in_step += 1
        self.batches += 1
        if not is_step and self._batches_in_step < ACCUMULATION_MAX:
            return False
        if not is_step:
            note(
                f"the optimizer that was given to atoll.join has not stepped in {ACCUMULATION_MAX} calls of "
                "learner.step(), so each call counts as a step from now on. If your script has replaced the optimizer, "
                "ignore this. If it accumulates gradients over more batches, call learner.step() only after "
                "optimizer.step()"
            )
            self._watched = []
        self._batches_in_step = 0
        return True


def is_capturing() -> bool:
    """Return whether a CUDA graph is being recorded."""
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
    found = []
    for part in parts:
        if isinstance(part, torch.optim.Optimizer) and id(part) not in seen:
            found += innermost(part, seen)
    return found or [optimizer]


def all_innermost(optimizers: Sequence[Any]) -> list[Any]:
    """Return the optimizers that do the work of all these, without any wrappers."""
    return [inner for optimizer in optimizers for inner in innermost(unwrapped(optimizer))]


def with_hooks(optimizers: Sequence[Any]) -> list[Any]:
    """Return the innermost optimizers that accept hooks."""
    return list(filter(_accepts_hooks, all_innermost(optimizers)))


def watchable(optimizers: Sequence[Any]) -> list[Any]:
    """Return the optimizers whose hooks show a step. A script with SAM steps only the one inside its optimizer."""
    candidates = {id(optimizer): optimizer for optimizer in (*map(unwrapped, optimizers), *all_innermost(optimizers))}
    return list(filter(_accepts_hooks, candidates.values()))


def _accepts_hooks(optimizer: Any) -> bool:
    return hasattr(optimizer, "_optimizer_step_post_hooks")  # Some subclasses skip `Optimizer.__init__`.


def assign_to_group(group: dict[str, Any], name: str, value: Any) -> None:
    """Set a hyperparameter of a parameter group."""
    if isinstance(group[name], Tensor):  # A compiled or captured optimizer keeps using this very tensor.
        group[name].fill_(value)
    else:
        group[name] = value


def tensors_in(optimizers: Sequence[Any]) -> list[Tensor]:
    """Return the tensors in all parameter groups of these optimizers."""
    return [tensor for optimizer in optimizers for group in optimizer.param_groups for tensor in group["params"]]


class OptimizerState:
    """The part of a learner that `torch.distributed.checkpoint` saves and loads.

    Each rank has its share; the names are those of the model's parameters, so another number of ranks can load it.
    The methods import that package themselves, because it takes most of a second, and few scripts need it.
    """

    def __init__(self, model: nn.Module, optimizer_steps: OptimizerSteps, name: str, settings: RunConfig) -> None:
        self._model = model
        self._optimizer_steps = optimizer_steps
        self._name = name
        self._run_id = settings.run_id
        self._ancestor_ids = settings.parent_run_id, settings.first_run_id

    def state_dict(self) -> dict[str, Any]:
        from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

        with self._optimizer_steps.paused() as optimizers:
            state = get_optimizer_state_dict(self._model, optimizers)
        return {"optimizer": state, "learner": self._name, "run": self._run_id}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        from torch.distributed.checkpoint.state_dict import set_optimizer_state_dict

        if state.keys() != {"optimizer", "learner", "run"}:
            raise ConfigError("this is no state of a learner; load what learner.state_dict() returned")
        if state["run"] not in (self._run_id, *self._ancestor_ids):
            _log.warning("the optimizer's state is from another run (%s), so it is not loaded", state["run"])
            return
        if state["run"] == self._run_id and state["learner"] != self._name:
            _log.warning("the optimizer's state is that of learner %s; save one file per learner", state["learner"])
        optimizer = state["optimizer"]
        names = (name for group in optimizer["param_groups"] for name in group["params"])
        # torch expects a state even for parameters without a gradient.
        empty_states: dict[str, Any] = {name: {} for name in names}
        optimizer = {**optimizer, "state": empty_states | optimizer["state"]}
        with self._optimizer_steps.paused() as optimizers:
            set_optimizer_state_dict(self._model, optimizers, optimizer)
