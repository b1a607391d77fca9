"""Divides torchtitan's data: its loader is built once more, with a reader of leased files in place of each source."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import fields, is_dataclass, replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import grain.python as grain
import numpy as np
from torchtitan.components.data.dataset import DatasetConcatConfig, SingleDatasetConfig
from torchtitan.components.data.loader import GrainDataLoader

from atoll.learner.data.file_stream import Inputs, can_lease
from atoll.learner.data.sources import Chunk, FileSource, Raw, Slice
from atoll.learner.pytorch.data.fingerprint import sample_checksum
from atoll.learner.pytorch.data.stream_files import HubStream
from atoll.learner.pytorch.parallel.parallelism import Place

FILE_ROWS, ROW_FILES_MAX = 2**14, 4096
"""A source with random access counts as files of this many rows, or of more if there would be too many."""


def shared_loader(trainer: Any, place: Place) -> Any:
    """Return the Trainer's data as `Files`, or as a plain stream if a source is unknown."""
    trainer.dataloader.close()
    if type(trainer.dataloader) is GrainDataLoader:
        with contextlib.suppress(NotImplementedError):
            if can_lease(files := GrainFiles(trainer, place)):
                return files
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
    """The `Files` of torchtitan's loader."""

    workers, prefetched = 1, 0

    def __init__(self, trainer: Any, place: Place) -> None:
        self._trainer, (self.rank, self.ranks) = trainer, place
        sources: list[FileSource] = []
        seed = trainer.config.dataloader.seed

        def record(config: Any, weight: float, context: Any, dataset_iteration_policy: Any) -> Any:
            # A mix adds each source's index to the seed, and that must not reorder it when another source is added.
            policy = replace(dataset_iteration_policy, repeat=False, seed=seed)
            sources.append(source := _source_of(config, context, policy))
            source.weight = weight
            return _Dataset(iter(()))

        list(self._over(record, seed))
        self.sources: Sequence[FileSource] = sources

    def batches(self, inputs: Inputs, seed: int) -> Iterable[Any]:
        samples = map(inputs.samples, range(len(self.sources)))
        return self._over(lambda *_, **__: _Dataset(next(samples)), seed)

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


def _source_of(config: Any, context: Any, policy: Any) -> FileSource:
    """Raise NotImplementedError unless the source has random access, or is a stream of Hugging Face."""
    if isinstance(rows := config.build(context=context, dataset_iteration_policy=policy), grain.MapDataset):
        return RowFiles(rows, context)
    stream = HubStream.of(getattr(config.source.build(), "_dataset", None))
    if stream is None or len(stream.sources) > 1:
        raise NotImplementedError
    return StreamFiles(stream, partial(config._build_iter_dataset, context=context), policy)


class RowFiles(FileSource):
    """A source with random access. The recipe's seed has shuffled it, so another seed makes it another source."""

    def __init__(self, rows: Any, context: Any) -> None:
        self._rows, self._options = rows, context.read_options
        count = min(math.ceil(len(rows) / FILE_ROWS), ROW_FILES_MAX)
        self.labels = [f"{index} of {len(rows)} rows" for index in range(count)]

    def chunks(self, part: Slice) -> Iterator[Chunk]:
        start, stop = (file * len(self._rows) // len(self.labels) for file in (part.file, part.file + 1))
        if len(held := np.flatnonzero(part.holds(np.arange(stop - start)))):
            chunks = grain.MapDataset.source(held).map(lambda row: Chunk(int(row) + 1, 1, self._rows[start + int(row)]))
            yield from (each for each in chunks.to_iter_dataset(self._options) if each.item is not None)
        yield Chunk(stop - start)

    def checksum(self, file: int) -> int | None:
        return next((sample_checksum(each.item) for each in self.chunks(Slice(file)) if each.samples), None)


class StreamFiles(FileSource):
    """A stream of Hugging Face. stages: adds the recipe's shuffling and tokenizing."""

    def __init__(self, stream: HubStream, stages: Callable[..., Any], policy: Any) -> None:
        self._stream, [self._files], self._stages, self._policy = stream, stream.sources, stages, policy
        self.labels, self.shuffles = self._files.labels, policy.shuffle

    def chunks(self, part: Slice) -> Iterator[Chunk]:
        return self._files.chunks(part)

    def process(self, raws: list[Raw], seed: int) -> Iterator[Any]:
        rows = _Dataset(self._stream.samples(lambda _: self._files.process(raws, seed), seed))
        return iter(self._stages(rows, dataset_iteration_policy=replace(self._policy, seed=seed)))

    def checksum(self, file: int) -> int | None:
        return self._files.checksum(file)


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
