"""The part of each fragment that one rank holds, and copies between that part and the whole fragment."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import prod
from operator import mul
from typing import NamedTuple

import numpy as np

from atoll.learner.exchange.model_fragments import TransferBuffers, copy_of, inbox_of, upload_of
from atoll.learner.ranks.regions import Block, Region
from atoll.tensors.layout import PARAMETER, PAYLOAD_BYTES, Fragment, Layout, RowSlice, TensorSpec

_BYTE = np.dtype(np.uint8)


class BlockSlice(NamedTuple):
    """The values of one block in one fragment."""

    block: Block
    spec: TensorSpec
    """The fragment's tensor, or slice of a tensor, that contains them."""
    start: int
    """Position of `spec` in the fragment, in values."""
    region: Region
    """The position of these values within `spec`."""

    @property
    def own_spec(self) -> TensorSpec:
        """These values as a tensor of the rank's own layout."""
        own = replace(self.spec.whole, name=self.block.key, shape=self.block.region.shape)
        if isinstance(self.spec, RowSlice):
            first_row_in_block = max(0, self.spec.first_row - self.block.region.starts[0])
            return own.slice_rows(first_row_in_block, self.region.shape[0])
        return own


class Share:
    """The blocks that one rank holds of each fragment of the layout `whole`."""

    def __init__(self, whole: Layout, blocks: Iterable[Block]) -> None:
        by_name = _by_name(blocks)
        self.whole = whole
        self.parts = [list(_parts(fragment, by_name)) for fragment in whole.fragments]
        own = (Fragment(index, tuple(part.own_spec for part in parts)) for index, parts in enumerate(self.parts))
        self.own = replace(whole, fragments=tuple(own))
        """Layout with only this rank's values. Its tensors are named by the keys of their blocks."""

    def uploads(self, fragment: int) -> bool:
        """Whether this rank uploads any value of a fragment."""
        return any(part.block.uploads for part in self.parts[fragment])

    @property
    def uploads_all(self) -> bool:
        """Whether this rank uploads every value of the model."""
        uploaded = sum(part.region.size for parts in self.parts for part in parts if part.block.uploads)
        return uploaded == sum(fragment.size for fragment in self.whole.fragments)


def _by_name(blocks: Iterable[Block]) -> dict[str, list[Block]]:
    by_name = defaultdict(list)
    for block in blocks:
        by_name[block.name].append(block)
    return by_name


def _parts(fragment: Fragment, by_name: dict[str, list[Block]]) -> Iterator[BlockSlice]:
    for spec, start, _ in fragment.offsets():
        for block in by_name.get(spec.name, ()):
            region = block.region.within(spec.rows) if isinstance(spec, RowSlice) else block.region
            if region.size:
                yield BlockSlice(block, spec, start, region)


class PayloadSizes(NamedTuple):
    """The bytes of a rank's values in each fragment."""

    usual_bytes: list[int]
    fp32_bytes: list[int]


def payload_sizes(whole: Layout, blocks: Iterable[Block], payload: str) -> PayloadSizes:
    """Return the sizes of `Share.own`. Rank 0 needs them for all ranks, so this builds no layout."""
    by_name = _by_name(blocks)
    sizes = PayloadSizes([], [])
    for fragment in whole.fragments:
        parts = list(_parts(fragment, by_name))
        sizes.usual_bytes.append(sum(part.region.size * _value_bytes(part.spec, payload) for part in parts))
        sizes.fp32_bytes.append(sum(part.region.size for part in parts) * PAYLOAD_BYTES["fp32"])
    return sizes


def _value_bytes(spec: TensorSpec, payload: str) -> int:
    return PAYLOAD_BYTES[payload if spec.kind == PARAMETER else "fp32"]


class _BlockBytes(NamedTuple):
    """Where a block's bytes are. A rank may serve thousands of blocks per step, so this is computed once."""

    uploads: bool
    shape: tuple[int, ...]
    """The block's shape, followed by the bytes per value."""
    start: int
    """Offset in the whole fragment's payload."""
    strides: tuple[int, ...]
    """Strides in the whole fragment's payload."""
    own_start: int
    """Offset in the rank's payload, where the block is contiguous."""


class Blocks:
    """Copies between the payload of a whole fragment and a rank's own payload, which has only that rank's blocks."""

    def __init__(self, share: Share, payload: str, buffers: TransferBuffers) -> None:
        self._share = share
        self._payload = payload
        self._buffers = buffers
        self._locations: dict[tuple[int, str], list[_BlockBytes]] = {}

    def write(self, fragment: int, own: np.ndarray, copy: str | None = None) -> None:
        if copy is None:
            whole = upload_of(self._buffers, fragment)
        else:
            whole = copy_of(self._buffers, self._share.whole.fragments[fragment], copy)
        for uploads, in_whole, in_own in self.views(fragment, copy or self._payload, whole, own):
            if uploads:
                in_whole[...] = in_own

    def read(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray) -> None:
        if inbox is None:
            whole = upload_of(self._buffers, fragment)
        else:
            whole = inbox_of(self._buffers, self._share.whole.fragments[fragment], inbox, payload)
        for _, in_whole, in_own in self.views(fragment, payload, whole, own):
            in_own[...] = in_whole

    def views(
        self, fragment: int, payload: str, whole: np.ndarray, own: np.ndarray
    ) -> Iterator[tuple[bool, np.ndarray, np.ndarray]]:
        """Yield whether each block is uploaded, and its bytes: in the whole fragment's payload, and in the rank's."""
        if (fragment, payload) not in self._locations:
            self._locations[fragment, payload] = list(self._locate_blocks(fragment, payload))
        for uploads, shape, start, strides, own_start in self._locations[fragment, payload]:
            in_whole = np.ndarray(shape, _BYTE, whole, start, strides)
            in_own = np.ndarray(shape, _BYTE, own, own_start)
            yield uploads, in_whole, in_own

    def _locate_blocks(self, fragment: int, payload: str) -> Iterator[_BlockBytes]:
        """Yield the position of each block. A payload has the parameters in its format, then the buffers in fp32."""
        parameter_values = self._share.whole.fragments[fragment].parameters.size
        own_start = 0
        for block, spec, position, region in self._share.parts[fragment]:
            value_bytes = _value_bytes(spec, payload)
            parameters_before = min(position, parameter_values)
            buffers_before = position - parameters_before
            tensor_start = PAYLOAD_BYTES[payload] * parameters_before + value_bytes * buffers_before
            strides = [value_bytes * prod(spec.shape[axis + 1 :]) for axis in range(len(spec.shape))]
            start = tensor_start + sum(map(mul, region.starts, strides, strict=True))
            yield _BlockBytes(block.uploads, (*region.shape, value_bytes), start, (*strides, 1), own_start)
            own_start += value_bytes * region.size
