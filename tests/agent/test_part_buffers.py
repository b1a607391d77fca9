"""R21: where an agent puts the parts that several shards send it."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from atoll.agent.buffers import PartBuffers
from atoll.tensors.layout import BUFFER, PARAMETER, TensorSpec, make_layout
from atoll.tensors.ranges import grids
from atoll.tensors.shard_parts import parts_of

TENSORS = st.lists(st.tuples(st.integers(1, 3000), st.sampled_from([PARAMETER, BUFFER])), min_size=1, max_size=6)


@given(TENSORS, st.integers(2, 4), st.booleans())
def test_parts_of_all_shards__are_the_whole__each_byte_once(
    sizes: list[tuple[int, str]], shards: int, exact: bool
) -> None:
    specs = [TensorSpec(f"t{i}", (size,), "float32", kind=kind) for i, (size, kind) in enumerate(sizes)]
    layout = make_layout([*specs, TensorSpec("w", (9,), "float32")], 1)
    ways = [grids(layout.fragments, payload) for payload in ("bf16", "fp32")]
    data = bytearray(ways[exact][0].cuts[-1])
    memory: Any = SimpleNamespace(inbox=lambda inbox, size_bytes: memoryview(data)[:size_bytes])
    for row in parts_of(layout, shards):
        size = grids(row, "fp32" if exact else "bf16")[0].cuts[-1]
        if size:
            part = PartBuffers(memory, row, *ways).inbox(0, 0, size, exact=exact)
            part[0:size] = bytes(byte + 1 for byte in part[0:size])
    assert set(data) == {1}
