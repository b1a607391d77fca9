"""The learner's model is the union of its ranks' blocks."""

from __future__ import annotations

import itertools
import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.torch import save_model
from torch import nn

import atoll
from atoll.common.worker_state import Place
from atoll.errors import ConfigError, LayoutError
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.names import specs_of
from atoll.learner.pytorch.parallel import parallelism
from atoll.learner.pytorch.parallel.parallelism import GlobalNames, module_of
from atoll.learner.ranks.leader import total_of
from atoll.learner.ranks.messages import RankBatch
from atoll.learner.ranks.regions import Block, Region, flat_regions
from atoll.learner.ranks.union import Holding, assign_roles
from atoll.tensors.layout import TensorSpec

SHAPE = (5, 3)
WEIGHT = TensorSpec("weight", SHAPE, "float32")


def holding(*regions: Region) -> Holding:
    return Holding((WEIGHT,), tuple(Block(str(index), "weight", region) for index, region in enumerate(regions)))


def stage(*names: str, **more: Any) -> Holding:
    specs = tuple(TensorSpec(name, SHAPE, "float32", embedding=name == "embed") for name in names)
    return Holding(specs, tuple(Block(name, name, Region.whole(SHAPE)) for name in names), **more)


def holding_of(model: Any, **declared: Any) -> Holding:
    model = module_of(model)
    return LocalModel(TorchBackend(model, names=GlobalNames(model, **declared)), [], None).holding


def uploads(holdings: list[Holding]) -> np.ndarray:
    """Return how often each value is uploaded."""
    counts = np.zeros(SHAPE, dtype=int)
    for block in (block for role in assign_roles(holdings) for block in role.blocks if block.uploads):
        block.region.of(counts)[...] += 1
    return counts


def partition(cuts: list[int]) -> list[Holding]:
    return [holding(*flat_regions(SHAPE, *ends)) for ends in itertools.pairwise([0, *sorted(cuts), WEIGHT.size])]


CUTS = st.lists(st.integers(0, WEIGHT.size), max_size=4)


@given(CUTS, st.integers(1, 3), st.randoms())
def test_value_of_several_ranks__is_uploaded_once__and_compared(cuts: list[int], replicas: int, random: Any) -> None:
    random.shuffle(holdings := partition(cuts) * replicas)
    assert (uploads(holdings) == 1).all()
    assert {block.is_replicated for role in assign_roles(holdings) for block in role.blocks} == {replicas > 1}


@given(CUTS, CUTS)
def test_two_different_splits_of_a_tensor__are_uploaded_once(first: list[int], second: list[int]) -> None:
    assert (uploads(partition(first) + partition(second)) == 1).all()


