"""The number of shards does not change the bits of a merge (R17, R21)."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from atoll.common.thread_pool import ThreadPool
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage.staged_files import read_label
from atoll.storage.staged_fragments import StagedFragments
from atoll.syncer.machine.events import Input, Merge, MergeDone, OuterRates
from atoll.syncer.remote_shards import joined_by
from atoll.syncer.shard.arrivals import inspect_range, tensor_norms
from atoll.syncer.shard.merger import Merger, Sent
from atoll.tensors.layout import BUFFER, TensorSpec, make_layout
from atoll.tensors.ranges import RANGE_VALUES, Grid
from atoll.tensors.scattered_bytes import Scattered
from atoll.tensors.shard_parts import holders_of, layout_of, parts_of
from tests.reference.codec import encode_fragment
from tests.syncer.test_merger import WEIGHTS, Bench, config

SPECS = (
    TensorSpec("a", (1119, 1000), "float32"),
    TensorSpec("b", (RANGE_VALUES - 9,), "float32"),
    TensorSpec("embed", (2 * RANGE_VALUES + 5,), "float32", averaged=True),
    TensorSpec("statistic", (7,), "float32", kind=BUFFER),
)
INPUTS = tuple(Input(ContributionId(SessionId(f"l{i}", 1), 0, 1), weight) for i, weight in enumerate(WEIGHTS))


class Part:
    """One of several shards, with its part of a merge."""

    def __init__(self, folder: Path, number: int, shards: int, whole: Bench) -> None:
        self.whole, layout = whole, whole.layout
        [self.part] = parts_of(layout, shards)[number]
        (folder / str(number)).mkdir(parents=True)
        self.merger = Merger(config(), layout_of(layout, [self.part]), folder / str(number), ThreadPool(1), bytes.hex)

    def cut(self, payload: np.ndarray, kind: str) -> np.ndarray:
        """Its part of what a learner sends."""
        spans = Grid(self.whole.layout.fragments[0], kind).spans_of(self.part)
        data = Scattered(memoryview(payload).cast("B"), spans)[0 : sum(stop - start for start, stop in spans)]
        return np.frombuffer(data, dtype=np.uint8)

    def merge(self, sent: list[Sent], bits: int = 16) -> tuple[MergeDone, tuple]:
        grid = self.merger.grids[0]
        assert self.merger.seed(0, Version(1, 0), "a", self.cut(self.whole.theta.numpy(), "fp32"), "fp32")
        self.merger.seed_staged()
        self.merger.adopt(0)
        own = []
        for each in sent:
            payload = self.cut(each.payload, "bf16")
            looked = [inspect_range(payload, grid, index, "bf16") for index in range(len(grid))]
            own.append(Sent(payload, tensor_norms(grid.ranges, looked), each.weight))
        done = self.merger.merge(
            Merge(1, 0, Version(1, 0), Version(1, 1), INPUTS, "b", OuterRates(0.7, 0.5, 0.9, 1.3), bits=bits), own
        )
        return done, (self.merger.stage(0),)


@pytest.mark.parametrize(("shards", "bits"), [(2, 16), (3, 2), (4, 16)])
def test_parts__merged_apart__have_the_bits_of_the_whole(tmp_path, shards: int, bits: int) -> None:
    whole = Bench(tmp_path / "whole", specs=SPECS)
    sent = [whole.sent(i, weight) for i, weight in enumerate(WEIGHTS)]
    told = whole.merge(sent, bits=bits)
    whole.merger.stage(0)
    state = whole.merger.adopt(0)
    parts = [Part(tmp_path / "parts", number, shards, whole) for number in range(shards)]
    done = [part.merge(sent, bits) for part in parts]
    assert joined_by(whole.layout, shards)(0, [each.update_hash for each, _ in done]) == told.update_hash
    files = StagedFragments(tmp_path / "parts", whole.layout, shards)
    staged = tuple(
        file._replace(name=f"{number}/{file.name}") for number, (_, files) in enumerate(done) for file in files
    )
    for name, tensor in (("theta", state.theta), ("momentum", state.momentum)):
        assert np.array_equal(files.read(0, staged, name), tensor)
    assert files.fault(0, staged) is None
    labels = [read_label(tmp_path / "parts" / file.name) for file in staged]
    assert sorted(span for label in labels for span in label.values)[0][0] == 0
    payload = encode_fragment(torch.from_numpy(files.published(0, staged)), whole.layout.fragments[0], "bf16")
    assert payload.numpy().tobytes() == bytes(state.update.data)
    assert len(payload) == sum(part.part.payload_bytes("bf16") for part in parts)


def test_a_missing_part__is_told__and_no_version_of_it_counts_as_whole(tmp_path) -> None:
    whole = Bench(tmp_path / "whole", specs=SPECS)
    sent = [whole.sent(i, weight) for i, weight in enumerate(WEIGHTS)]
    parts = [Part(tmp_path / "parts", number, 2, whole) for number in range(2)]
    staged = tuple(
        file._replace(name=f"{number}/{file.name}") for number, part in enumerate(parts) for file in part.merge(sent)[1]
    )
    files = StagedFragments(tmp_path / "parts", make_layout(SPECS, 1), 2)
    assert holders_of(parts_of(whole.layout, 2), 0) == (0, 1)
    (tmp_path / "parts" / staged[1].name).unlink()
    assert "is missing" in files.read(0, staged, "theta")
    assert "cannot be read" in files.fault(0, staged)
