"""The `ModelBackend` of a torch module."""

import weakref
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from atoll.common.units import format_quantity
from atoll.errors import ConfigError
from atoll.learner.backend import DeviceScalar, ModelBackend
from atoll.learner.pytorch.flat import PIECE_VALUES, gather, scatter_, tensors_of
from atoll.learner.pytorch.gpu import streams
from atoll.learner.pytorch.gpu.fragment_copies import GpuCopies
from atoll.learner.pytorch.names import FrozenRole, is_trained, specs_of
from atoll.learner.pytorch.parallel.held_blocks import HeldBlocks
from atoll.learner.pytorch.parallel.local_tensors import local_of
from atoll.learner.pytorch.parallel.parallelism import GlobalNames
from atoll.tensors.layout import Fragment, TensorSpec


class _LateScalar:
    """A value that is read during the next plain copy, which waits for the device anyway."""

    def __init__(self, value: Tensor) -> None:
        self._value: Any = value.clone()  # The script may reuse its tensor.

    def ready(self) -> bool:
        return not isinstance(self._value, Tensor)

    def get(self) -> Any:
        if not self.ready():
            self._value = self._value.item()
        return self._value


class TorchBackend(ModelBackend):
    """The values of a model that this rank holds.

    Args:
        model: The script's module.
        buffers: As in `JoinOptions`.
        names: Translates local names into those of the whole model. Default: they are the same.
        frozen: The role of frozen parameters.
    """

    def __init__(
        self,
        model: nn.Module,
        buffers: str | tuple[str, ...] = "average",
        names: GlobalNames | None = None,
        *,
        frozen: FrozenRole = FrozenRole.BASE,
    ) -> None:
        self.model = model
        self._frozen = frozen
        self.tensors = HeldBlocks(model, names)
        may_unfreeze = frozen is FrozenRole.TRAINABLE
        exchanged = [parameter for parameter in model.parameters() if is_trained(parameter) or may_unfreeze]
        self.devices = {local_of(parameter).device for parameter in exchanged}
        self.gpu_copies: GpuCopies | None = None
        """Set if copies run beside training."""
        self._buffers = buffers
        self._unread: weakref.WeakSet[_LateScalar] = weakref.WeakSet()

    @property
    def reads_without_waiting(self) -> bool:
        """Whether diagnostics can sample the model at no cost to training."""
        return self.gpu_copies is not None or all(device.type == "cpu" for device in self.devices)

    def specs(self) -> tuple[TensorSpec, ...]:
        return specs_of(self.model, self._buffers, self.tensors.names.name, frozen=self._frozen)

    def read(self, part: Fragment) -> np.ndarray:
        self._before_copy()
        values: np.ndarray = gather(self.tensors, part, self._piece_values).numpy()
        return values

    def write(self, part: Fragment, values: np.ndarray) -> None:
        self._before_copy()
        scatter_(self.tensors, part, torch.from_numpy(values), self._piece_values)

    def views(self, part: Fragment, *, write: bool) -> list[np.ndarray] | None:
        if part.has_small_tensors:  # A call per tensor would cost more than a copy.
            return None
        self.tensors.refresh()
        tensors = tensors_of(self.tensors, part)
        if not all(map(_is_flat_host_memory, tensors)):
            return None
        if write:
            for tensor in tensors:
                torch.autograd.graph.increment_version(tensor)
        return [tensor.detach().view(-1).numpy() for tensor in tensors]

    def scalar(self, value: Any) -> Any:
        if not isinstance(value, Tensor) or value.numel() != 1 or value.is_meta:
            return value
        if not all(placement.is_replicate() for placement in getattr(value, "placements", ())):
            raise ConfigError("step() got a DTensor that is not replicated; pass its full_tensor() instead")
        value = local_of(value.detach())
        if value.is_cpu or value.is_complex():
            return value.item()
        if value.device.type == streams.CUDA:
            copy = streams.AsyncHostCopy(value)
            return DeviceScalar(lambda: copy.ready, lambda: copy.get().item())
        late = _LateScalar(value)
        self._unread.add(late)
        return DeviceScalar(late.ready, late.get)

    def describe(self) -> str:
        devices = " and ".join(sorted(map(str, self.devices)))
        if self.gpu_copies is None:
            return f"{devices}, plain copies"
        budget = format_quantity(self.gpu_copies.budget_bytes, "size")
        return f"{devices}, background copies, up to {budget} of extra GPU memory"

    @property
    def _piece_values(self) -> int:
        return PIECE_VALUES if self.gpu_copies is None else self.gpu_copies.piece_values

    def _before_copy(self) -> None:
        """Refresh the list of tensors, and read all pending scalars, because the copy waits for the device anyway."""
        self.tensors.refresh()
        while self._unread:
            self._unread.pop().get()


def _is_flat_host_memory(tensor: Tensor) -> bool:
    is_plain = type(tensor) in (nn.Parameter, Tensor)
    return bool(is_plain and tensor.is_cpu and tensor.dtype == torch.float32 and tensor.is_contiguous())
