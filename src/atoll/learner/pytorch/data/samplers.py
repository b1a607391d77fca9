"""Recognizes the samplers of a script's loader, and replaces their order for one pass."""

import contextlib
import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch.utils.data import BatchSampler, IterableDataset, SequentialSampler
from torch.utils.data.distributed import DistributedSampler

from atoll.errors import ConfigError
from atoll.learner.data.leases import Leases
from atoll.learner.data.permutation import rows_at
from atoll.learner.data.row_feed import CHUNK_ROWS
from atoll.learner.data.sampler import Sampler
from atoll.learner.data.streams import batch_count
from atoll.learner.pytorch.data.replay import Replay, replace_iter, samplers_of
from atoll.protocol.data_messages import DataSet

PLAIN_SAMPLERS = {"RandomSampler", "SeedableRandomSampler", "SequentialSampler", "DistributedSampler"}
"""Samplers of PyTorch and Accelerate that can draw each row once. Their subclasses may do anything."""
RANK_ATTRIBUTES = (("rank", "num_replicas"), ("process_index", "num_processes"))
"""Attributes in which a sampler states its part of the data, and the number of parts: in PyTorch and in Accelerate."""


def is_stream(loader: Any) -> bool:
    """Return whether a loader lacks random access to its data."""
    if isinstance(loader, Sequence):
        return False
    return not samplers_of(loader) or isinstance(getattr(loader, "dataset", None), IterableDataset)


def counts_own_rank_only(loader: Any) -> bool:
    """Return whether a loader divides its data among the ranks, so that its length counts only this rank's batches."""
    is_distributed = any(isinstance(sampler, DistributedSampler) for sampler in samplers_of(loader))
    return is_distributed or _is_accelerated(loader)


def rows_of(loader: Any) -> int:
    """Return the length of a loader's data set; 0 if it has none."""
    return batch_count(getattr(loader, "dataset", None))


def share(loader: Any, leases: Leases, dataset: DataSet) -> Callable[[], None] | None:
    """Let the next pass draw this learner's rows. Returns a function that undoes this; None for a custom sampler."""
    _check_ranks(loader, leases.setup.ranks, leases.setup.rank)
    for owner, sampler in itertools.pairwise([loader, *samplers_of(loader)]):
        if _is_plain(loader, owner, sampler):
            owner.sampler = Sampler(loader.dataset, shuffle=_shuffles(sampler))
            _connect(owner.sampler, loader, leases, dataset)
            return partial(setattr, owner, "sampler", sampler)
        if isinstance(getattr(owner, "sampler", None), Sampler):  # The script uses `atoll.Sampler` itself.
            _connect(owner.sampler, loader, leases, dataset)
            return lambda: None
    return None


@contextlib.contextmanager
def divided_among_ranks(loader: Any, rank: int, ranks: int) -> Iterator[None]:
    """Let each rank draw different rows, as `share` does in a run. Streams and custom samplers stay as they are."""
    _check_ranks(loader, ranks, rank)
    with contextlib.ExitStack() as undo:
        is_undivided = ranks > 1 and not counts_own_rank_only(loader) and not is_stream(loader)
        for owner, sampler in itertools.pairwise([loader, *samplers_of(loader)]):
            if isinstance(sampler, Sampler):
                sampler.split_again = _is_accelerated(loader)
            elif is_undivided and _is_plain(loader, owner, sampler):
                owner.sampler = DistributedSampler(loader.dataset, ranks, rank, shuffle=_shuffles(sampler))
                undo.callback(setattr, owner, "sampler", sampler)
        yield


def reorder(loader: Any, seed: int, ranks: int, accumulation: int = 1, epoch: int = 0) -> Callable[[], None]:
    """Let passes over a loader follow this learner's seed, from this epoch on. Returns a function that undoes this."""
    _check_ranks(loader, ranks)
    samplers = samplers_of(loader)
    if not samplers or is_stream(loader) or isinstance(samplers[-1], Sampler):
        return lambda: None
    owner, innermost = [loader, *samplers][-2:]
    # Ranks need the same order if the sampler divides it among them, and different orders otherwise.
    has_common_order = ranks == 1 or counts_own_rank_only(loader)
    if _is_plain(loader, owner, innermost):
        # True is only a constant that is equal on all ranks.
        rank_seed = True if has_common_order else torch.initial_seed()
        rng = random.Random(f"{seed} {epoch} {rank_seed}")
        return replace_iter(innermost, partial(_plain_rows, innermost, rows_of(loader), rng))
    replay = Replay(str(seed) if has_common_order else None, accumulation)
    return replay.install(loader, partial(replay.whole_epoch, itertools.count(epoch), random.Random(seed)))


def _check_ranks(loader: Any, ranks: int, rank: int | None = None) -> None:
    """Raise ConfigError if a sampler may give the same rows to ranks that Atoll takes to have different batches.

    A sampler may have a multiple of `ranks` parts, because it also divides the data among sites.
    """
    for sampler, (part_name, parts_name) in itertools.product(samplers_of(loader), RANK_ATTRIBUTES):
        part = getattr(sampler, part_name, None)
        parts = getattr(sampler, parts_name, None)
        if not isinstance(part, int) or not isinstance(parts, int):
            continue
        if parts % ranks or (rank is not None and part % ranks != rank):
            own_place = "" if rank is None else f", and this is rank {rank}"
            raise ConfigError(
                f"the loader's {type(sampler).__name__} reads part {part} of {parts}, but Atoll counts {ranks} ranks "
                f"with different batches{own_place}; correct the sampler, or if ranks share their batches, "
                "pass the sampler's ranks to atoll.join as data_group="
            )


def _connect(sampler: Sampler, loader: Any, leases: Leases, dataset: DataSet) -> None:
    sampler.leases = leases
    sampler.description = dataset
    sampler.split_again = _is_accelerated(loader)


def _is_accelerated(loader: Any) -> bool:
    return type(loader).__module__.startswith("accelerate.")


def _is_plain(loader: Any, owner: Any, sampler: Any) -> bool:
    """Return whether `sampler` draws each row once, and its `owner` only batches them."""
    is_whole = isinstance(sampler, DistributedSampler) or batch_count(sampler) == rows_of(loader)
    is_known = type(sampler).__name__ in PLAIN_SAMPLERS and type(owner).__iter__ is BatchSampler.__iter__
    return is_known and is_whole and not getattr(sampler, "replacement", False)


def _shuffles(sampler: Any) -> bool:
    return getattr(sampler, "shuffle", not isinstance(sampler, SequentialSampler))


def _plain_rows(sampler: Any, rows: int, rng: random.Random) -> Iterator[int]:
    """Yield a pass of a plain sampler chunk by chunk, because its own `__iter__` would list all rows at once."""
    rank = getattr(sampler, "rank", 0)
    ranks = getattr(sampler, "num_replicas", 1)
    key = rng.getrandbits(48)
    total = len(sampler) * ranks
    for start in range(0, total, CHUNK_ROWS * ranks):
        stop = min(start + CHUNK_ROWS * ranks, total)
        # A fixed order begins at a random row, so that learners and restarts do not all read its start.
        order = rows_at(start, stop, rows, str(key)) if _shuffles(sampler) else range(key + start, key + stop)
        for row in order[rank::ranks]:
            yield int(row) % rows
