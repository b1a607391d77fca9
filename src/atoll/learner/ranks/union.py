"""Unites the blocks of all ranks into the learner's model, and decides who uploads what and who reads which batch."""

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cache

import numpy as np

from atoll.errors import ConfigError
from atoll.learner.ranks.base_parts import BasePart
from atoll.learner.ranks.regions import Block, Region
from atoll.tensors.layout import CONSTANT, FROZEN, PARAMETER, TensorSpec

KEEP_NAMES = "pipeline stages must keep the names that their layers have in the whole model"

SHARED = re.compile("embed|wte|wpe|lm_head", re.IGNORECASE)
"""Names of tensors that several pipeline stages may hold."""


@dataclass(frozen=True, slots=True)
class Holding:
    """The tensors and blocks that one rank holds. Each rank sends this list to rank 0 when the learner joins."""

    tensors: tuple[TensorSpec, ...]
    """Its tensors, with their names and shapes in the whole model."""
    blocks: tuple[Block, ...]
    averaging_ranks: int = 0
    """Number of ranks over which DDP or FSDP2 averages its gradients; 0 if it has neither."""
    data_place: tuple[int, int] | None = None
    """Its position in the script's `data_group`, and the size of that group."""
    tied: tuple[tuple[str, bool], ...] = ()
    """Each name in the script's `tied`, and whether this rank has a tensor of that name."""
    base: tuple[BasePart, ...] = ()
    """Samples of its frozen parameters."""


@dataclass(frozen=True, slots=True)
class Role:
    """Rank 0's answer to a `Holding`: the whole model, and the rank's part in uploading blocks and reading data."""

    tensors: tuple[TensorSpec, ...]
    """The learner's whole model."""
    blocks: tuple[Block, ...]
    data_rank: int
    """Equal on ranks that see the same batch."""
    data_ranks: int


def assign_roles(holdings: Sequence[Holding]) -> list[Role]:
    """Combine the blocks of all ranks into one model, and return the role of each rank.

    Raises ConfigError if the ranks contradict each other, or if no rank holds some part of a tensor.
    """
    _check_tied(holdings)
    by_name = _merge_specs(holdings)
    split_names = {block.name for holding in holdings for block in holding.blocks if any(block.region.starts)}
    tensors = []
    for name, spec in sorted(by_name.items()):
        if name != spec.name:
            continue  # This is an alias of a tied tensor.
        is_split_constant = bool(spec.value) and name in split_names
        tensors.append(_stack_constant(spec, holdings) if is_split_constant else spec)
    model = tuple(tensors)
    data_ranks = data_ranks_of(holdings)
    return [
        Role(model, blocks, data_rank, max(data_ranks) + 1)
        for blocks, data_rank in zip(_assign_blocks(holdings, by_name), data_ranks, strict=True)
    ]


# ---------------------------------------------------------------- tensors


def _check_tied(holdings: Sequence[Holding]) -> None:
    declared = {name for holding in holdings for name, _ in holding.tied}
    held = {name for holding in holdings for name, is_held in holding.tied if is_held}
    unknown = sorted(declared - held)
    if unknown:
        raise ConfigError(f"tied= names {unknown[0]!r}, which no rank has; use names from named_parameters()")


def _stack_constant(spec: TensorSpec, holdings: Sequence[Holding]) -> TensorSpec:
    """Return an integer buffer of stacked experts, with the rows of each rank."""
    value = bytearray(spec.value)
    row_bytes = len(spec.value) // spec.shape[0]
    for holding in reversed(holdings):  # Of several replicas, the lowest rank writes last.
        block = next((block for block in holding.blocks if block.name == spec.name), None)
        if block is None:
            continue
        first_row, stop_row = _edges(block.region, 0)
        rows = slice(first_row * row_bytes, stop_row * row_bytes)
        own_value = next(own.value for own in holding.tensors if own.name == spec.name)
        value[rows] = own_value[rows]
    return replace(spec, value=bytes(value))


def _merge_specs(holdings: Sequence[Holding]) -> dict[str, TensorSpec]:
    """Map every name and alias to one spec for all ranks. Raises ConfigError if the ranks' specs disagree.

    A rank may have only some names of a tied tensor, so the spec with the most names wins.
    """
    ranks: dict[TensorSpec, int] = {}
    for rank, holding in enumerate(holdings):
        for spec in holding.tensors:
            ranks.setdefault(spec, rank)
    united: dict[str, TensorSpec] = {}
    most_names_first = sorted(ranks, key=lambda spec: -len(spec.aliases))
    for spec in most_names_first:
        names = (spec.name, *spec.aliases)
        first = next((united[name] for name in names if name in united), spec)
        if _format(first) != _format(spec) and spec.kind == FROZEN:
            raise ConfigError(
                f"rank {ranks[first]} has {first.describe()}, and rank {ranks[spec]} has {spec.describe()}; to keep "
                "frozen tensors with their ranks, leave them out of JoinOptions(buffers=...)"
            )
        if _format(first) != _format(spec) or not {first.name, *first.aliases}.issuperset(names):
            raise ConfigError(
                f"rank {ranks[first]} has {first.describe()}, and rank {ranks[spec]} has {spec.describe()}; replicas "
                f"must be equal, ranks must hold equally many experts, and {KEEP_NAMES}"
            )
        if spec.embedding and not first.embedding:
            rank = ranks[first]
            first = replace(first, embedding=True)
            ranks[first] = rank
        united |= dict.fromkeys((first.name, *first.aliases), first)
    return united


