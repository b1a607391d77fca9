"""Warns when the model or the optimizer changed between steps in a way that breaks the run."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from atoll.errors import ConfigError, OptimizerError
from atoll.learner.join import warn_of_coarse_dtypes
from atoll.learner.notes import note_waste
from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.learner.pytorch.names import ModelTensors, identity_of
from atoll.learner.pytorch.optim.optimizers import innermost
from atoll.learner.pytorch.parallel import zero
from atoll.learner.pytorch.parallel.local_tensors import local_of
from atoll.tensors.layout import PARAMETER, Layout

CHECK_EVERY_STEPS = 16
TENSORS_PER_STEP = 50
"""A model with many tensors is looked at less often, so that the cost per step stays the same."""
SAMPLE_VALUES = 64
UPDATES_WATCHED = 50
UPDATES_UNDONE_MAX = 3
NEAR = 0.5


class FragmentSamples:
    """Samples the largest parameter of each fragment."""

    def __init__(self, model: nn.Module, layout: Layout) -> None:
        self._tensors = ModelTensors(model)
        largest = (max(each.parameters.tensors, key=lambda spec: spec.size, default=None) for each in layout.fragments)
        self._names = [spec.name if spec else "" for spec in largest]

    def take(self, fragment: int) -> AsyncHostCopy:
        """Start to copy some of its current values, as fp32."""
        self._tensors.refresh()
        tensor = self._tensors.get(self._names[fragment])
        if tensor is None:
            return AsyncHostCopy(torch.empty(0, device="cpu", dtype=torch.float32))
        return AsyncHostCopy(sample(local_of(tensor), SAMPLE_VALUES))


class ModelMonitor:
    """Checks one model at intervals. Cheap enough for every step."""

    def __init__(self, model: nn.Module, layout: Layout, optimizers: Sequence[Any] = ()) -> None:
        self._model = model
        self._given = [inner for optimizer in optimizers for inner in innermost(optimizer)]
        self._stepping: dict[int, Any] = {}
        """Optimizers that have stepped since the last check."""
        self._tensors = ModelTensors(model)
        self._check_every_steps = max(CHECK_EVERY_STEPS, len(self._tensors) // TENSORS_PER_STEP)
        specs = [spec for fragment in layout.fragments for spec in fragment.tensors]
        self._trained = {spec.name for spec in specs if spec.kind == PARAMETER}
        self._trainable = {name for name, each in self._tensors.items() if each.requires_grad} & self._trained
        self._tied = {alias: spec.name for spec in specs for alias in spec.aliases}
        self._samples = FragmentSamples(model, layout)
        self._whole = {name for name in self._trained if not hasattr(self._tensors.get(name), "placements")}
        self._has_masters = any(map(zero.has_master, model.parameters()))
        self._dtypes = {spec.dtype for spec in specs if spec.kind == PARAMETER}
        self._frozen: dict[str, Tensor] = {}
        """Parameters that were frozen at the last check, and that no optimizer has trained since."""
        self._is_plain: dict[int, bool] = {}
        """Whether each optimizer that has stepped is known to keep no weights of its own."""
        self._hook = register_optimizer_step_pre_hook(self._before_optimizer_step)
        self._warned: set[str] = set()
        self._before: AsyncHostCopy | None = None
        self._updated: tuple[int, AsyncHostCopy, AsyncHostCopy] | None = None
        self._stepped_on: deque[tuple[AsyncHostCopy, AsyncHostCopy, AsyncHostCopy]] = deque()
        self._updates = self._undone = 0

    def stepped(self, step: int) -> None:
        """Run the checks that are due. Called at the start of `step`."""
        self._check_applied()
        if step % self._check_every_steps == 0:
            self._check_model()

    def close(self) -> None:
        """Stop watching the optimizers."""
        self._hook.remove()

    # ------------------------------------------------------------ trained, frozen, tied or untied since

    def _check_model(self) -> None:
        self._tensors.refresh()
        now = {name: tensor for name, tensor in self._tensors.items() if tensor.requires_grad and tensor.is_leaf}
        stepping = self._stepping
        self._stepping = {}
        self._check_placements(now)
        if not self._has_masters:
            self._check_optimizers(now, stepping)
        self._check_trained(now, stepping)
        dtypes = {str(tensor.dtype).removeprefix("torch.") for tensor in now.values()}
        warn_of_coarse_dtypes(dtypes - self._dtypes)
        self._dtypes |= dtypes
        self._check_ties({name: identity_of(tensor) for name, tensor in now.items()})

    def _check_placements(self, now: dict[str, Tensor]) -> None:
        """Raise if a parameter's distribution over the ranks has changed, which makes any exchange impossible."""
        if not self._has_masters and any(map(zero.has_master, now.values())):
            raise ConfigError(f"DeepSpeed took over the model after atoll.join; {zero.JOIN_AFTER}")
        sharded = sorted(name for name in self._whole & now.keys() if hasattr(now[name], "placements"))
        if sharded:
            raise ConfigError(
                f"{_names(sharded)} was sharded after atoll.join; call fully_shard or parallelize_module before it"
            )

    def _check_optimizers(self, now: dict[str, Tensor], stepping: dict[int, Any]) -> None:
        """Raise if the learner's optimizer steps foreign tensors, while no optimizer holds some of the model's own."""
        own = {identity_of(tensor) for tensor in self._tensors.values()}
        stepped = _tensors_of([each for each in self._given if id(each) in stepping])
        # FSDP2 exchanges the model's sharded tensors for whole ones during a forward pass.
        if all(identity_of(tensor) in own or hasattr(tensor, "placements") for tensor in stepped):
            return
        held = set(map(identity_of, _tensors_of([*self._given, *stepping.values()])))
        if left := sorted(name for name in self._trained & now.keys() if identity_of(now[name]) not in held):
            raise OptimizerError(
                f"the optimizer updates tensors other than the model's {_names(left)}, so its steps are never merged; "
                "use an optimizer without master weights, and do not replace parameters after creating the optimizer"
            )

    def _check_trained(self, now: dict[str, Tensor], stepping: dict[int, Any]) -> None:
        new = now.keys() - self._trained - self._tied.keys()
        frozen = sorted(self._frozen.keys() - now.keys())
        self._frozen = {name: self._tensors[name] for name in self._trainable - now.keys() if name in self._tensors}
        stepped = set(map(identity_of, _tensors_of(list(stepping.values())))) if new else set()
        stepped -= {identity_of(now[name]) for name in now.keys() - new} if new else set()
        if trained := sorted(name for name in new if identity_of(now[name]) in stepped):
            raise OptimizerError(
                f"{_names(trained)} was unfrozen or added during training, so the run's model would lack it; create "
                "all parameters first, and start a new run with options=atoll.JoinOptions(exchange_frozen=True) in "
                "atoll.join or AtollCallback"
            )
        if frozen:
            self._warn_once(
                "frozen",
                f"{_names(frozen)} was frozen after atoll.join: it is still exchanged, and changes with every update",
            )

    def _before_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._stepping[id(optimizer)] = optimizer
        if id(optimizer) not in self._is_plain and self._updates < UPDATES_WATCHED:
            self._is_plain[id(optimizer)] = self._has_no_weights(optimizer)
        if self._frozen:  # some parameters are frozen only for a part of the step, as a GAN's discriminator is
            self._frozen = {name: tensor for name, tensor in self._frozen.items() if not tensor.requires_grad}

    def _check_ties(self, now: dict[str, Hashable]) -> None:
        """Warn about parameters that were tied or untied after joining."""
        untied = sorted(name for name, first in self._tied.items() if name in now and now[name] != now.get(first))
        places = Counter(now[name] for name in self._trained if name in now)
        shared = sorted(name for name in self._trained if name in now and places[now[name]] > 1)
        if untied:
            self._warn_once(
                "untied",
                f"{_names(untied)} was tied to another parameter at atoll.join and is not any more: it is not "
                "exchanged, and the merged model has it tied; join again with the model as it is now",
            )
        if shared:
            self._warn_once(
                "shared",
                f"{_names(shared)} became one parameter after atoll.join: the run holds them apart, and each update of "
                "one overwrites the other; join again with the model as it is now",
            )

    def _warn_once(self, kind: str, text: str) -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            note_waste(text)

    # ------------------------------------------------------------ an optimizer with weights of its own

    def _has_no_weights(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether it is one of PyTorch's own, and steps the model's own parameters."""
        ours = {id(parameter) for parameter in self._model.parameters()}
        stepped = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        return type(optimizer).__module__.startswith("torch.optim.") and stepped <= ours

    def before_update(self, fragment: int) -> None:
        """Remember a sample of the fragment before an update is written into the model."""
        self._before = None
        if self._updates < UPDATES_WATCHED and not self._has_masters:
            self._updates += 1
            self._before = self._samples.take(fragment)

    def after_update(self, fragment: int) -> None:
        """Remember a sample of the fragment as the update left it."""
        if self._before is not None:
            self._updated = fragment, self._before, self._samples.take(fragment)

    def _check_applied(self) -> None:
        """Check whether the optimizer stepped from the updated weights, or wrote back older ones."""
        if self._updated is not None:
            (fragment, before, after) = self._updated
            self._updated = None
            self._stepped_on.append((before, after, self._samples.take(fragment)))
        while self._stepped_on and self._stepped_on[0][-1].ready:
            self._compare(*(copy.get() for copy in self._stepped_on.popleft()))

    def _compare(self, before: Tensor, after: Tensor, now: Tensor) -> None:
        # Stock optimizers are exempt: after an outer step has overshot, their step looks like an undone update.
        if now.shape != after.shape or (self._is_plain and all(self._is_plain.values())):
            return
        change = float((after - before).norm())
        undone = float((now - before).norm()) < NEAR * change < float((now - after).norm())
        self._undone = self._undone + 1 if undone else 0
        if self._undone == UPDATES_UNDONE_MAX:
            self._warn_once(
                "undone",
                "the optimizer overwrites merged updates: it keeps a copy of the weights of its own (master "
                "weights) and writes it back, so this learner drifts away from the others; use one that steps the "
                "model's own parameters",
            )


def _tensors_of(optimizers: list[Any]) -> list[Tensor]:
    return [tensor for optimizer in optimizers for group in optimizer.param_groups for tensor in group["params"]]


def _names(names: list[str]) -> str:
    more = f" and {len(names) - 2} more" if len(names) > 2 else ""
    return f"{', '.join(map(repr, names[:2]))}{more}"
