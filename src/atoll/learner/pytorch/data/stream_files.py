"""Finds the files behind a script's loader, and builds a copy of that loader which reads leases of them."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from atoll.learner.data.division import Division
from atoll.learner.data.file_stream import Files, Inputs
from atoll.learner.data.leases import ReaderSetup
from atoll.learner.data.sources import FileSource
from atoll.learner.pytorch.data.adapting import copy_with
from atoll.learner.pytorch.data.hub_source import HubStream
from atoll.learner.pytorch.data.lit_source import lit_mix, plain_loader
from atoll.learner.pytorch.data.row_source import row_mix
from atoll.learner.pytorch.data.web_source import WebSource, is_web_pipeline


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
        info = get_worker_info()
        worker = 0 if info is None else info.id
        return self._dataset.samples(partial(self._inputs.samples, worker=worker), self._seed + worker)


class LoaderFiles:
    """The `Files` of a loader. `chain` is the result of `chain_of` for it."""

    def __init__(self, chain: list[Any], dataset: Leasable, rank: int, ranks: int) -> None:
        self._chain = chain
        self._dataset = dataset
        self.rank = rank
        self.ranks = ranks
        self.sources: Sequence[FileSource] = dataset.sources
        loaders = [part for part in chain if isinstance(part, DataLoader) and part.num_workers]
        self.workers = max((loader.num_workers for loader in loaders), default=1)
        self.prefetched = max((loader.num_workers * loader.prefetch_factor for loader in loaders), default=0)

    def batches(self, inputs: Inputs, seed: int) -> Iterable[Any]:
        loader = _copy_chain(self._chain[:-1], _Leased(self._dataset, inputs, seed))
        forget_position(loader)
        return loader  # type: ignore[no-any-return]


def files_of(loader: Any, setup: ReaderSetup, by: Division | None = None) -> Files | None:
    """Return the files of a loader; None if it has none that Atoll can divide."""
    if isinstance(loader, Files):
        return loader
    chain = chain_of(loader)
    names = {type(part).__name__ for part in chain}
    if any(is_web_pipeline(part) and part.repetitions != 1 for part in chain):
        return None
    accelerate_divides = bool(names & {"DataLoaderDispatcher", "IterableDatasetShard"})
    if "DataLoaderShard" in names and setup.ranks > 1 and not accelerate_divides:
        return None  # Accelerate has left this rank only some of the files.
    dataset = WebSource.of(chain[-1]) or HubStream.of(chain[-1]) or lit_mix(chain[-1])
    if isinstance(by, Mapping) or (by == "rows" and dataset is None):
        dataset = row_mix(chain, by, setup.ranks, verify=setup.verifies)
    if dataset is None:
        return None
    chain = [plain_loader(part) for part in chain]
    if accelerate_divides:
        return LoaderFiles(chain, dataset, 0, 1)
    return LoaderFiles(chain, dataset, setup.rank, setup.ranks)


def chain_of(loader: Any) -> list[Any]:
    """Return the loader, and each object inside it down to the data set."""
    name = _inner_name(loader)
    if name is None:
        return [loader]
    inner = loader.pipeline[0] if name == "pipeline" else vars(loader)[name]
    return [loader, *chain_of(inner)]


def forget_position(loader: Any) -> None:
    """Keep torchdata's loader from skipping to a position that the script has restored, because the run has its own."""
    for part in chain_of(loader):
        if isinstance(part, DataLoader) and vars(part).get("next_iter_state"):
            vars(part)["next_iter_state"] = None


def _copy_chain(outer_parts: list[Any], dataset: Any) -> Any:
    """Return a copy of a chain's outer parts that reads `dataset`, with workers of its own."""
    part = dataset
    for outer in reversed(outer_parts):
        part = _copy_around(outer, part)
        if "persistent_workers" in vars(part):
            vars(part).update(persistent_workers=False, _iterator=None)
        if "_initial_iter_for_state_dict" in vars(part):  # torchdata's loader would expect its `_iterator`.
            part._initial_iter_for_state_dict = False
    return part


def _copy_around(outer: Any, inner: Any) -> Any:
    """Return a copy of a loader or a wrapper that reads `inner`."""
    name = _inner_name(outer)
    assert name is not None
    if name == "pipeline":
        return copy_with(outer, pipeline=[inner, *outer.pipeline[1:]])
    return copy_with(outer, **{name: inner})


def _inner_name(part: Any) -> str | None:
    """Return the attribute in which a loader, or a wrapper of Accelerate, Fabric or WebDataset, keeps what it reads."""
    if is_web_pipeline(part):
        return "pipeline" if isinstance(part.pipeline[0], DataLoader) else None
    if type(part).__name__ == "_FabricDataLoader":
        return "_dataloader"
    if isinstance(part, DataLoader) or type(part).__module__.startswith("accelerate."):
        return next((name for name in ("base_dataloader", "dataset") if name in vars(part)), None)
    return None
