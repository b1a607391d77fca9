"""Stops the site when the model or the optimizer changed between steps in a way that breaks the run."""

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from atoll.errors import ConfigError, OptimizerError, WasteError
from atoll.learner.join import dtypes_of_layers, warn_of_coarse_dtypes
from atoll.learner.notes import note
from atoll.learner.pytorch.checks.undone_updates import UndoneUpdates
from atoll.learner.pytorch.names import ModelTensors, identity_of, is_trained
from atoll.learner.pytorch.optim.optimizers import innermost, tensors_in
from atoll.learner.pytorch.parallel import zero
from atoll.tensors.layout import PARAMETER, Layout

CHECK_EVERY_STEPS = 16
TENSORS_PER_STEP = 50
"""A model with many tensors is checked less often, so that the cost per step stays the same."""


class ModelMonitor:
    """Checks one model at intervals. Cheap enough for every step."""

    def __init__(self, model: nn.Module, layout: Layout, optimizers: Sequence[Any] = ()) -> None:
        self._given_optimizers = [inner for optimizer in optimizers for inner in innermost(optimizer)]
        self._stepped_optimizers: dict[int, Any] = {}
        """All optimizers of the process that have stepped since the last check, by their ids."""
        self._tensors = ModelTensors(model)
        self._check_every_steps = max(CHECK_EVERY_STEPS, len(self._tensors) // TENSORS_PER_STEP)
        specs = [spec for fragment in layout.fragments for spec in fragment.tensors]
        self._exchanged = {spec.name for spec in specs if spec.kind == PARAMETER}
        trainable = {name for name, tensor in self._tensors.items() if tensor.requires_grad}
        self._trainable_at_join = trainable & self._exchanged
        self._unsharded_at_join = {name for name in self._exchanged if not _is_dtensor(self._tensors.get(name))}
        self._tied = {alias: spec.name for spec in specs for alias in spec.aliases}
        self._has_masters = any(map(zero.has_master, model.parameters()))
        self._dtypes = dtypes_of_layers(specs)
        self._embeddings = {name for spec in specs if spec.embedding for name in (spec.name, *spec.aliases)}
        self._frozen: dict[str, Tensor] = {}
        """Parameters that were frozen at the last check, and that no optimizer has trained since."""
        self._has_warned_of_frozen = False
        self.updates = UndoneUpdates(model, layout, optimizers, has_masters=self._has_masters)
        self._hook = register_optimizer_step_pre_hook(self._before_optimizer_step)

    def after_step(self, step: int) -> None:
        """Run the checks that are due after an optimizer step."""
        self.updates.after_step()
        if step % self._check_every_steps == 0:
            self._check_model()

    def close(self) -> None:
        """Stop watching the optimizers."""
        self._hook.remove()

    def _before_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._stepped_optimizers[id(optimizer)] = optimizer
        self.updates.classify(optimizer)
        if self._frozen:  # Some parameters are frozen only for a part of the step, as a GAN's discriminator is.
            self._frozen = {name: tensor for name, tensor in self._frozen.items() if not tensor.requires_grad}

    def _check_model(self) -> None:
        self._tensors.refresh()
        trainable = {name: tensor for name, tensor in self._tensors.items() if is_trained(tensor) and tensor.is_leaf}
        stepped = self._stepped_optimizers
        self._stepped_optimizers = {}
        self._check_placements(trainable)
        if not self._has_masters:
            self._check_optimizers(trainable, stepped)
        self._check_new_parameters(trainable, list(stepped.values()))
        self._check_frozen_parameters(trainable)
        layers = (tensor for name, tensor in trainable.items() if name not in self._embeddings)
        dtypes = {str(tensor.dtype).removeprefix("torch.") for tensor in layers}
        warn_of_coarse_dtypes(dtypes - self._dtypes)
        self._dtypes |= dtypes
        self._check_ties({name: identity_of(tensor) for name, tensor in trainable.items()})

    def _check_placements(self, trainable: dict[str, Tensor]) -> None:
        """Raise if a parameter's distribution over the ranks has changed, which makes any exchange impossible."""
        if not self._has_masters and any(map(zero.has_master, trainable.values())):
            raise ConfigError(f"DeepSpeed took over the model after atoll.join; {zero.JOIN_AFTER}")
        sharded = sorted(name for name in self._unsharded_at_join & trainable.keys() if _is_dtensor(trainable[name]))
        if sharded:
            raise ConfigError(
                f"{_quote(sharded)} was sharded after atoll.join; call fully_shard or parallelize_module before it"
            )

    def _check_optimizers(self, trainable: dict[str, Tensor], stepped: dict[int, Any]) -> None:
        """Raise OptimizerError if the optimizer steps copies in place of the model's parameters.

        That is the case if it steps tensors outside the model, and some trainable parameters are in no optimizer.
        """
        own = {identity_of(tensor) for tensor in self._tensors.values()}
        updated = tensors_in([optimizer for optimizer in self._given_optimizers if id(optimizer) in stepped])
        # A DTensor may seem foreign, because FSDP2 swaps the model's sharded tensors for whole ones in a forward pass.
        if all(identity_of(tensor) in own or _is_dtensor(tensor) for tensor in updated):
            return
        held = set(map(identity_of, tensors_in([*self._given_optimizers, *stepped.values()])))
        orphans = sorted(
            name for name in self._exchanged & trainable.keys() if identity_of(trainable[name]) not in held
        )
        if orphans:
            raise OptimizerError(
                f"the optimizer updates tensors other than the model's {_quote(orphans)}, so its steps are never "
                "merged; use an optimizer without master weights, and do not replace parameters after creating the "
                "optimizer"
            )

    def _check_new_parameters(self, trainable: dict[str, Tensor], stepped: list[Any]) -> None:
        """Raise if an optimizer trains a parameter that is not part of the run."""
        new = trainable.keys() - self._exchanged - self._tied.keys()
        if not new:
            return
        # A new name for a tensor that the run already has does no harm.
        known = {identity_of(trainable[name]) for name in trainable.keys() - new}
        updated = set(map(identity_of, tensors_in(stepped))) - known
        trained = sorted(name for name in new if identity_of(trainable[name]) in updated)
        if trained:
            raise OptimizerError(
                f"{_quote(trained)} was unfrozen or added during training, so the run would not train it; create "
                "all parameters first, and start a new run with options=atoll.JoinOptions(exchange_frozen=True) in "
                "atoll.join or AtollCallback"
            )

    def _check_frozen_parameters(self, trainable: dict[str, Tensor]) -> None:
        """Warn about parameters that have stayed frozen from one check to the next."""
        still_frozen = sorted(self._frozen.keys() - trainable.keys())
        frozen_now = self._trainable_at_join - trainable.keys()
        self._frozen = {name: self._tensors[name] for name in frozen_now if name in self._tensors}
        if still_frozen and not self._has_warned_of_frozen:
            self._has_warned_of_frozen = True
            # No work is lost, and a script may freeze layers on purpose. So this is no reason to stop.
            note(
                f"{_quote(still_frozen)} was frozen after atoll.join: it is still exchanged, and changes with every "
                "update"
            )

    def _check_ties(self, identities: dict[str, Hashable]) -> None:
        """Raise WasteError for parameters that were tied or untied after joining."""
        untied = sorted(
            alias
            for alias, name in self._tied.items()
            if alias in identities and identities[alias] != identities.get(name)
        )
        exchanged = self._exchanged & identities.keys()
        name_counts = Counter(identities[name] for name in exchanged)
        newly_tied = sorted(name for name in exchanged if name_counts[identities[name]] > 1)
        if untied:
            raise WasteError(
                f"{_quote(untied)} was tied to another parameter at atoll.join and is not any more: it is not "
                "exchanged, and the merged model has it tied; start a new run with the model as it is now"
            )
        if newly_tied:
            raise WasteError(
                f"{_quote(newly_tied)} became one parameter after atoll.join: the run holds them apart, and each "
                "update of one overwrites the other; start a new run with the model as it is now"
            )


def _is_dtensor(tensor: Tensor | None) -> bool:
    return hasattr(tensor, "placements")


def _quote(names: list[str]) -> str:
    """Format up to two names for a message, followed by the number of the others."""
    more = f" and {len(names) - 2} more" if len(names) > 2 else ""
    return f"{', '.join(map(repr, names[:2]))}{more}"
