"""Each learner has an order of its own; the ranks of one learner keep theirs."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    Sampler,
    SequentialSampler,
    WeightedRandomSampler,
)

from atoll.errors import ConfigError
from atoll.learner.api import BaseLearner
from atoll.learner.data import sampler as sampler_module
from atoll.learner.data.permutation import rows_at
from atoll.learner.data.rank_data import RankData
from atoll.learner.data.usage import data_choice_of
from atoll.learner.pytorch.data.order import DataOrder
from atoll.learner.pytorch.data.samplers import reorder, share
from atoll.protocol.data_messages import DataSet
from tests.support.fixed_leases import Reader

ROWS = torch.arange(32)


class Buckets(Sampler[list[int]]):
    """A batch sampler with a seed and epochs of its own, as for batches of similar length."""

    seed = epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        generator = torch.Generator().manual_seed(self.seed + self.epoch)
        return iter(torch.randperm(len(ROWS), generator=generator).view(-1, 4).tolist())


class Prompts(Sampler[int]):
    """Like the sampler of GRPO: it seeds a generator of its own only once, and repeats each row."""

    def __init__(self, chance: Any) -> None:
        self.seed = 0
        self.shuffle = True
        self.chance = chance

    def __iter__(self) -> Iterator[int]:
        if isinstance(self.chance, torch.Generator):
            rows = torch.randperm(len(ROWS), generator=self.chance).tolist()
        else:
            self.chance.shuffle(rows := ROWS.tolist())
        return (row for row in rows for _ in range(2))


class Session(DataOrder):
    data_seed = BaseLearner._own_seed

    def __init__(self, name: str, generation: int = 1, leases: RankData | None = None) -> None:
        self.name = name
        self.generation = generation
        super().__init__(leases or RankData(), seed=lambda: self.data_seed)


def loaders() -> dict[str, DataLoader]:
    generator = torch.Generator().manual_seed(0)
    ranks = {"num_replicas": 2, "rank": 0, "seed": 0}
    torch.manual_seed(0)
    return {
        "shuffle": DataLoader(ROWS, batch_size=4, shuffle=True),
        "generator": DataLoader(ROWS, batch_size=4, shuffle=True, generator=generator),
        "distributed": DataLoader(ROWS, batch_size=4, sampler=DistributedSampler(ROWS, **ranks)),
        "batch sampler": DataLoader(ROWS, batch_sampler=BatchSampler(RandomSampler(ROWS), 4, drop_last=False)),
        "batches of a sampler": DataLoader(
            ROWS, batch_size=None, sampler=BatchSampler(RandomSampler(ROWS), 4, drop_last=False)
        ),
        "own batch sampler": DataLoader(ROWS, batch_sampler=Buckets()),
        "fixed order": DataLoader(ROWS, batch_size=4, sampler=[*range(31, -1, -1)]),
        "fixed batches": DataLoader(ROWS, batch_sampler=ROWS.view(-1, 4).tolist()),
        "torch's generator": DataLoader(ROWS, 4, sampler=Prompts(torch.Generator().manual_seed(0))),
        "NumPy's generator": DataLoader(ROWS, 4, sampler=Prompts(np.random.default_rng(0))),
        "NumPy's generator, old": DataLoader(ROWS, 4, sampler=Prompts(np.random.RandomState(0))),
        "Python's generator": DataLoader(ROWS, 4, sampler=Prompts(random.Random(0))),
        "weighted": DataLoader(ROWS, batch_size=4, sampler=WeightedRandomSampler(torch.ones(32), 32)),
    }


def first_rows(kind: str, session: Session, batches: int = 20) -> list[int]:
    return torch.stack(list(islice(session.batches(loaders()[kind], shared=False), batches))).tolist()


@pytest.mark.parametrize("kind", loaders())
def test_learners_and_sessions_differ__ranks_do_not(kind: str) -> None:
    own = first_rows(kind, Session("a"))
    assert own == first_rows(kind, Session("a"))
    assert own != first_rows(kind, Session("b"))
    assert own != first_rows(kind, Session("a", 2))


def test_ranks_of_one_learner__still_divide_the_data() -> None:
    samplers = [DistributedSampler(ROWS, num_replicas=2, rank=rank, seed=3) for rank in (0, 1)]
    for sampler in samplers:
        assert reorder(DataLoader(ROWS, sampler=sampler, batch_size=None), Session("a").data_seed, ranks=2)
    assert sorted([*samplers[0], *samplers[1]]) == ROWS.tolist()


@pytest.mark.parametrize("kind", loaders())
def test_each_epoch_has_another_order(kind: str) -> None:
    rows = first_rows(kind, Session("a"), 16)
    assert rows[:8] != rows[8:]


@pytest.mark.parametrize("workers", [0, 1])
def test_data_without_shuffling__begins_anywhere__and_other_loops_keep_its_order(workers: int) -> None:
    loader = DataLoader(ROWS, 4, sampler=SequentialSampler(ROWS), num_workers=workers, persistent_workers=bool(workers))
    rows = torch.cat(list(islice(Session("a").batches(loader, shared=False), 8)))
    assert rows[0] > 0
    assert torch.equal(rows, ROWS.roll(-int(rows[0])))
    assert torch.equal(torch.cat(list(loader)), ROWS)
    assert len({next(Session(name).batches(list(range(1000)), by="seed")) for name in "abc"}) == 3


def test_custom_batches__stay_whole() -> None:
    assert sorted(first_rows("fixed batches", Session("a"), 8)) == ROWS.view(-1, 4).tolist()


class Numbers(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return iter(range(100))


class Seeded(Numbers):
    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(100, generator=torch.Generator().manual_seed(7 + self.epoch)).tolist())


def test_stream_with_a_seed__differs_between_learners_and_sessions() -> None:
    sessions = (Session("a"), Session("b"), Session("a", 2))
    assert len({tuple(next(each.batches(DataLoader(Seeded(), 8), shared=False)).tolist()) for each in sessions}) == 3


@pytest.mark.parametrize("ranks", [1, 2])
def test_stream_without_a_seed__is_divided_by_leases__and_read_on_without_one(ranks: int) -> None:
    session = Session("a", leases=Reader([range(3, 5), range(20, 21), range(1007, 1009)], ranks=ranks))
    found = [int(batch) for batch in islice(session.batches(DataLoader(Numbers())), 8)]
    assert found == [3, 4, 20, 7, 8, 9, 10, 11]


@pytest.mark.parametrize("make", [lambda: DataLoader(Seeded(), 5), lambda: iter(range(20))])
def test_stream__counts_as_a_pass_at_its_last_batch__and_by_the_batch_from_then_on(make: Callable[[], Any]) -> None:
    session = Session("a", leases=Reader())
    loader = make()
    by = None if isinstance(loader, DataLoader) else "seed"
    passes = [session._leases.take_passes() for _ in islice(session.batches(loader, by_epoch=True, by=by), 20)]
    assert passes == [0] * 19 + [1]
    next(session.batches(loader if isinstance(loader, DataLoader) else make(), by_epoch=True, by=by))
    assert session._leases.take_passes() == 0.05


def test_stream__keeps_its_place_between_epochs() -> None:
    session = Session("a")
    dataset = Numbers()
    firsts = [int(next(session.batches(DataLoader(dataset), shared=False, by_epoch=True))) for _ in range(3)]
    assert firsts == [0, 1, 2]
    assert len(next(session.batches(DataLoader(dataset, 7), shared=False, by_epoch=True))) == 7


def test_two_loops_over_one_loader__both_continue__and_count_once() -> None:
    session = Session("a")
    loader = loaders()["weighted"]
    assert len(list(islice(zip(session.batches(loader), session.batches(loader), strict=True), 20))) == 20
    assert session._leases.take_passes() == 21 / 8


@pytest.mark.parametrize(("kind", "passes"), [("shuffle", 2 / 8), ("distributed", 1 / 4), ("fixed order", 1 / 8)])
def test_batch__counts_for_all_ranks__and_a_second_loader_does_not_count(kind: str, passes: float) -> None:
    session = Session("a", leases=Reader(leased=32, ranks=2))
    next(zip(session.batches(loaders()[kind]), session.batches([1, 2], by="seed"), strict=True))
    assert session._leases.take_passes() == passes


def test_an_empty_loader__is_an_error() -> None:
    with pytest.raises(ConfigError, match="the loader has no batches"):
        next(Session("a").batches([]))


def test_a_generator_that_has_ended__is_an_error_that_says_so() -> None:
    batches = Session("a").batches((row for row in (1, 2)), shared=False)
    assert [next(batches), next(batches)] == [1, 2]
    with pytest.raises(ConfigError, match="the loader is a generator, which can be read only once"):
        next(batches)


def test_batches__replace_only_a_plain_sampler() -> None:
    for kind, loader in loaders().items():
        reader = Reader(leased=32)
        session = Session("a", leases=reader)
        found = torch.cat(list(islice(session.batches(loader), 4))).tolist()
        shared = kind not in ("own batch sampler", "weighted", "fixed order", "fixed batches") and "'s gen" not in kind
        assert (found == rows_at(0, 16, 32, "r").tolist()) == shared, kind
        assert reader.rows.drawn > 0


def test_another_loop_over_persistent_workers__does_not_end_training() -> None:
    session = Session("a", leases=Reader(leased=320))
    loader = DataLoader(ROWS, batch_size=4, shuffle=True, num_workers=1, persistent_workers=True)
    batches = session.batches(loader)
    next(batches)
    assert sorted(torch.cat(list(loader)).tolist()) == ROWS.tolist()
    assert len(list(islice(batches, 20))) == 20


@pytest.mark.parametrize("workers", [0, 1])
def test_other_loops_over_a_shared_loader__see_each_row_once(workers: int) -> None:
    session = Session("a", leases=Reader(leased=320))
    loader = DataLoader(ROWS, batch_size=4, shuffle=True, num_workers=workers)
    batches = session.batches(loader)
    read = [next(batches).tolist()]
    for _ in range(2):
        assert sorted(torch.cat(list(loader)).tolist()) == ROWS.tolist()
        read.append(next(batches).tolist())
    assert read == rows_at(0, 12, 32, "r").reshape(3, 4).tolist()


def test_a_loader_without_shuffling__is_shared_in_its_order() -> None:
    session = Session("a", leases=Reader(leased=48))
    found = torch.cat(list(islice(session.batches(DataLoader(ROWS, batch_size=4)), 12))).tolist()
    assert found == [*range(32), *range(16)]


def test_a_loader_that_cannot_be_divided__needs_an_argument() -> None:
    class Keys:
        def __getitem__(self, key: str) -> int:
            return len(key)

    for loader in (iter(range(99)), DataLoader(Keys(), sampler=["a", "bb"])):
        with pytest.raises(ConfigError, match='pass by="seed"'):
            next(Session("a").batches(loader))
        next(Session("a").batches(loader, by="seed"))
        next(Session("a").batches(loader, shared=False))


def test_a_newer_loop__is_divided_in_place_of_an_open_one__which_may_return_only_after_it() -> None:
    session = Session("a", leases=Reader(leased=320))
    first, second, third = (session.batches(DataLoader(range(n, n + 32), 4)) for n in (0, 100, 200))
    assert [next(first)[0], next(second)[0]] == [0, 100]
    second.close()
    assert [next(first)[0], next(third)[0]] == [0, 200]
    with pytest.raises(ConfigError, match=r'two loaders .* at the same time.*by="seed"'):
        next(first)


def test_two_loaders_at_once__have_different_orders() -> None:
    session = Session("a", leases=Reader(leased=320))
    first, second = (session.batches(DataLoader(ROWS, batch_size=8, shuffle=True), by=by) for by in (None, "seed"))
    pairs = [(a.tolist(), b.tolist()) for a, b in islice(zip(first, second, strict=True), 4)]
    assert all(a != b for a, b in pairs)
    assert sorted(row for _, b in pairs for row in b) == ROWS.tolist()
    first.close()
    assert next(session.batches(DataLoader(ROWS, batch_size=4))).tolist() == [0, 1, 2, 3]


def test_ranks_that_use_accelerate__divide_a_loader_that_it_has_not_prepared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sampler_module, "_accelerated_processes", lambda: 2)
    loader = DataLoader(ROWS, batch_size=4, shuffle=True)
    assert share(loader, Reader(leased=32, rank=1, ranks=2), DataSet(32))
    assert next(iter(loader)).tolist() == rows_at(0, 8, 32, "r")[1::2].tolist()


def test_learners_among_which_accelerate_divides_a_loader__are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each would skip the rows that Accelerate gives to the others, and nobody would read them."""
    monkeypatch.setattr(sampler_module, "_accelerated_processes", lambda: 2)
    own = sampler_module.Sampler(ROWS)
    own.leases = Reader(leased=32)
    with pytest.raises(ConfigError, match="among 2 processes, but each of them is a learner of its own"):
        next(iter(own))
    own.split_again = False
    assert next(iter(own)) == rows_at(0, 1, 32, "r")[0]


