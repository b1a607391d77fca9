"""Divides torchtitan's data among the learners. For each lease, its loader is built again over a share of each source.

A lease lasts until every source has delivered its share. A source whose weight makes it finish early continues with
another share, so that the mix keeps its weights.
"""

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
from atoll.learner.pytorch.parallelism import Place, place_in
from atoll.learner.pytorch.stream_files import HubSource

FILE_ROWS = 1024
"""This many rows of a source with random access count as one file."""


def shared_loader(trainer: Any, data_group: Any, run_id: str) -> Any:
    """Return the Trainer's data as `Files`. If a source is unknown, return its loader, which is read as a stream."""
    if type(trainer.dataloader) is GrainDataLoader:
        with contextlib.suppress(NotImplementedError):
            return GrainFiles(trainer, place_in("data_group", data_group), zlib.crc32(run_id.encode()) // 2)
    return trainer.dataloader


class GrainFiles:
    """The `Files` of torchtitan's loader. run_seed: shuffles sources with random access alike on all learners."""

    shuffles = mixes = False
    order = 0

    def __init__(self, trainer: Any, place: Place, run_seed: int) -> None:
        self._trainer, self._place, self.readers = trainer, place, place.ranks
        self._sources: list[Source] = []

        def record(config: Any, **arguments: Any) -> Any:
            self._sources.append(Source(config, **arguments))
            return _Dataset(iter(()))

        self._loader(record, run_seed).close()
        self.count = sum(source.count for source in self._sources)

    def read(self, pieces: list[Piece], seed: int) -> Iterator[Any]:
        sources, unfinished = iter(self._sources), set(self._sources)

        def samples(source: Source) -> Iterator[Any]:
            for turn in itertools.takewhile(lambda _: unfinished, itertools.count()):
                if own := rank_share(rescaled(pieces, self.count, source.count, turn), *self._place):
                    yield from source.read(own, seed)
                unfinished.discard(source)

        with contextlib.closing(self._loader(lambda *_, **__: _Dataset(samples(next(sources))), seed)) as loader:
            yield from loader

    def _loader(self, build: Callable[..., Any], seed: int) -> Any:
        """Return the recipe's loader, with `build` in place of the `build` method of each source."""
        config, training = self._trainer.config.dataloader, self._trainer.config.training
        return replace(config, dataset=_with_sources(config.dataset, build), seed=seed).build(
            dp_world_size=1,
            dp_rank=0,
            tokenizer=self._trainer.tokenizer,
            max_context_length=training.max_context_length,
            num_tokens_per_microbatch=training.num_tokens_per_microbatch_per_dp_rank,
        )


def _with_sources(node: Any, build: Callable[..., Any]) -> Any:
    """Copy a tree of mixes and packers, and replace its leaves. Raises NotImplementedError for an unknown node."""
    if isinstance(node, SingleDatasetConfig | DatasetConcatConfig):
        return SimpleNamespace(build=partial(build, node))
    if isinstance(node, tuple | list):
        return tuple(_with_sources(each, build) for each in node)
    for name in {"dataset", "datasets"} & {each.name for each in (fields(node) if is_dataclass(node) else ())}:
        return replace(node, **{name: _with_sources(getattr(node, name), build)})
    raise NotImplementedError


class Source:
    """A data set with random access, or a stream of Hugging Face. Raises NotImplementedError for any other."""

    def __init__(self, config: Any, context: Any, dataset_iteration_policy: Any) -> None:
        self._config, self._context, self._policy = config, context, replace(dataset_iteration_policy, repeat=False)
        self._rows, self._stream = config.build(context=context, dataset_iteration_policy=self._policy), None
        if isinstance(self._rows, grain.MapDataset):
            self.count = math.ceil(len(self._rows) / FILE_ROWS)
        elif stream := HubSource.of(getattr(config.source.build(), "_dataset", None)):
            self._stream, self.count = stream, stream.count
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
