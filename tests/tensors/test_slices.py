"""A tensor that is too large for a fragment is cut into rows, and is whole again wherever a user sees it."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from atoll.learner.exchange.model_fragments import LocalBuffers, ModelFragments
from atoll.learner.machine.events import ApplyMode
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.flat import gather, pieces, tensors_of
from atoll.learner.ranks.block_copies import BlockFragments
from atoll.learner.ranks.blocks import Blocks, Share
from atoll.learner.ranks.regions import Block, Region
from atoll.protocol.messages import Version
from atoll.storage.checkpoints.merged_model import MergedModel, write_merged
from atoll.storage.models.final_model import FinalFragment, export_model
from atoll.storage.models.initial_model import check_fits, load_fragment
from atoll.tensors.layout import TensorSpec, fragments_of, make_layout
from tests.support.updates import update_of

SHAPE = (1001, 300)
V0 = Version(1, 0)
LAYOUT = make_layout([TensorSpec("w", SHAPE, "float32")], 3)
VALUES = torch.randn(SHAPE, generator=torch.Generator().manual_seed(0))


def test_large_embedding__no_longer_limits_the_number_of_fragments() -> None:
    specs = [TensorSpec("embed", (128_256, 2048), "float32", embedding=True)]
    specs += [TensorSpec(f"mlp{i:02}", (8192, 2048), "float32") for i in range(48)]
    layout = make_layout(specs, fragments_of(specs, 24))
    assert (len(layout.fragments), layout.tensors()) == (24, tuple(specs))
    assert layout.balance <= 1.25
    assert layout.size == sum(spec.size for spec in specs)
    assert layout == make_layout(specs[::-1], 24)


@pytest.mark.parametrize(
    ("shape", "rows"),
    [((28672, 8192), {9558, 9556}), ((24577, 8192), {12289, 12288}), ((11008, 8192), {11008}), ((8192, 11008), {4096})],
)
def test_huge_matrix__is_sliced_for_the_shards__but_stays_tall(shape: tuple[int, int], rows: set[int]) -> None:
    [fragment] = make_layout([TensorSpec("weight", shape, "float32")], 1).fragments
    assert {tensor.shape[0] for tensor in fragment.tensors} == rows


@pytest.mark.parametrize("kind", ["parameter", "buffer"])
def test_shards__get_no_larger_fragments_if_that_would_not_spread_them(kind: str) -> None:
    specs = [TensorSpec(f"w{index}", (1024, 1024), "float32") for index in range(600)]
    specs.append(TensorSpec("table", (262144, 1152), "float32", kind=kind))
    assert fragments_of(specs, 24, shards=16) == 24


def test_files__hold_the_whole_tensor(tmp_path: Path) -> None:
    save_file({"w": VALUES}, path := tmp_path / "init.safetensors")
    check_fits(path, LAYOUT)
    flats = [load_fragment(path, fragment) for fragment in LAYOUT.fragments]
    final = export_model(tmp_path, "r", LAYOUT, [FinalFragment(V0, flat, "") for flat in flats])
    pulled = write_merged(tmp_path, MergedModel("r", 0, (), LAYOUT, "fp32", lambda index: flats[index].data.cast("B")))
    assert torch.equal(load_file(final)["w"], VALUES)
    assert torch.equal(load_file(pulled.path)["w"], VALUES)


@pytest.mark.parametrize("values", [VALUES, VALUES.T.contiguous().T], ids=["contiguous", "transposed"])
@pytest.mark.parametrize("values_max", [170, 1000])
def test_copies_of_the_gpu_path__touch_each_value_once(values: torch.Tensor, values_max: int) -> None:
    model = {"w": nn.Parameter(values.clone())}
    for fragment in LAYOUT.fragments:
        found = list(pieces(tensors_of(model, fragment), values_max))
        assert max(piece.numel() for piece in found) <= values_max
        assert torch.equal(torch.cat([piece.flatten() for piece in found]), gather({"w": VALUES}, fragment))
        for piece in found:
            piece.mul_(2)
    assert torch.equal(model["w"], 2 * VALUES)


BLOCKS = {
    "whole": [((0, 0), SHAPE)],
    "rows": [((0, 0), (100, 300)), ((100, 0), (500, 300)), ((600, 0), (401, 300))],
    "columns": [((0, 0), (1001, 7)), ((0, 7), (1001, 293))],
}


@pytest.mark.parametrize("kind", BLOCKS)
def test_ranks__capture_and_apply_their_part_of_each_slice__even_if_it_is_empty(kind: str) -> None:
    heap = LocalBuffers(LAYOUT, "fp32")
    regions = [Region(*block) for block in BLOCKS[kind]]
    models = [nn.ParameterDict({"w": torch.ones(region.shape)}) for region in regions]
    ranks: list[ModelFragments] = []
    for model, region in zip(models, regions, strict=True):
        share = Share(LAYOUT, [Block("w", "w", region)])
        assert share.uploads_all == (kind == "whole")
        ranks.append(BlockFragments(TorchBackend(model), share, "fp32", Blocks(share, "fp32", heap), None))
        ranks[-1].capture_seed()
        for index in range(3):
            ranks[-1].begin_apply(update_of(index, ApplyMode.ADOPT, subtract_sent=False)).finish()
            ranks[-1].revert(index)
        model["w"].data += region.of(VALUES)
    for index, fragment in enumerate(LAYOUT.fragments):
        for rank in ranks:
            rank.begin_capture(index).finish()
        assert heap.upload(index) == gather({"w": VALUES}, fragment).numpy().tobytes()
        heap.inbox(0, 4 * fragment.size)[:] = gather({"w": 3 * VALUES}, fragment).numpy().tobytes()
        for rank in ranks:
            rank.begin_apply(update_of(index, ApplyMode.REBASE, subtract_sent=True)).finish()
    for model, region in zip(models, regions, strict=True):
        assert torch.equal(model["w"], region.of(3 * VALUES))


@pytest.mark.parametrize(("values", "expected"), [(4_000, 6), (70_000, 6), (500_000, 12), (1_000_000, 24)])
def test_small_models__get_fewer_fragments(values: int, expected: int) -> None:
    specs = [TensorSpec(f"w{index}", (values,), "float32") for index in range(24)]
    assert fragments_of(specs, 24) == fragments_of(specs, 24, shards=8) == expected
