"""Reads pieces of a WebDataset or of a Hugging Face stream through a copy of the script's loader.

Samples of other learners are dropped right after the file is read, before anything decodes or tokenizes them.
"""

from __future__ import annotations

import itertools
import os
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from operator import itemgetter
from typing import Any

import numpy as np
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from atoll.learner.data.stream_leases import TURNS_MAX, Files, Piece, rank_share, rescaled, share_of

WEB_SPLITTERS = {"split_by_node", "single_node_only", "split_by_worker"}
WEB_SHUFFLERS = {"_shuffle", "detshuffle"}
WEB_READERS = {"StreamingOpen", "FileCache", "tar_file_expander", "group_by_keys", "tarfile_samples"}
"""Stages of a WebDataset that turn URLs into samples."""
HUB_SOURCES = {"ExamplesIterable", "ArrowExamplesIterable"}
HUB_STAGES = re.compile(
    r"RebatchedArrow|SelectColumns|Mapped|Filtered|Formatted|InterleavedShards|BufferShuffled|(Randomly)?Cycling"
)
"""Stages of a Hugging Face stream that work on any part of it. Others, such as `skip`, need all of it."""


class WebSource:
    """A WebDataset over a list of files."""

    mixes = False

    def __init__(self, dataset: Any, first: int, stop: int) -> None:
        """The stages from `first` to below `stop` turn URLs into samples."""
        self._dataset, self._stages = dataset, dataset.pipeline[first:stop]
        self._later = [each for each in dataset.pipeline[stop:] if _name(each) != "check_empty"]
        self._urls = sorted(dataset.pipeline[0].urls) if web_shuffles(dataset) else dataset.pipeline[0].urls
        self.count, self.shuffles = len(self._urls), web_shuffles(dataset)
        self.names = list(map(_label, self._urls))

    @classmethod
    def of(cls, dataset: Any) -> WebSource | None:
        """Return None for other data sets, for endless ones, and for pipelines that choose files or positions."""
        names = [_name(stage) for stage in getattr(dataset, "pipeline", ())] if _is_web(dataset) else []
        reading = [index for index, name in enumerate(names) if name in WEB_READERS]
        if not reading or names[0] != "SimpleShardList" or dataset.repetitions != 1:
            return None
        known = set(names[1 : reading[-1]]) <= WEB_SPLITTERS | WEB_SHUFFLERS | WEB_READERS and "islice" not in names
        return cls(dataset, reading[0], reading[-1] + 1) if known else None

    def samples(self, pieces: list[Piece], seed: int) -> Iterator[Any]:
        return iter(copy_with(self._dataset, pipeline=[partial(self._raw, pieces), *self._later]))

    def _raw(self, pieces: list[Piece]) -> Iterator[Any]:
        for piece in pieces:
            file = copy_with(self._dataset, pipeline=[[{"url": self._urls[piece.file]}], *self._stages])
            yield from (sample for index, sample in enumerate(file) if piece.holds(index))


