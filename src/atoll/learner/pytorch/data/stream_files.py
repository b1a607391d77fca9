"""Adapts WebDataset and the streams of Hugging Face to leased files, through a copy of the script's loader.

Samples of other readers are dropped right after the file is read, before anything decodes or tokenizes them.
"""

from __future__ import annotations

import functools
import os
import re
import tarfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Protocol
from urllib.parse import urlparse

import numpy as np
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from atoll.learner.data.file_stream import Files, Inputs
from atoll.learner.data.sources import Chunk, FileSource, Raw, Slice, chunks_of
from atoll.learner.pytorch.data.fingerprint import sample_checksum

WEB_SPLITTERS = {"split_by_node", "single_node_only", "split_by_worker"}
WEB_SHUFFLERS = {"_shuffle", "detshuffle"}
WEB_BUFFER = 1000
"""Their default size."""
WEB_READERS = {"StreamingOpen", "FileCache", "tar_file_expander", "group_by_keys", "tarfile_samples"}
"""Stages of a WebDataset that turn URLs into samples."""
HUB_SOURCES = {"ExamplesIterable", "ArrowExamplesIterable"}
HUB_STAGES = re.compile(
    r"RebatchedArrow|SelectColumns|Mapped|Filtered|Formatted|InterleavedShards|BufferShuffled|(Randomly)?Cycling"
)
"""Stages of a Hugging Face stream that work on any part of it. Others, such as `skip`, need all of it."""
DOWNLOAD_BYTES = 2**20
CHUNK_ROWS = 16
"""Tables are cut into chunks of this size, because an offset can only lie between two."""


class WebSource(FileSource):
    """A WebDataset over a list of files."""

    def __init__(self, dataset: Any, first: int, stop: int) -> None:
        """The stages from `first` to below `stop` turn URLs into samples."""
        self._dataset = dataset
        self._stages = list(_with_end_check(dataset.pipeline[first:stop]))
        self._later = [each for each in dataset.pipeline[stop:] if _name(each) != "check_empty"]
        self._urls = sorted(dataset.pipeline[0].urls) if web_shuffles(dataset) else dataset.pipeline[0].urls
        self.labels = list(map(_label, self._urls))
        self.shuffles = web_shuffles(dataset)
        self.buffer_samples = sum(_buffer_of(each) for each in self._later if _name(each) in WEB_SHUFFLERS)
        self.sources: Sequence[FileSource] = [self]

    @classmethod
    def of(cls, dataset: Any) -> WebSource | None:
        """Return None for other data sets, for endless ones, and for pipelines that choose files or positions."""
        names = [_name(stage) for stage in getattr(dataset, "pipeline", ())] if _is_web(dataset) else []
        reading = [index for index, name in enumerate(names) if name in WEB_READERS]
        if not reading or names[0] != "SimpleShardList" or dataset.repetitions != 1:
            return None
        known = set(names[1 : reading[-1]]) <= WEB_SPLITTERS | WEB_SHUFFLERS | WEB_READERS and "islice" not in names
        return cls(dataset, reading[0], reading[-1] + 1) if known else None

    def _file(self, file: int) -> Iterator[Any]:
        return iter(copy_with(self._dataset, pipeline=[[{"url": self._urls[file]}], *self._stages]))

    def chunks(self, part: Slice) -> Iterator[Chunk]:
        return chunks_of(self._file(part.file), part)

    def process(self, raws: list[Raw], seed: int) -> Iterator[Any]:
        return iter(copy_with(self._dataset, pipeline=[partial(super().process, raws, seed), *self._later]))

    def checksum(self, file: int) -> int | None:
        return next(map(sample_checksum, self._file(file)), None)

    def verify(self, file: int) -> None:
        decoders = list(filter(_is_decoder, self._later))[:1]
        try:
            for _ in copy_with(self._dataset, pipeline=[partial(self._file, file), *decoders]):
                pass
        except Exception:
            _download(self.labels[file])  # A broken download looks like a truncated file, until its command ends.
            raise

    def file_to_blame(self, error: Exception) -> int | None:
        url = getattr(error, "url", None)
        if type(error).__name__ == "DecodingError" and url in self._urls and any(map(_is_decoder, self._later)):
            return int(self._urls.index(url))
        return None

    def samples(self, inputs: Callable[[int], Iterator[Any]], seed: int) -> Iterator[Any]:
        """Return the samples of the data set, given those of each source."""
        return inputs(0)


