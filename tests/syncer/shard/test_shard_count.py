"""The number of shards does not change the bits of a merge (R17, R21)."""

from __future__ import annotations

import numpy as np
import pytest

from atoll.common.thread_pool import ThreadPool
from atoll.errors import DamagedError
from atoll.method.outer_step import OuterRates
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage.checkpoints.files import Tensors, file_of, write_tensors
from atoll.storage.checkpoints.reader import CheckpointReader
from atoll.syncer.machine.events import Input, Merge
from atoll.syncer.serving.remote_shards import joined_by
from atoll.syncer.shard.arrivals import inspect_range, tensor_norms
from atoll.syncer.shard.merger import Merger, Sent
from atoll.tensors.layout import BUFFER, TensorSpec
from atoll.tensors.ranges import RANGE_VALUES, Grid
from atoll.tensors.scattered_bytes import Scattered
from atoll.tensors.shard_parts import layout_of, parts_of
from tests.support.fake_run import checkpoint_of
from tests.support.merger_bench import WEIGHTS, Bench, config

SPECS = (
    TensorSpec("a", (1119, 1000), "float32"),
    TensorSpec("b", (RANGE_VALUES - 9,), "float32"),
    TensorSpec("embed", (2 * RANGE_VALUES + 5,), "float32", embedding=True),
    TensorSpec("statistic", (7,), "float32", kind=BUFFER),
)
INPUTS = tuple(Input(ContributionId(SessionId(f"l{i}", 1), 0, 1), weight) for i, weight in enumerate(WEIGHTS))


class OneShard:
    """One of several shards, with its part of a merge."""

    def __init__(self, number: int, shards: int, whole: Bench) -> None:
        self.whole = whole
        layout = whole.layout
        [self.part] = parts_of(layout, shards)[number]
        self.merger = Merger(config(), layout_of(layout, [self.part]), ThreadPool(1), bytes.hex)

    def cut(self, payload: np.ndarray, kind: str) -> np.ndarray:
        """Its part of what a learner sends."""
        spans = Grid(self.whole.layout.fragments[0], kind).spans_of(self.part)
        data = Scattered(memoryview(payload).cast("B"), spans)[0 : sum(stop - start for start, stop in spans)]
        return np.frombuffer(data, dtype=np.uint8)

    def merge(self, sent: list[Sent], bits: int = 16) -> tuple:
        grid = self.merger.grids[0]
        state = self.merger.restore(0, Tensors(self.cut(self.whole.theta.numpy(), "fp32").view(np.float32)))
        own = []
        for each in sent:
            payload = self.cut(each.payload, "bf16")
            looked = [inspect_range(payload, grid, index, "bf16") for index in range(len(grid))]
            own.append(each._replace(payload=payload, norms=tensor_norms(grid.ranges, looked)))
        action = Merge(1, 0, Version(1, 0), Version(1, 1), INPUTS, OuterRates(0.7, 0.5, 0.9), bits=bits)
        return self.merger.merge(action, state, own)


@pytest.mark.parametrize(("shards", "bits"), [(2, 16), (3, 2), (4, 16)])
def test_parts__merged_and_saved_apart__have_the_bits_of_the_whole(tmp_path, shards: int, bits: int) -> None:
    whole = Bench(specs=SPECS)
    decay = np.float32([0.01, 0, 0.03]).tobytes()
    sent = [whole.sent(i, weight)._replace(decay=decay) for i, weight in enumerate(WEIGHTS)]
    told = whole.merge(sent, bits=bits)
    state = whole.adopt()
    done = [OneShard(number, shards, whole).merge(sent, bits) for number in range(shards)]
    assert joined_by(whole.layout, shards)(0, [each.update_hash for each, _ in done]) == told.update_hash

    (tmp_path / "checkpoints").mkdir()
    paths = [file_of(tmp_path, "name", 0, number) for number in range(shards)]
    hashes = tuple((write_tensors(path, made.tensors(full=True)),) for path, (_, made) in zip(paths, done, strict=True))
    reader = CheckpointReader(tmp_path, config(shards=shards), whole.layout)
    checkpoint = checkpoint_of("name", hashes)
    assert np.array_equal(reader.values(checkpoint, 0, published=False), state.theta)
    assert bytes(reader.update(checkpoint, 0, exact=False)) == bytes(state.update.data)
    paths[1].unlink()
    with pytest.raises(DamagedError, match="cannot be read"):
        reader.values(checkpoint, 0, published=False)
