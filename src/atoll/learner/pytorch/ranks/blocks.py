"""The part of each fragment that one rank holds."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn

from atoll.learner.action_executor import Event, PendingCopy
from atoll.learner.model_fragments import Buffers, copy_of, inbox_of, upload_of
from atoll.learner.pytorch.local_tensors import Region, region_of
from atoll.learner.pytorch.names import ModelTensors
from atoll.tensors.layout import PARAMETER, PAYLOAD_BYTES, Fragment, Layout, RowSlice, TensorSpec


@dataclass(frozen=True)
class Share:
    """What one rank holds of a model."""

    whole: Layout
    """Layout of the whole model."""
    regions: Mapping[str, Region]
    """Held values by tensor; empty if there are no other ranks."""

    @classmethod
    def whole_model(cls, layout: Layout) -> Share:
        """Return the share of a learner's only process."""
        return cls(layout, {})

    @cached_property
    def own(self) -> Layout:
        """Layout with only what this rank holds."""
        if not self.regions:
            return self.whole
        return replace(self.whole, fragments=tuple(map(self._own_part, self.whole.fragments)))

    def _own_part(self, fragment: Fragment) -> Fragment:
        return Fragment(fragment.index, tuple(spec for spec in map(self._own_spec, fragment.tensors) if spec.size))

    def _own_spec(self, spec: TensorSpec) -> TensorSpec:
        block = self.regions[spec.name]
        local = replace(spec.whole, shape=block.shape)
        if isinstance(spec, RowSlice):
            return local.slice_rows(max(0, spec.first_row - block.starts[0]), self.region(spec).shape[0])
        return local

    def region(self, spec: TensorSpec) -> Region:
        """Return the held values of a fragment's tensor."""
        block = self.regions[spec.name]
        return block.within(spec.rows) if isinstance(spec, RowSlice) else block

    @cached_property
    def is_all(self) -> bool:
        """Whether it holds every value."""
        return self.own == self.whole


def share_of(model: nn.Module, layout: Layout, *, leads: bool) -> Share:
    """Return this rank's share. Raises ConfigError for a tensor with an unsupported placement."""
    tensors = ModelTensors(model)
    specs = [spec for fragment in layout.fragments for spec in fragment.tensors]
    return Share(layout, {spec.name: region_of(spec.name, tensors[spec.name], first=leads) for spec in specs})


class Blocks:
    """Copies a rank's blocks between a whole fragment's payload and one with only these blocks."""

    def __init__(self, share: Share, payload: str, buffers: Buffers) -> None:
        self._share = share
        self._payload = payload
        self._buffers = buffers

    def put(self, fragment: int, own: np.ndarray, captured: PendingCopy, copy: str = "") -> PendingCopy:
        """Store what a capture produces."""

        def end() -> None:
            captured.end()
            self.write(fragment, own, copy)

        return PendingCopy(captured.event, end)

    def get(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray, after: Event | None) -> Event | None:
        """Copy this rank's part of an update, or of what was sent, at once. after: when `own` is free."""
        if after is not None:
            after.synchronize()
        self.read(fragment, inbox, payload, own)
        return None

    def write(self, fragment: int, own: np.ndarray, copy: str = "") -> None:
        """Write this rank's part into the upload buffer, or into the copy buffer if `copy` names its format."""
        buffers = self._buffers
        whole = copy_of(buffers, self._share.whole.fragments[fragment], copy) if copy else upload_of(buffers, fragment)
        for region, theirs, ours in self._blocks(fragment, copy or self._payload, whole, own):
            if region.first:
                theirs.copy_(ours)

    def read(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray) -> None:
        """Read this rank's part of an update into `own`, or of the sent contribution if `inbox` is None."""
        if inbox is None:
            whole = upload_of(self._buffers, fragment)
        else:
            whole = inbox_of(self._buffers, self._share.whole.fragments[fragment], inbox, payload)
        for _, theirs, ours in self._blocks(fragment, payload, whole, own):
            ours.copy_(theirs)

    def _blocks(
        self, fragment: int, payload: str, whole: np.ndarray, own: np.ndarray
    ) -> Iterator[tuple[Region, Tensor, Tensor]]:
        """Yield this rank's block of each tensor: in the whole fragment's payload, and in its own."""
        start = own_start = 0
        for spec in self._share.whole.fragments[fragment].tensors:
            region = self._share.region(spec)
            width = PAYLOAD_BYTES[payload if spec.kind == PARAMETER else "fp32"]
            stop, own_stop = start + width * spec.size, own_start + width * region.size
            if region.size:
                theirs = region.of(torch.from_numpy(whole[start:stop]).view(*spec.shape, width))
                yield region, theirs, torch.from_numpy(own[own_start:own_stop]).view(*region.shape, width)
            start, own_start = stop, own_stop