def _with_end_check(stages: list[Any]) -> Iterator[Any]:
    """Add `_check_tar_ends`, unless the script has its own handler for errors."""
    for stage in stages:
        if (
            _name(stage) == "tar_file_expander"
            and _name(getattr(stage, "kw", {}).get("handler")) == "reraise_exception"
        ):
            yield _check_tar_ends
        yield stage


def _check_tar_ends(files: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Raise an error if much follows a file's last sample. Python takes a damaged header for the end of the archive."""
    for file in files:
        yield file
        rest = file["stream"].read(tarfile.RECORDSIZE)
        if len(rest.strip(b"\0")) > 2 * tarfile.BLOCKSIZE:
            raise tarfile.ReadError("a header is damaged, or the archive ends before the file does")


def _is_decoder(stage: Any) -> bool:
    """Return whether a stage is WebDataset's own `decode`."""
    return _name(stage) == "_decode" or "Decoder" in map(_name, getattr(stage, "args", ()))


def _download(url: str) -> None:
    """Read the bytes of a WebDataset's remote file. Raises OSError if the command that fetches them fails."""
    from webdataset import gopen

    if urlparse(url).scheme:
        with gopen(url) as stream:
            while stream.read(DOWNLOAD_BYTES):
                pass


class HubSource(FileSource):
    """The stages of a Hugging Face stream above one list of files. shuffles: whether these or later stages do."""

    def __init__(self, stage: Any, weight: float, *, shuffles: bool) -> None:
        self.stage = stage
        self.weight = weight
        self.shuffles = shuffles
        *stages, self._files = _stages(stage)
        self.width = max((getattr(each, "max_input_shards", 1) for each in stages), default=1)
        count = self._files.num_shards
        lists = [each for each in self._files.kwargs.values() if isinstance(each, list) and len(each) == count]
        labels = [" ".join(filter(None, (_label(each[index]) for each in lists))) for index in range(count)]
        # `shuffle` has reordered the files, perhaps differently on each learner.
        self._order = sorted(range(count), key=labels.__getitem__) if shuffles else range(count)
        self.labels = [labels[index] for index in self._order]

    def _file(self, file: int) -> Any:
        return self._files.shard_data_sources(len(self._order), self._order[file])

    def chunks(self, part: Slice) -> Iterator[Chunk]:
        if not self._files.iter_arrow:
            yield from chunks_of(iter(self._file(part.file)), part)
            return
        end = 0
        for key, table in self._file(part.file).iter_arrow():
            first = end
            end = end + len(table)
            held = np.flatnonzero(part.holds(np.arange(first, end)))
            for start in range(0, len(held), CHUNK_ROWS):
                rows = held[start : start + CHUNK_ROWS]
                yield Chunk(first + int(rows[-1]) + 1, len(rows), (f"{key}_{start}", table.take(rows)))
        yield Chunk(end)

    def process(self, raws: list[Raw], seed: int) -> Iterator[Any]:
        stage = _over(self.stage, seed, lambda each: each is self._files, lambda _: _listed(self._files, raws))
        return stage.iter_arrow() if stage.iter_arrow else iter(stage)

    def checksum(self, file: int) -> int | None:
        return next((sample_checksum(sample) for _, sample in self._file(file)), None)


def _listed(files: Any, raws: list[Raw]) -> Any:
    return type(files)(lambda raws: (item for raw in raws for item in raw()), {"raws": raws})


class HubStream:
    """An `IterableDataset` of Hugging Face, with one source for each input of its mixes."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self.sources: Sequence[HubSource] = list(_sources(dataset._ex_iterable, 1.0, []))

    @classmethod
    def of(cls, dataset: Any) -> HubStream | None:
        """Return None for other data sets, and for streams that cannot be read in pieces."""
        for stage in _stages(getattr(dataset, "_ex_iterable", None)):
            is_known = HUB_STAGES.match(name := type(stage).__name__) or name in HUB_SOURCES
            runs_out = "without_replacement" in getattr(stage, "stopping_strategy", "")
            if not is_known or runs_out or getattr(stage, "with_indices", False):
                return None
        return cls(dataset)

    def samples(self, inputs: Callable[[int], Iterator[Any]], seed: int) -> Iterator[Any]:
        """Return the samples of the data set, given those of each source."""
        numbers = iter(range(len(self.sources)))
        endless = _endless_stage()

        def source(_: Any) -> Any:
            return endless(self.sources[number := next(numbers)].stage, inputs(number))

        stage = _over(self._dataset._ex_iterable, seed, lambda each: not _has_mix(each), source)
        fresh = {"_distributed": None, "_epoch": 0, "_starting_state_dict": None}
        return iter(copy_with(self._dataset, _ex_iterable=stage, **fresh))


def _sources(stage: Any, weight: float, above: list[Any]) -> Iterator[HubSource]:
    if _has_mix(stage):
        inputs = _inputs(stage)
        weights = getattr(stage, "probabilities", None)
        for index, each in enumerate(inputs):
            share = 1 / len(inputs) if weights is None else float(weights[index])
            yield from _sources(each, weight * share, [*above, stage])
        return
    for each in filter(_interleaves, above):  # each source has its own files, so that stage moves below the mix
        stage = copy_with(each, ex_iterable=stage)
    yield HubSource(stage, weight, shuffles=any("Shuffled" in type(each).__name__ for each in above + _stages(stage)))


def _over(stage: Any, seed: int, is_input: Callable[[Any], bool], replacement: Callable[[Any], Any]) -> Any:
    """Return a copy of a stage and those below it, with this seed and with other inputs."""
    if is_input(stage):
        return replacement(stage)
    inputs = [_over(each, seed, is_input, replacement) for each in _inputs(stage)]
    if _interleaves(stage) and _has_mix(stage):
        return inputs[0]
    changes = {"ex_iterable": inputs[0], "ex_iterables": inputs, "generator": np.random.default_rng(seed)}
    return copy_with(stage, _state_dict=None, **{name: changes[name] for name in changes if hasattr(stage, name)})


@functools.cache
def _endless_stage() -> type:
    from datasets.iterable_dataset import _BaseExamplesIterable

    class Endless(_BaseExamplesIterable):  # type: ignore[misc]
        """Yields a reader's outputs in place of a stage. Each worker has its own, so the library must not divide it."""

        is_typed = features = None
        iter_arrow: Any = None
        num_shards = 1
        sleep_on_threads_shutdown = False

        def __init__(self, stage: Any, outputs: Iterator[Any]) -> None:
            super().__init__()
            self.is_typed = stage.is_typed
            self.features = stage.features
            self._outputs = outputs
            self.iter_arrow = stage.iter_arrow and (lambda: outputs)
            self.num_shards = worker.num_workers if (worker := get_worker_info()) else 1

        def __iter__(self) -> Iterator[Any]:
            if not self.iter_arrow:
                return self._outputs
            return ((key, row) for key, table in self._outputs for row in table.to_pylist())

        def shard_data_sources(self, *_: Any, **__: Any) -> Any:
            return self

        def _init_state_dict(self) -> dict[str, Any]:
            self._state_dict = {"type": "Endless"}  # older releases take an empty one for none
            return self._state_dict

    return Endless


def _inputs(stage: Any) -> list[Any]:
    return [stage.ex_iterable] if hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", [])


def _stages(stage: Any) -> list[Any]:
    return [stage, *(below for each in _inputs(stage) for below in _stages(each))]


def _has_mix(stage: Any) -> bool:
    return any(hasattr(each, "ex_iterables") for each in _stages(stage))


def _interleaves(stage: Any) -> bool:
    return hasattr(stage, "max_input_shards")


class Leasable(Protocol):
    """A data set that can be built over readers."""

    @property
    def sources(self) -> Sequence[FileSource]: ...

    def samples(self, inputs: Callable[[int], Iterator[Any]], seed: int) -> Iterator[Any]:
        """Return the samples of the data set, given those of each source."""


class _Leased(IterableDataset):  # type: ignore[misc]
    """A data set over the readers of this process."""

    def __init__(self, dataset: Leasable, inputs: Inputs, seed: int) -> None:
        self._dataset = dataset
        self._inputs = inputs
        self._seed = seed

    def __iter__(self) -> Iterator[Any]:
        worker = info.id if (info := get_worker_info()) else 0
        return self._dataset.samples(partial(self._inputs.samples, worker=worker), self._seed + worker)


class LoaderFiles:
    """The `Files` of a loader."""

    def __init__(self, chain: list[Any], dataset: Leasable, rank: int, ranks: int) -> None:
        """chain: the loader, and each object inside it down to the data set."""
        self._chain = chain
        self._dataset = dataset
        self.rank = rank
        self.ranks = ranks
        self.sources: Sequence[FileSource] = dataset.sources
        loaders = [each for each in chain if isinstance(each, DataLoader) and each.num_workers]
        self.workers = max((each.num_workers for each in loaders), default=1)
        self.prefetched = max((each.num_workers * each.prefetch_factor for each in loaders), default=0)

    def batches(self, inputs: Inputs, seed: int) -> Iterable[Any]:
        part: Any = _Leased(self._dataset, inputs, seed)
        for outer in reversed(self._chain[:-1]):
            name = _inner_name(outer)
            part = copy_with(outer, **{name: [part, *outer.pipeline[1:]] if name == "pipeline" else part})
            if "persistent_workers" in vars(part):
                vars(part).update(persistent_workers=False, _iterator=None)
        return part  # type: ignore[no-any-return]


def files_of(loader: Any, rank: int, ranks: int) -> Files | None:
    """Return the files of a loader; None if it has none that Atoll can divide."""
    if isinstance(loader, Files):
        return loader
    chain = chain_of(loader)
    dataset = WebSource.of(chain[-1]) or HubStream.of(chain[-1])
    names = {type(each).__name__ for each in chain}
    if dataset is None or any(_is_web(each) and each.repetitions != 1 for each in chain):
        return None
    if names & {"DataLoaderDispatcher", "IterableDatasetShard"}:  # Accelerate divides the samples among the ranks
        return LoaderFiles(chain, dataset, 0, 1)
    if "DataLoaderShard" in names and ranks > 1:  # Accelerate has left this rank only some of the files
        return None
    return LoaderFiles(chain, dataset, rank, ranks)


def chain_of(loader: Any) -> list[Any]:
    """Return the loader, and each object inside it down to the data set."""
    name = _inner_name(loader)
    return [loader, *chain_of(loader.pipeline[0] if name == "pipeline" else vars(loader)[name])] if name else [loader]


def web_shuffles(dataset: Any) -> bool:
    """Return whether this is a WebDataset with a random order."""
    stages = dataset.pipeline if _is_web(dataset) else ()
    shufflers = (stage for stage in stages if _name(stage) in WEB_SHUFFLERS | {"ResampledShards"})
    return any(all(getattr(stage, "args", ())[:1]) and getattr(stage, "bufsize", True) for stage in shufflers)


def _buffer_of(shuffler: Any) -> int:
    given = getattr(shuffler, "args", ()) or [getattr(shuffler, "kw", {}).get("bufsize", WEB_BUFFER)]
    return int(getattr(shuffler, "bufsize", given[0]))


def reorder_web(dataset: Any, seed: int) -> None:
    """Give a shuffled WebDataset a file order of this seed. Its own seeds may be equal on all learners."""
    if hasattr(dataset.pipeline[0], "seed"):
        dataset.pipeline[0].seed = seed


def _label(file: Any) -> str:
    """Return a text by which a file of Hugging Face sorts alike on all learners; empty if there is none."""
    if hasattr(file, "with_format"):  # `to_iterable_dataset` has made it
        return str(zlib.crc32(ascii(file.with_format("arrow")[:1].to_pylist()).encode()))
    return str(file) if isinstance(file, str | int | tuple | os.PathLike) else ""


def _inner_name(part: Any) -> str:
    """Return the attribute in which a loader, or a wrapper of Accelerate or WebDataset, keeps what it reads."""
    if _is_web(part):
        return "pipeline" if isinstance(part.pipeline[0], DataLoader) else ""
    if isinstance(part, DataLoader) or type(part).__module__.startswith("accelerate."):
        return next((name for name in ("base_dataloader", "dataset") if name in vars(part)), "")
    return ""


def _is_web(part: Any) -> bool:
    return any(kind.__module__.startswith("webdataset.") for kind in type(part).__mro__) and hasattr(part, "pipeline")


def _name(stage: Any) -> str:
    """Return the name of the function or the class of a WebDataset's stage."""
    function = getattr(stage, "f", stage)
    return str(getattr(function, "__name__", type(function).__name__))


def copy_with(original: Any, **changes: Any) -> Any:
    """Return a shallow copy with other attributes. DataLoader forbids assignments, and Accelerate's `copy.copy`."""
    copy = object.__new__(type(original))
    vars(copy).update(vars(original), **changes)
    return copy
