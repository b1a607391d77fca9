"""Divides torchtitan's data: its loader is built once more, with a reader of leased files in place of each source."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import fields, is_dataclass, replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import grain.python as grain
from torchtitan.components.data.dataset import DatasetConcatConfig, SingleDatasetConfig
from torchtitan.components.data.loader import GrainDataLoader

from atoll.common.worker_state import Place
from atoll.learner.data.file_stream import Inputs, can_lease
from atoll.learner.data.sources import Raw
from atoll.learner.pytorch.data.fingerprint import sample_checksum
from atoll.learner.pytorch.data.hub_source import HubStream
from atoll.learner.pytorch.parallel.parallelism import place_in
from atoll.plugin import FileSource, SampleChunk, Slice
from atoll.plugin.grain import RowFiles, SampleDataset


def shared_loader(trainer: Any, data_group: Any) -> Any:
    """Return the Trainer's data as `Files`, or as a plain stream if a source is unknown."""
    place = place_in("data_group", data_group)
    trainer.dataloader.close()
    if type(trainer.dataloader) is GrainDataLoader:
        with contextlib.suppress(NotImplementedError):
            files = GrainFiles(trainer, place)
            if can_lease(files):
                return files
    return _RestartableLoader(trainer, place)


class _RestartableLoader:
    """Builds a new torchtitan loader for each pass, because a loader that has ended cannot begin again."""

    def __init__(self, trainer: Any, place: Place) -> None:
        self._trainer = trainer
        self._place = place

    def __iter__(self) -> Iterator[Any]:
        return _batches(self._trainer, self._place)


def _batches(trainer: Any, place: Place, **changes: Any) -> Iterator[Any]:
    """Yield the batches of a new loader, with these changes to its config."""
    loader = replace(trainer.config.dataloader, **changes).build(
        dp_world_size=place.ranks,
        dp_rank=place.rank,
        tokenizer=trainer.tokenizer,
        max_context_length=trainer.config.model.max_context_length,
        num_tokens_per_microbatch=trainer.config.training.num_tokens_per_microbatch_per_dp_rank,
        vision_processor=trainer.vision_processor,
    )
    with contextlib.closing(loader):
        yield from loader


class GrainFiles:
    """The `Files` of torchtitan's loader."""

    workers = 1
    prefetched = 0

    def __init__(self, trainer: Any, place: Place) -> None:
        self._trainer = trainer
        self.rank = place.rank
        self.ranks = place.ranks
        sources: list[FileSource] = []
        seed = trainer.config.dataloader.seed

        def record(config: Any, weight: float, context: Any, dataset_iteration_policy: Any) -> Any:
            # Use the recipe's plain seed. A mix adds each source's index to the seed, so adding a source would
            # otherwise change the order of the other sources.
            policy = replace(dataset_iteration_policy, repeat=False, seed=seed)
            source = _source_of(config, context, policy)
            source.weight = weight
            sources.append(source)
            return SampleDataset(iter(()))

        list(self._batches_with(record, seed))  # This builds a loader without samples, only to visit its sources.
        self.sources: Sequence[FileSource] = sources

    def batches(self, inputs: Inputs, seed: int) -> Iterable[Any]:
        samples = map(inputs.samples, range(len(self.sources)))
        return self._batches_with(lambda *_, **__: SampleDataset(next(samples)), seed)

    def _batches_with(self, build: Callable[..., Any], seed: int) -> Iterator[Any]:
        """Yield the recipe's batches, with `build` in place of the `build` method of each source."""
        dataset = _with_sources(self._trainer.config.dataloader.dataset, build)
        return _batches(self._trainer, Place(), dataset=dataset, seed=seed)


def _with_sources(node: Any, build: Callable[..., Any], weight: float = 1.0) -> Any:
    """Copy a tree of mixes and packers, and replace its leaves. Raises NotImplementedError for an unknown node."""
    if isinstance(node, SingleDatasetConfig | DatasetConcatConfig):
        return SimpleNamespace(build=partial(build, node, weight))
    if isinstance(node, tuple | list) and all(hasattr(entry, "weight") for entry in node):
        total = sum(entry.weight for entry in node)
        return tuple(_with_sources(entry, build, weight * entry.weight / total) for entry in node)
    field_names = {field.name for field in fields(node)} if is_dataclass(node) else set()
    for name in ("dataset", "datasets"):
        if name in field_names:
            return replace(node, **{name: _with_sources(getattr(node, name), build, weight)})
    raise NotImplementedError


def _source_of(config: Any, context: Any, policy: Any) -> FileSource:
    """Return the adapter for a source with random access or a Hugging Face stream, or raise NotImplementedError."""
    rows = config.build(context=context, dataset_iteration_policy=policy)
    if isinstance(rows, grain.MapDataset):
        return RowFiles(rows, context.read_options, sample_checksum, is_mixed=policy.shuffle)
    stream = HubStream.of(getattr(config.source.build(), "_dataset", None))
    if stream is None or len(stream.sources) > 1:
        raise NotImplementedError
    return StreamFiles(stream, partial(config._build_iter_dataset, context=context), policy)


class StreamFiles(FileSource):
    """A stream of Hugging Face. `transforms` adds the recipe's shuffling and tokenizing to its rows."""

    def __init__(self, stream: HubStream, transforms: Callable[..., Any], policy: Any) -> None:
        self._stream = stream
        [self._files] = stream.sources
        self._transforms = transforms
        self._policy = policy
        self.labels = self._files.labels
        self.shuffles = policy.shuffle

    def chunks(self, part: Slice) -> Iterator[SampleChunk]:
        return self._files.chunks(part)

    def process(self, raws: list[Raw], seed: int) -> Iterator[Any]:
        rows = SampleDataset(self._stream.samples(lambda _: self._files.process(raws, seed), seed))
        samples: Iterator[Any] = iter(self._transforms(rows, dataset_iteration_policy=replace(self._policy, seed=seed)))
        return samples

    def checksum(self, file: int) -> int | None:
        return self._files.checksum(file)