@pytest.mark.parametrize(
    ("holdings", "words"),
    [
        (partition([4, 9])[:2], r"only a part of weight float32\[5,3\]; process_group="),
        ([holding(Region((0, 0), (4, 3))), holding(Region((1, 0), (3, 3)))], "only a part of"),
        ([holding(Region((0, 0), (3, 3))), holding(Region((1, 0), (2, 3)))], "only a part of"),
        ([holding_of(nn.Linear(2, 3)), holding_of(nn.Linear(2, 4))], r"rank 0 has bias .*\[3\], and rank 1 .*pipeline"),
        ([holding_of(nn.Linear(2, 3)), holding_of(nn.Linear(2, 3).half())], "float32.*float16"),
        ([stage("a"), stage("a"), stage("b")], "one pipeline stage has 1 data-parallel ranks and another 2"),
        ([stage("a", averaging_ranks=2)] * 4, "DDP or FSDP2 spans 2 of 4 ranks.* data_group="),
        ([stage("a", data_place=(0, 2)), stage("a")], "data_group= has 0 or 2 ranks"),
        ([stage("a", data_place=(0, 4)), stage("a", data_place=(1, 4))], "ranks of this learner only"),
    ],
)
def test_ranks_that_contradict_each_other__are_refused(holdings: list[Holding], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        assign_roles(holdings)


@pytest.mark.parametrize(
    ("holdings", "data_ranks"),
    [
        ([stage("a")] * 3, [0, 1, 2]),
        ([stage("embed", "a"), stage("embed", "b")] * 2, [0, 0, 1, 1]),
        ([stage("embed"), stage("embed"), stage("embed", "b"), stage("embed", "b")], [0, 1, 0, 1]),
        ([stage("router", "experts.0"), stage("router", "experts.1")], [0, 1]),
        ([stage("a", data_place=(rank // 2, 2)) for rank in range(4)], [0, 0, 1, 1]),
    ],
    ids=["replicas", "stages", "a stage of one tensor", "experts", "declared"],
)
def test_data_parallel_dimension(holdings: list[Holding], data_ranks: list[int]) -> None:
    roles = assign_roles(holdings)
    assert [role.data_rank for role in roles] == data_ranks
    assert {role.data_ranks for role in roles} == {len(set(data_ranks))}


def test_batch_of_several_ranks__counts_once__with_the_loss_of_its_last_stage() -> None:
    def total(*batches: tuple[int, int, float | None]) -> tuple[int, float | None]:
        return total_of([RankBatch(*batch) for batch in batches])

    assert total((0, 10, None), (1, 30, None), (0, 10, 1.0), (1, 30, 5.0)) == (40, 4.0)
    assert total((0, 0, None), (0, 8, 2.0), (0, 8, 2.0)) == (8, 2.0)
    assert total((0, 8, 1.0), (0, 8, 3.0), (1, 24, 6.0), (2, 0, math.nan)) == (32, 5.0)
    assert total((0, 8, None), (1, 8, None)) == (16, None)
    assert math.isnan(total((0, 8, 1.0), (0, 8, math.nan))[1] or 0.0)


def ends(*names: str) -> nn.Module:
    """Return a model with some of an embedding and a head, which are tied."""
    model = nn.ModuleDict({name: nn.Embedding(4, 2) if name == "words" else nn.Linear(2, 4, False) for name in names})
    for part in model.values():
        part.weight = model[names[0]].weight
    return model


@pytest.mark.parametrize(
    ("ranks", "tied"),
    [
        ([[ends("words")], [ends("out")]], {"out.weight": "words.weight"}),
        ([[ends("out")], [ends("words")]], {"words.weight": "out.weight"}),
        ([[ends("words"), ends("out")]], {"out.weight": "words.weight"}),
        ([[ends("words")], [ends("words", "out")]], None),
    ],
)
def test_tied_stages__are_the_model_of_one_process(ranks: list[Any], tied: Any) -> None:
    roles = assign_roles([holding_of(stages, tied=tied) for stages in ranks])
    assert roles[0].tensors == specs_of(ends("words", "out"))
    assert [block.uploads for role in roles for block in role.blocks] == [True, False]


def mixture(experts: int, first: int = 0) -> nn.Module:
    model = nn.Module()
    model.router = nn.Linear(2, 4)
    model.experts = nn.ModuleList(nn.Linear(2, 2) for _ in range(experts))
    model.stacked_experts = nn.Module()
    model.stacked_experts.weight = nn.Parameter(torch.zeros(experts, 2, 2))
    model.stacked_experts.register_buffer("counts", first + torch.arange(experts))
    return model


@pytest.mark.parametrize("pattern", ["*experts", "*experts*"])
def test_declared_experts__are_the_model_of_one_process(monkeypatch: pytest.MonkeyPatch, pattern: str) -> None:
    monkeypatch.setattr(parallelism, "place_in", lambda _, place: place)
    roles = assign_roles([holding_of(mixture(2, 2 * rank), experts={pattern: Place(rank, 2)}) for rank in range(2)])
    assert roles[0].tensors == specs_of(mixture(4))
    assert {block.name.split(".")[0] for block in roles[1].blocks if block.is_replicated} == {"router"}


def test_documented_pattern__leaves_shared_experts_replicated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parallelism, "place_in", lambda _, place: place)
    model = nn.ModuleDict({name: nn.Linear(2, 2, False) for name in ("experts", "shared_experts")})
    holding = holding_of(model, experts={"*.experts": Place(1, 2)})
    assert [spec.shape for spec in holding.tensors] == [(4, 2), (2, 2)]


@pytest.mark.parametrize("tied", [{"out.wieght": "words.weight"}, {"out": "words"}, {"out.weight": "word.weight"}])
def test_misspelled_tie__is_refused(tied: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=r"tied= names '.*', which no rank has"):
        assign_roles([holding_of([ends(name)], tied=tied) for name in ("words", "out")])


def test_load__refuses_a_file_that_a_partial_model_cannot_belong_to(monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setattr(parallelism, "place_in", lambda _, place: place)
    save_model(nn.ModuleDict({"experts": mixture(8).experts}), file := tmp_path / "eight.safetensors")
    with pytest.raises(LayoutError, match=r"'experts\.4\..* is not in the model"):
        atoll.load(mixture(2), file, experts={"*.experts": Place(1, 2)})
    with pytest.raises(LayoutError, match=r"no tensor of .* is in the model"):
        atoll.load([ends("words")], file)


@pytest.mark.parametrize(
    ("model", "declared", "words"),
    [
        ([nn.Linear(2, 2), nn.Linear(2, 2)], {}, "2 tensors of this rank are named 'bias'; pipeline stages must keep"),
        (mixture(1), {"experts": "*experts"}, r"experts='\*experts' must be a dictionary, such as"),
        (mixture(1), {"experts": {"*experts": 4}}, "experts= was given, but torch.distributed is not initialized"),
        (mixture(1), {"tied": [("a", "b")]}, "tied=.* must be a dictionary"),
        (mixture(1), {"tied": {"a": 1}}, "must map names"),
    ],
)
def test_bad_declaration__is_refused(model: Any, declared: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        holding_of(model, **declared)