def test_rows_drawn_with_replacement__are_not_shared() -> None:
    loader = DataLoader(ROWS, batch_size=4, sampler=RandomSampler(ROWS, replacement=True))
    assert not share(loader, Reader(), DataSet(32))


@pytest.mark.parametrize("weight", [0, -1, float("nan"), float("inf"), 10**400, True, "3", torch.ones(2)])
def test_data_weight__must_be_a_positive_number(weight: object) -> None:
    with pytest.raises(ConfigError, match="must be a number between"):
        data_choice_of(False, weight)


def test_data_weight__needs_private_data() -> None:
    assert data_choice_of(False, 5000) == (False, 5000.0)
    with pytest.raises(ConfigError, match="also pass shared=False"):
        data_choice_of(True, 5000)


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "shuffles", "reseeds"), [(1, False, False), (1, True, True), (64, False, True)])
def test_stream_of_datasets__is_reseeded_only_if_that_changes_it(shards: int, shuffles: bool, reseeds: bool) -> None:
    stream = pytest.importorskip("datasets").Dataset.from_dict({"row": range(640)}).to_iterable_dataset(shards)
    stream = (stream.shuffle(seed=7, buffer_size=64) if shuffles else stream).map(dict).with_format("torch")
    loader = DataLoader(stream, 8)
    firsts = {tuple(next(Session("a", n).batches(loader, shared=False))["row"].tolist()) for n in range(4)}
    assert (len(firsts) > 1) == reseeds
