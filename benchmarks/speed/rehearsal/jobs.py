"""The shapes of real models, and the blocks that each rank of a site holds."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import NamedTuple

from atoll.learner.ranks.regions import Block, Region
from atoll.learner.ranks.union import Holding
from atoll.tensors.layout import TensorSpec

MACHINE_RANKS = 8
STAGES = 4
SPLITS = ("FSDP2", "HSDP", "pipeline")


class Model(NamedTuple):
    """A transformer. replica_ranks: the ranks over which HSDP shards it."""

    layers: int
    width: int
    hidden: int
    queries: int
    keys: int
    vocabulary: int
    replica_ranks: int
    experts: int = 0

    def layer(self, number: int) -> Iterator[TensorSpec]:
        """Yield the tensors of a layer. The first and the last also have the embedding and the head."""
        width = self.width
        stack = (self.experts,) if self.experts else ()
        shapes: dict[str, tuple[int, ...]] = {"q": (self.queries, width), "out": (width, self.queries)}
        shapes |= {"k": (self.keys, width), "v": (self.keys, width), "norm1": (width,), "norm2": (width,)}
        shapes |= dict.fromkeys(("gate", "up"), (*stack, self.hidden, width)) | {"down": (*stack, width, self.hidden)}
        shapes |= {"router": (self.experts, width)} if self.experts else {}
        for name, shape in shapes.items():
            yield TensorSpec(f"layers.{number}.{name}", shape, "float32", stack_axes=(0,) if len(shape) > 2 else ())
        if number in (0, self.layers - 1):
            yield TensorSpec("head" if number else "words", (self.vocabulary, width), "float32", embedding=True)


MODELS = {
    "1B": Model(16, 2048, 8192, 2048, 512, 32_000, 8),
    "8B": Model(32, 4096, 14336, 4096, 1024, 128_256, 8),
    "30B": Model(48, 2048, 768, 4096, 512, 151_936, 16, experts=128),
    "70B": Model(80, 8192, 28672, 8192, 1024, 128_256, 32),
}
"""Llama 3 (the smallest with a smaller vocabulary), and the mixture of experts Qwen3-30B-A3B."""


def tensors_of(model: Model, layers: Sequence[int] | None = None) -> tuple[TensorSpec, ...]:
    """Return the tensors of these layers; by default, of all."""
    return tuple(spec for number in layers or range(model.layers) for spec in model.layer(number))


def holdings_of(model: Model, split: str, ranks: int) -> list[Holding]:
    """Return what each rank holds. The stages of a pipeline are sharded with FSDP2."""
    stages = STAGES if split == "pipeline" else 1
    parts = model.replica_ranks if split == "HSDP" else ranks // stages
    layers = model.layers // stages
    tensors = [tensors_of(model, range(stage * layers, (stage + 1) * layers)) for stage in range(stages)]

    @cache
    def holding(stage: int, part: int) -> Holding:
        blocks = (Block(spec.name, spec.name, _region(spec.shape, part, parts)) for spec in tensors[stage])
        return Holding(tensors[stage], tuple(blocks))

    return [holding(rank * stages // ranks, rank % parts) for rank in range(ranks)]


@cache
def _region(shape: tuple[int, ...], part: int, parts: int) -> Region:
    """Divide the first axis that is long enough."""
    axis = next(axis for axis, size in enumerate(shape) if size >= parts)
    start, stop = (shape[axis] * edge // parts for edge in (part, part + 1))
    starts = tuple(start if dimension == axis else 0 for dimension in range(len(shape)))
    return Region(starts, (*shape[:axis], stop - start, *shape[axis + 1 :]))
