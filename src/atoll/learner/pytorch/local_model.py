"""Connects one rank's part of a torch model to a session."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from atoll.common.worker_state import Place
from atoll.errors import ConfigError
from atoll.learner.exchange.action_executor import DONE, PendingConstants, PendingCopy
from atoll.learner.exchange.model_fragments import ModelFragments
from atoll.learner.machine.events import ApplyUpdate, CaptureSeed, ModelAction, Revert
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.checks.arguments import warn_of_local_state
from atoll.learner.pytorch.checks.base_samples import sample_base
from atoll.learner.pytorch.checks.diagnostics import Diagnostics
from atoll.learner.pytorch.checks.untrained_parameters import UntrainedParameters
from atoll.learner.pytorch.constants import Constants, HeldConstant
from atoll.learner.pytorch.copy_path import choose_copies
from atoll.learner.pytorch.flat import sample
from atoll.learner.pytorch.gpu.streams import AsyncHostCopy
from atoll.learner.pytorch.optim.hyperparameters import traits_of
from atoll.learner.pytorch.optim.optimizers import unwrapped
from atoll.learner.pytorch.parallel.data_group import averaging_ranks
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.model import PendingSamples
from atoll.learner.ranks.remote_ranks import RemoteBlocks
from atoll.learner.ranks.replica_copies import fragments_of_rank
from atoll.learner.ranks.shared_buffers import ReplicaLinks
from atoll.learner.ranks.union import KEEP_NAMES, Holding
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ConstantPart
from atoll.protocol.plan import Plan
from atoll.protocol.site_link.shared_memory import SharedMemory
from atoll.tensors.layout import FROZEN, PARAMETER, Fragment, Layout, TensorSpec


class LocalModel:
    """The `RankModel` of PyTorch. Its share, copies and diagnostics exist once `attach` was called.

    Args:
        backend: This rank's part of the model.
        optimizers: The script's optimizers.
        gpu_buffer_bytes: GPU memory for background copies; None for the default.
        data_place: This rank's position in the script's `data_group`, if it has passed one.
    """

    share: Share
    fragments: ModelFragments
    diagnostics: Diagnostics

    def __init__(
        self,
        backend: TorchBackend,
        optimizers: Sequence[Any],
        gpu_buffer_bytes: int | None,
        data_place: Place | None = None,
    ) -> None:
        self.backend = backend
        self.optimizers = optimizers
        self.traits = traits_of(optimizers)
        self.untrained = UntrainedParameters(backend.model)
        self._gpu_buffer_bytes = gpu_buffer_bytes
        self.specs = backend.specs()
        """The tensors that this rank offers, with their local names. After `attach`, those that the run has."""
        self._whole_specs = tuple(map(backend.tensors.whole_spec, self.specs))
        self.holding = self._list_held_blocks(data_place)

    def _list_held_blocks(self, data_place: Place | None) -> Holding:
        """List this rank's tensors and blocks, from which rank 0 assembles the whole model."""
        held = self.backend.tensors
        name_counts = Counter(spec.name for spec in self._whole_specs if spec.kind == PARAMETER)
        for name, count in name_counts.items():
            if count > 1 and not held.names.tied_to(name):
                raise ConfigError(f"{count} tensors of this rank are named {name!r}; {KEEP_NAMES}")
        blocks = []
        for own, whole in zip(self.specs, self._whole_specs, strict=True):
            blocks += held.blocks(own.name, whole.name)
        own_names = set(map(held.names.name, held))
        tied = tuple((name, name in own_names) for name in held.names.tied_names)
        return Holding(self._whole_specs, tuple(blocks), averaging_ranks(self.backend.model), data_place, tied)

    def sample_base(self, local_frozen: Sequence[str]) -> None:
        """Add samples of the frozen parameters to `holding`, except for those that match these patterns."""
        held = self.backend.tensors
        trained = [held.tensor(spec.name) for spec in self.specs if spec.kind == PARAMETER]
        self.holding = replace(self.holding, base=sample_base(self.backend.model, held.names, trained, local_frozen))

    def attach(
        self,
        share: Share,
        settings: RunConfig,
        plan: Plan,
        memory: SharedMemory | RemoteBlocks | None,
        constants: Mapping[str, bytes],
        *,
        leads: bool,
        replicas: ReplicaLinks | None = None,
        alone: bool = False,
    ) -> None:
        """Choose the copy path, and write the run's integer tensors.

        Args:
            share: The blocks of each fragment that this rank holds.
            settings: The run's settings.
            plan: The run's plan.
            memory: The agent's buffers, or the link to them. A secondary on another machine has neither.
            constants: The values of the run's integer tensors.
            leads: Whether this is the learner's first rank.
            replicas: The links to the replicas on this machine, if there are any.
            alone: Whether it is the learner's only process.
        """
        is_batch_divided = plan.batch_tokens and plan.sites > 1
        if self.traits.translation_problem and (plan.has_owners_batch or is_batch_divided):
            raise ConfigError(self.traits.translation_problem)
        backend = self.backend
        payload = settings.payload
        self.share = share
        self._drop_unused_specs(share.whole)
        if leads:
            warn_of_local_state(backend.model, self.specs)
        # Only a lone process with the whole model copies directly. Others go through buffers with just their blocks.
        direct = memory if alone and isinstance(memory, SharedMemory) and share.own == share.whole else None
        fast = choose_copies(backend, share.own, payload, direct, self._gpu_buffer_bytes)
        backend.gpu_copies = fast
        if direct is not None:
            self.fragments = ModelFragments(backend, share.whole, payload, direct, fast)
        else:
            self.fragments = fragments_of_rank(backend, share, settings, memory, replicas, fast)
        self._constants = Constants(backend.tensors, list(self._own_constants(share.whole, constants)))
        self._layout = self._local_layout(share.whole)
        self.diagnostics = Diagnostics(backend, self._layout, self.optimizers, leads=leads)
        self.untrained.record()

    def _drop_unused_specs(self, layout: Layout) -> None:
        """Forget the frozen parameters that the run has left to a base model."""
        names = {name for spec in layout.tensors() for name in (spec.name, *spec.aliases)}
        is_used = [whole.name in names for whole in self._whole_specs]
        self.specs = tuple(compress(self.specs, is_used))
        self._whole_specs = tuple(compress(self._whole_specs, is_used))

    def reported_parameters(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors whose weight decay this rank reports, with their names in the run.

        The rank that uploads a tensor's first block reports it, so that each is reported once.
        """
        local_specs = self._local_specs(self.share.whole)
        # ZeroRedundancyOptimizer steps each parameter on only one replica, so all replicas must report decay.
        kinds = {type(unwrapped(optimizer)).__name__ for optimizer in self.optimizers}
        replicas_report = "ZeroRedundancyOptimizer" in kinds
        for block in (part.block for parts in self.share.parts for part in parts):
            is_first_block = not any(block.region.starts)
            if is_first_block and (block.uploads or replicas_report):
                for own in local_specs[block.name]:
                    yield block.name, self.backend.tensors.tensor(own.name)

    def _local_specs(self, layout: Layout) -> dict[str, list[TensorSpec]]:
        """Return the local tensors that belong to each tensor of the run."""
        tensors = layout.tensors()
        names = {name: spec.name for spec in tensors for name in (spec.name, *spec.aliases)}
        found: dict[str, list[TensorSpec]] = {spec.name: [] for spec in tensors}
        for own, whole in zip(self.specs, self._whole_specs, strict=True):
            found[names[whole.name]].append(own)
        return found

    def _own_constants(self, layout: Layout, constants: Mapping[str, bytes]) -> Iterator[HeldConstant]:
        """Yield the local name and the bytes of each integer tensor.

        For stacked experts, yield only this rank's rows.
        """
        local_specs = self._local_specs(layout) if constants else {}
        for name, value in constants.items():
            for own in local_specs.get(name, ()):
                rank, ranks = self.backend.tensors.names.stack_of(own.name)
                start, stop = (index * len(value) // ranks for index in (rank, rank + 1))
                yield HeldConstant(own.name, ConstantPart(name, start, value[start:stop]))

    def read_constants(self) -> PendingConstants:
        """Start reading the integer tensors that this rank has changed."""
        return self._constants.read_changes()

    def _local_layout(self, layout: Layout) -> Layout:
        """Return a layout in which each fragment lists the local tensors that its update changes.

        A tensor is listed even if only other ranks hold its blocks of that fragment.
        """
        local_specs = self._local_specs(layout)
        fragments = []
        for index, fragment in enumerate(layout.fragments):
            names = dict.fromkeys(spec.name for spec in fragment.tensors)
            specs = tuple(own for name in names for own in local_specs[name])
            fragments.append(Fragment(index, specs))
        return replace(layout, fragments=tuple(fragments))

    def sample(self, keys: Sequence[str], count: int) -> PendingSamples:
        """Start copying up to `count` values of each of these blocks to the host."""
        samples = [sample(self.backend.tensors[key], count) for key in keys]
        self.backend.tensors.release()
        if not samples:
            return list
        device = samples[0].device
        copy = AsyncHostCopy(torch.cat([values.to(device) for values in samples]))
        borders = np.cumsum([len(values) for values in samples[:-1]], dtype=int)
        return lambda: np.split(copy.get().numpy(), borders)

    def begin(self, action: ModelAction) -> PendingCopy:
        """Start an action. Reshards on every rank, even one with nothing to copy, or FSDP2 would deadlock."""
        if isinstance(action, ApplyUpdate):
            return self._begin_update(action)
        self.backend.tensors.refresh()
        if isinstance(action, CaptureSeed):  # Releasing after each fragment keeps offloaded weights off the GPU.
            self.fragments.capture_seed(check=action.check, after_each=self.backend.tensors.release)
            return DONE
        copy = self.fragments.begin(action)
        self._release(action.fragment if isinstance(action, Revert) else None)
        return copy

    def _begin_update(self, action: ApplyUpdate) -> PendingCopy:
        copy = self.fragments.begin_apply(action)

        def write() -> None:
            copy.end()
            self._release(action.fragment)

        def end() -> None:
            self.backend.tensors.refresh()
            self.diagnostics.watch_update(action.fragment, write)

        return PendingCopy(copy.event, end)

    def _release(self, written: int | None) -> None:
        """End an access to the model. `written` is the fragment that has changed, if any."""
        changed = () if written is None else self._layout.fragments[written].tensors
        self.backend.tensors.release(spec.name for spec in changed)
        if any(spec.kind == FROZEN for spec in changed):
            self.untrained.record()