def _format(spec: TensorSpec) -> Hashable:
    return spec.shape, spec.dtype, spec.kind


# ---------------------------------------------------------------- blocks


def _assign_blocks(holdings: Sequence[Holding], by_name: dict[str, TensorSpec]) -> list[tuple[Block, ...]]:
    """Return the blocks of each rank. The lowest rank that holds a block uploads it."""
    holders: dict[str, dict[Region, list[tuple[int, str]]]] = defaultdict(lambda: defaultdict(list))
    for rank, holding in enumerate(holdings):
        for block in holding.blocks:
            holders[by_name[block.name].name][block.region].append((rank, block.key))
    assigned: list[list[Block]] = [[] for _ in holdings]
    cover = cache(_cover)  # Most layers are split alike.
    for name, spec in by_name.items():
        if name != spec.name or spec.kind == CONSTANT:
            continue
        needed = cover(spec.shape, tuple(holders[name]))
        if needed is None:
            raise ConfigError(
                f"the ranks of this learner hold only a part of {spec.describe()}; process_group= must contain all "
                "ranks of its mesh or its expert group"
            )
        for region, copies in holders[name].items():
            # Buffers do not count as replicated, because each rank has statistics of its own.
            is_replicated = len(copies) > 1 and spec.kind == PARAMETER
            for index, (rank, key) in enumerate(copies):
                uploads = index == 0 and region in needed
                assigned[rank].append(Block(key, name, region, uploads, is_replicated))
    return list(map(tuple, assigned))


def _cover(shape: tuple[int, ...], regions: tuple[Region, ...]) -> set[Region] | None:
    """Return regions that contain every value of a tensor, or None if there is a gap.

    The regions may overlap, because two pipeline stages may split a tied tensor in different ways. Their edges cut the
    tensor into a grid of cells, and a region is needed if it covers a cell that no earlier one does.
    """
    if regions == (Region.whole(shape),):
        return set(regions)
    grid = [_grid_lines(regions, dim, size) for dim, size in enumerate(shape)]
    covered = np.zeros([len(lines) - 1 for lines in grid], dtype=bool)
    needed = set()
    for region in regions:
        cells = tuple(_cell_range(lines, *_edges(region, dim)) for dim, lines in enumerate(grid))
        if not covered[cells].all():
            covered[cells] = True
            needed.add(region)
    return needed if covered.all() else None


def _grid_lines(regions: Iterable[Region], dim: int, size: int) -> list[int]:
    inner_edges = {edge for region in regions for edge in _edges(region, dim)}
    return sorted(inner_edges | {0, size})


def _cell_range(lines: list[int], start: int, stop: int) -> slice:
    return slice(bisect_left(lines, start), bisect_left(lines, stop))


def _edges(region: Region, dim: int) -> tuple[int, int]:
    return region.starts[dim], region.starts[dim] + region.shape[dim]


# ---------------------------------------------------------------- batches


def data_ranks_of(holdings: Sequence[Holding]) -> list[int]:
    """Return the position of each rank along the data-parallel dimension."""
    if any(holding.data_place for holding in holdings):
        return _declared_data_ranks([holding.data_place for holding in holdings])
    pipeline_stages = _components(map(_pipeline_stage_keys, holdings))
    stage_sizes: Counter[int] = Counter()
    data_ranks = []
    for pipeline_stage in pipeline_stages:
        data_ranks.append(stage_sizes[pipeline_stage])
        stage_sizes[pipeline_stage] += 1
    counts = sorted(set(stage_sizes.values()))
    if len(counts) > 1:
        raise ConfigError(
            f"one pipeline stage has {counts[0]} data-parallel ranks and another {counts[-1]}; pass the group of ranks "
            "with different batches as data_group="
        )
    for holding in holdings:
        if 0 < holding.averaging_ranks < counts[0]:
            raise ConfigError(
                f"DDP or FSDP2 spans {holding.averaging_ranks} of {counts[0]} ranks, and the others may share their "
                "batches or not; pass the group of ranks with different batches as data_group="
            )
    return data_ranks


def _declared_data_ranks(places: list[tuple[int, int] | None]) -> list[int]:
    sizes = [place[1] if place else 0 for place in places]
    data_ranks = [place[0] for place in places if place]
    if len(set(sizes)) > 1 or len(set(data_ranks)) != sizes[0]:
        raise ConfigError(
            f"data_group= has {' or '.join(map(str, sorted(set(sizes))))} ranks; pass groups of one size on all ranks, "
            "with ranks of this learner only"
        )
    return data_ranks


def _pipeline_stage_keys(holding: Holding) -> list[Hashable]:
    """Return keys that only ranks of the same pipeline stage have in common.

    The keys are the set of all parameter names, and each single name. Names of embeddings and tied tensors are no keys,
    because several pipeline stages may hold them.
    """
    parameters = [spec for spec in holding.tensors if spec.kind == PARAMETER]
    own = [spec.name for spec in parameters if not (spec.embedding or spec.aliases or SHARED.search(spec.name))]
    return [frozenset(spec.name for spec in parameters), *own]


def _components(keys_by_rank: Iterable[Iterable[Hashable]]) -> list[int]:
    """Label the connected components of the ranks. Two ranks are connected if they have a key in common."""
    labels: list[int] = []
    first_rank: dict[Hashable, int] = {}
    for rank, own in enumerate(keys_by_rank):
        labels.append(rank)
        joined = {rank}
        for key in own:
            neighbor = first_rank.setdefault(key, rank)
            joined.add(labels[neighbor])
        labels = [rank if label in joined else label for label in labels]
    return labels