class HubSource:
    """An `IterableDataset` of Hugging Face. If it interleaves sources, a piece holds an equal fraction of each."""

    def __init__(self, dataset: Any, stages: list[Any]) -> None:
        self._dataset = dataset
        self.shuffles = self.mixes = any("Shuffled" in type(stage).__name__ for stage in stages)
        self._files = {id(each): HubFiles(each, sort=self.shuffles) for each in stages if not _inputs(each)}
        self.names = [name for files in self._files.values() for name in files.names]
        self.count = len(self.names)

    @classmethod
    def of(cls, dataset: Any) -> HubSource | None:
        """Return None for other data sets, and for streams that cannot be read in pieces."""
        stages = [getattr(dataset, "_ex_iterable", None)]
        for stage in stages:
            name = type(stage).__name__
            if not (HUB_STAGES.match(name) or name in HUB_SOURCES) or getattr(stage, "with_indices", False):
                return None
            stages += _inputs(stage)
        return cls(dataset, stages)

    def samples(self, pieces: list[Piece], seed: int) -> Iterator[Any]:
        # In a worker, the library reads only every n-th file. So each piece is listed n times.
        workers = worker.num_workers if (worker := get_worker_info()) else 1
        stage = self._over(self._dataset._ex_iterable, [piece for piece in pieces for _ in range(workers)], seed)
        fresh = {"_distributed": None, "_epoch": 0, "_starting_state_dict": None}
        return iter(copy_with(self._dataset, _ex_iterable=stage, **fresh))

    def _over(self, stage: Any, pieces: list[Piece], seed: int, *, is_main: bool = True) -> Any:
        """Return a copy of a stage and its inputs that reads only these pieces."""
        main, own = _main_source(stage), enumerate(_inputs(stage))
        if not (inputs := [self._over(each, pieces, seed, is_main=is_main and main in (None, n)) for n, each in own]):
            return type(stage)(self._files[id(stage)].reader(self.count, is_main=is_main), {"pieces": pieces})
        changes = {"ex_iterable": inputs[0], "ex_iterables": inputs, "generator": np.random.default_rng(seed)}
        copy = copy_with(stage, _state_dict=None, **{name: changes[name] for name in changes if hasattr(stage, name)})
        return copy if main is None else _ending_with(copy, main)


def _main_source(stage: Any) -> int | None:
    """Return the index of the input that ends a lease; None if the stage reads each input exactly once."""
    if getattr(stage, "stopping_strategy", None) not in ("first_exhausted", "all_exhausted"):
        return None
    weights = getattr(stage, "probabilities", None)
    return int(np.argmax([each.num_shards for each in _inputs(stage)] if weights is None else weights))


