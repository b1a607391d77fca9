"""Which ranks share a batch is certain, or the script must pass `data_group=`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable.replicate_with_fsdp import replicate
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SequentialSampler

from atoll.errors import ConfigError
from atoll.learner.pytorch.data.samplers import divided_among_ranks, reorder, share
from atoll.learner.pytorch.parallel.data_group import averaging_ranks, data_place_of
from atoll.protocol.data_messages import DataSet

ROWS = range(16)


@pytest.fixture
def rank_3_of_4() -> Iterator[None]:
    dist.init_process_group("fake", store=FakeStore(), rank=3, world_size=4)
    yield
    dist.destroy_process_group()


def mesh_of(**sizes: int) -> Any:
    return init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))


def layer_on(mesh: Any = None, placement: Any = None) -> nn.Module:
    layer = nn.Linear(4, 4, bias=False)
    if mesh is not None:
        values = distribute_tensor(torch.ones(4, 4), mesh, [placement or Shard(0)], src_data_rank=None)
        layer.weight = nn.Parameter(values)
    return layer


def over_tp(wrap: Callable[..., Any], *, dp: int, tp: int) -> Any:
    mesh = mesh_of(dp=dp, tp=tp)
    return wrap(layer_on(mesh["tp"]), mesh=mesh["dp"])


def flattened(*, dp: int, cp: int) -> Any:
    return fully_shard(layer_on(), mesh=mesh_of(dp=dp, cp=cp)._flatten("dp_cp"))


CERTAIN = {
    "FSDP2": lambda: fully_shard(layer_on(), mesh=mesh_of(dp=4)),
    "HSDP": lambda: fully_shard(layer_on(), mesh=mesh_of(replicas=2, shards=2)),
    "replicate": lambda: replicate(layer_on(), mesh=mesh_of(dp=4)),
    "one tensor-parallel rank": lambda: over_tp(fully_shard, dp=4, tp=1),
    "one context-parallel rank": lambda: flattened(dp=4, cp=1),
}
AMBIGUOUS = {
    "tensor parallelism": lambda: layer_on(mesh_of(tp=4)),
    "experts": lambda: nn.ModuleDict({"experts": layer_on(mesh_of(ep=4))}),
    "sequence parallelism": lambda: layer_on(mesh_of(sp=4), Replicate()),
    "under FSDP2": lambda: over_tp(fully_shard, dp=2, tp=2),
    "under replicate": lambda: over_tp(replicate, dp=2, tp=2),
    "context parallelism": lambda: flattened(dp=2, cp=2),
}


@pytest.mark.usefixtures("rank_3_of_4")
@pytest.mark.parametrize("kind", CERTAIN)
def test_a_data_parallel_mesh__needs_no_argument(kind: str) -> None:
    model = CERTAIN[kind]()
    assert data_place_of(model, None) is None
    assert averaging_ranks(model) == 4


@pytest.mark.usefixtures("rank_3_of_4")
@pytest.mark.parametrize("kind", AMBIGUOUS)
def test_any_other_mesh__is_refused__until_the_script_passes_its_group(kind: str) -> None:
    model = AMBIGUOUS[kind]()
    with pytest.raises(ConfigError, match=r"mesh \(.*=\d\).* may share a batch or not; pass .* data_group="):
        data_place_of(model, None)
    assert data_place_of(model, mesh_of(dp=2, other=2)["dp"]) == (1, 2)


@pytest.mark.usefixtures("rank_3_of_4")
def test_a_data_group__may_have_several_dimensions() -> None:
    mesh = mesh_of(replicas=2, shards=2, tp=1)
    assert data_place_of(layer_on(), mesh["replicas", "shards"]) == (3, 4)


class Repeating(SequentialSampler):
    """A sampler of the script's own, with the attributes of a `DistributedSampler`."""

    num_replicas = 2
    rank = 1


class Shards(BatchSampler):
    """Like the batch sampler of Accelerate."""

    num_processes = 2
    process_index = 1


def distributed(replicas: int, rank: int) -> DataLoader:
    return DataLoader(ROWS, 2, sampler=DistributedSampler(ROWS, replicas, rank))


def share_as(loader: DataLoader, rank: int, ranks: int) -> None:
    leases: Any = SimpleNamespace(setup=SimpleNamespace(rank=rank, ranks=ranks))
    share(loader, leases, DataSet(len(ROWS), ()))


@pytest.mark.parametrize(
    "loader",
    [
        distributed(1, 0),
        distributed(2, 1),
        distributed(4, 1),
        DataLoader(ROWS, 2, sampler=Repeating(ROWS)),
        DataLoader(ROWS, batch_sampler=Shards(SequentialSampler(ROWS), 2, drop_last=False)),
    ],
)
def test_a_sampler_that_contradicts_the_ranks__is_refused__in_a_run_and_alone(loader: DataLoader) -> None:
    words = r"reads part \d of \d, but Atoll counts 4 ranks with different batches.*; correct .* data_group="
    with pytest.raises(ConfigError, match=words):
        share_as(loader, 3, 4)
    with pytest.raises(ConfigError, match=words), divided_among_ranks(loader, 3, 4):
        pass


def test_a_sampler_that_contradicts_the_ranks__is_refused__with_private_data() -> None:
    with pytest.raises(ConfigError, match="data_group="):
        reorder(distributed(1, 0), seed=0, ranks=2)


@pytest.mark.parametrize(("replicas", "rank", "place"), [(4, 3, (3, 4)), (4, 3, (1, 2)), (8, 5, (0, 1))])
def test_a_sampler__may_divide_the_data_among_sites_too(replicas: int, rank: int, place: tuple[int, int]) -> None:
    share_as(distributed(replicas, rank), *place)
