"""Divides torchtitan's data: for each lease, its loader is built again over a share of each source."""

from __future__ import annotations

import contextlib
import itertools
import math
import zlib
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass, replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import grain.python as grain
from torchtitan.components.data.dataset import DatasetConcatConfig, SingleDatasetConfig
from torchtitan.components.data.loader import GrainDataLoader

from atoll.learner.data.stream_leases import Piece, rank_share, rescaled
from atoll.learner.pytorch.data.stream_files import HubSource, order_of
from atoll.learner.pytorch.parallel.parallelism import Place

FILE_ROWS = 2**14
"""This many rows of a source with random access count as one file."""


def shared_loader(trainer: Any, place: Place) -> Any:
    """Return the Trainer's data as `Files`, or as a plain stream if a source is unknown."""
    trainer.dataloader.close()
    if type(trainer.dataloader) is GrainDataLoader:
        with contextlib.suppress(NotImplementedError):
            return GrainFiles(trainer, place)
    # A lease may lie behind the last one, and torchtitan's loaders cannot start over.
    return type("Stream", (), {"__iter__": lambda _: _batches(trainer, place)})()


def _batches(trainer: Any, place: Place, **changes: Any) -> Iterator[Any]:
    """Yield the batches of a new loader, with these changes to its config."""
    loader = replace(trainer.config.dataloader, **changes).build(
        dp_world_size=place.ranks,
        dp_rank=place.rank,
        tokenizer=trainer.tokenizer,
        max_context_length=trainer.config.training.max_context_length,
        num_tokens_per_microbatch=trainer.config.training.num_tokens_per_microbatch_per_dp_rank,
    )
    with contextlib.closing(loader):
        yield from loader


class GrainFiles:
    """The `Files` of torchtitan's loader. The recipe's seed shuffles sources with random access on all learners."""

    shuffles = mixes = False

    def __init__(self, trainer: Any, place: Place) -> None:
        self._trainer, self._place, self.readers = trainer, place, place.ranks
        self._sources: list[Source] = []

        def record(config: Any, weight: float, **arguments: Any) -> Any:
            self._sources.append(Source(config, weight, **arguments))
            return _Dataset(iter(()))

        list(self._over(record, seed := trainer.config.dataloader.seed))
        self.count = sum(source.count for source in self._sources)
        self.order = zlib.crc32(repr([seed, *(source.order for source in self._sources)]).encode())

    def read(self, pieces: list[Piece], seed: int) -> Iterator[Any]:
        sources, main = iter(self._sources), max(self._sources, key=lambda source: (source.weight, source.count))

        def samples(source: Source) -> Iterator[Any]:
            for turn in [0] if source is main else itertools.count():
                if own := rank_share(rescaled(pieces, self.count, source.count, turn), *self._place):
                    yield from source.read(own, seed)

        return self._over(lambda *_, **__: _Dataset(samples(next(sources))), seed)

    def _over(self, build: Callable[..., Any], seed: int) -> Iterator[Any]:
        """Yield the recipe's batches, with `build` in place of the `build` method of each source."""
        dataset = _with_sources(self._trainer.config.dataloader.dataset, build)
        return _batches(self._trainer, Place(), dataset=dataset, seed=seed)


def _with_sources(node: Any, build: Callable[..., Any], weight: float = 1.0) -> Any:
    """Copy a tree of mixes and packers, and replace its leaves. Raises NotImplementedError for an unknown node."""
    if isinstance(node, SingleDatasetConfig | DatasetConcatConfig):
        return SimpleNamespace(build=partial(build, node, weight))
    if isinstance(node, tuple | list) and all(hasattr(each, "weight") for each in node):
        total = sum(each.weight for each in node)
        return tuple(_with_sources(each, build, weight * each.weight / total) for each in node)
    for name in {"dataset", "datasets"} & {each.name for each in (fields(node) if is_dataclass(node) else ())}:
        return replace(node, **{name: _with_sources(getattr(node, name), build, weight)})
    raise NotImplementedError


class Source:
    """A data set with random access, or a stream of Hugging Face. Raises NotImplementedError for any other."""

    def __init__(self, config: Any, weight: float, context: Any, dataset_iteration_policy: Any) -> None:
        self.weight = weight
        self._config, self._context, self._policy = config, context, replace(dataset_iteration_policy, repeat=False)
        self._rows, self._stream = config.build(context=context, dataset_iteration_policy=self._policy), None
        if isinstance(self._rows, grain.MapDataset):
            self.count, self.order = math.ceil(len(self._rows) / FILE_ROWS), len(self._rows)
        elif stream := HubSource.of(getattr(config.source.build(), "_dataset", None)):
            self._stream, self.count, self.order = stream, stream.count, order_of(stream)
        else:
            raise NotImplementedError

    def read(self, pieces: list[Piece], seed: int) -> Iterator[Any]:
        """Yield the tokenized samples of these pieces."""
        if self._stream:
            raw, policy = _Dataset(self._stream.samples(pieces, seed)), replace(self._policy, seed=seed)
            yield from self._config._build_iter_dataset(raw, context=self._context, dataset_iteration_policy=policy)
            return
        for file, *ends in pieces:
            start, stop = (round((file + end) * len(self._rows) / self.count) for end in ends)
            yield from self._rows[start:stop].to_iter_dataset(self._context.read_options)


class _Dataset(grain.IterDataset):  # type: ignore[misc]
    """An iterator as a data set of Grain."""

    def __init__(self, samples: Iterator[Any]) -> None:
        super().__init__()
        self._samples = samples

    def __iter__(self) -> Any:
        return _Iterator(self._samples)


class _Iterator(grain.DatasetIterator):  # type: ignore[misc]
    """Has no state, because the run stores the position in the data."""

    def __init__(self, samples: Iterator[Any]) -> None:
        super().__init__()
        self._samples = samples

    def __next__(self) -> Any:
        return next(self._samples)

    def get_state(self) -> dict[str, Any]:
        return {}

    def set_state(self, state: dict[str, Any]) -> None:
        pass