def _ending_with(mix: Any, source: int) -> Any:
    """Let a mix end with the source of this index, and likewise the copies that the library makes for its workers."""

    def copy(make: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return _ending_with(make(*args, **kwargs), source)

    mix.bool_strategy_func = itemgetter(source)
    for name in {"shard_data_sources", "shift_rngs"} & set(dir(mix)):
        setattr(mix, name, partial(copy, getattr(mix, name)))
    return mix


def _inputs(stage: Any) -> list[Any]:
    return [stage.ex_iterable] if hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", [])


class HubFiles:
    """The files of one source. sort: `shuffle` has reordered them, perhaps differently on each learner."""

    def __init__(self, source: Any, *, sort: bool) -> None:
        self._source, self._count = source, (count := source.num_shards)
        lists = [each for each in source.kwargs.values() if isinstance(each, list) and len(each) == count]
        labels = [[_label(each[index]) for each in lists] for index in range(count)]
        self._order = sorted(range(count), key=labels.__getitem__) if sort else range(count)
        self.names = ["".join(labels[index]) for index in self._order]

    def reader(self, total: int, *, is_main: bool) -> Callable[[list[Piece]], Iterator[Any]]:
        """Return a function that reads pieces of a mix of `total` files. A mix that oversamples calls it again."""
        read, turns = self._tables if self._source.iter_arrow else self._examples, Counter[tuple[Piece, ...]]()

        def next_turn(pieces: list[Piece]) -> Iterator[Any]:
            for _ in range(1 if is_main else TURNS_MAX):  # an empty share would cost the source its weight
                samples = read(rescaled(pieces, total, self._count, turns[tuple(pieces)]))
                turns[tuple(pieces)] += not is_main
                for first in samples:
                    yield from itertools.chain([first], samples)
                    return

        return next_turn

    def _file(self, piece: Piece) -> Any:
        return self._source.shard_data_sources(self._count, self._order[piece.file])

    def _examples(self, pieces: list[Piece]) -> Iterator[Any]:
        for piece in pieces:
            yield from (pair for index, pair in enumerate(self._file(piece)) if piece.holds(index))

    def _tables(self, pieces: list[Piece]) -> Iterator[Any]:
        for piece in pieces:
            first = 0
            for key, table in self._file(piece).iter_arrow():
                if (mask := piece.holds(np.arange(first, first := first + len(table)))).any():
                    yield key, table.filter(mask)


class _Pieces(IterableDataset):  # type: ignore[misc]
    """Some pieces of a source, divided among the ranks and their workers."""

    def __init__(
        self, read: Callable[[list[Piece]], Iterator[Any]], pieces: list[Piece], loader: Any, rest: list[Any]
    ) -> None:
        """rest: samples that the last pass has left over, which this pass replaces."""
        self._read, self._pieces, self._rest = read, pieces, rest
        self._batch_size, self._drop_last = getattr(loader, "batch_size", None), getattr(loader, "drop_last", False)

    def __iter__(self) -> Iterator[Any]:
        worker = get_worker_info()
        pieces = share_of(self._pieces, worker.id, worker.num_workers) if worker else self._pieces
        samples = self._read(pieces) if pieces else iter(())
        if self._batch_size and self._drop_last and worker is None:
            return self._in_whole_batches(samples, self._batch_size)
        return self._filled(samples, self._batch_size) if self._batch_size else samples

    def _in_whole_batches(self, samples: Iterator[Any], size: int) -> Iterator[Any]:
        """Keep a last batch that the loader would drop for the next pass. A worker cannot, because it ends."""
        for sample in samples:
            self._rest.append(sample)
            if len(self._rest) == size:
                batch, self._rest[:] = self._rest[:], []
                yield from batch

    def _filled(self, samples: Iterator[Any], size: int) -> Iterator[Any]:
        """Repeat samples in a last batch that the loader would drop, or whose single sample BatchNorm would refuse."""
        first, count = [], 0
        for count, sample in enumerate(samples, 1):
            first += [dict(sample) if isinstance(sample, dict) else sample] * (count < size)
            yield sample
        yield from itertools.islice(
            itertools.cycle(first), -count % size if self._drop_last else int(count % size == 1)
        )


class LoaderFiles:
    """The `Files` of a loader."""

    def __init__(self, chain: list[Any], source: WebSource | HubSource, rank: int, ranks: int) -> None:
        """chain: the loader, and each object inside it down to the data set."""
        self._chain, self._source, self._rank, self._ranks = chain, source, rank, ranks
        self._loader = next((each for each in reversed(chain) if isinstance(each, DataLoader)), None)
        self.count, self.shuffles, self.mixes = source.count, source.shuffles, source.mixes
        self.order = order_of(source)
        self.readers = ranks * max(1, getattr(self._loader, "num_workers", 0))
        self._rest: list[Any] = []

    def read(self, pieces: list[Piece], seed: int) -> Iterable[Any]:
        own = rank_share(pieces, self._rank, self._ranks)
        part: Any = _Pieces(partial(self._source.samples, seed=seed), own, self._loader, self._rest)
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
    source, names = WebSource.of(chain[-1]) or HubSource.of(chain[-1]), {type(each).__name__ for each in chain}
    if source is None or any(_is_web(each) and each.repetitions != 1 for each in chain):
        return None
    if names & {"DataLoaderDispatcher", "IterableDatasetShard"}:  # Accelerate divides the samples among the ranks
        return LoaderFiles(chain, source, 0, 1)
    if "DataLoaderShard" in names and ranks > 1:  # Accelerate has left this rank only some of the files
        return None
    return LoaderFiles(chain, source, rank, ranks)


def order_of(source: WebSource | HubSource) -> int:
    """Return a checksum of the files' names, without their folders, which differ between machines."""
    return zlib.crc32(ascii(list(map(os.path.basename, source.names))).encode())


def chain_of(loader: Any) -> list[Any]:
    """Return the loader, and each object inside it down to the data set."""
    name = _inner_name(loader)
    return [loader, *chain_of(loader.pipeline[0] if name == "pipeline" else vars(loader)[name])] if name else [loader]


def web_shuffles(dataset: Any) -> bool:
    """Return whether this is a WebDataset with a random order."""
    stages = dataset.pipeline if _is_web(dataset) else ()
    shufflers = (stage for stage in stages if _name(stage) in WEB_SHUFFLERS | {"ResampledShards"})
    return any(all(getattr(stage, "args", ())[:1]) and getattr(stage, "bufsize", True) for stage in shufflers)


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
