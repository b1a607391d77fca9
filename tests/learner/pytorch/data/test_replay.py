"""Learners divide the batches of a script's own sampler, with the syncer's ledger, in virtual time."""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from atoll.learner.data.rank_data import RankData
from atoll.learner.pytorch.data import replay
from atoll.learner.pytorch.data.order import DataOrder
from atoll.protocol.data_messages import DataGranted
from atoll.protocol.messages import SessionId
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import CatalogEntry
from atoll.storage.tape.records import LeaseLine, ReadLine
from atoll.syncer.machine.data.row_offers import RowPlanner
from tests.support.data_fleet import SESSION_PLANS
from tests.support.fixed_leases import Reader

ROWS = range(4001)
BATCH = 8


class Learner(RankData):
    """A learner whose requests are answered one step later."""

    def __init__(self, fleet: Fleet, loader: Any) -> None:
        super().__init__()
        self.fleet = fleet
        self.session = SessionId("a", len(fleet.learners))
        self.answer = None
        self.start_requests()
        order = DataOrder(self, seed=lambda: self.session.generation, epochs=lambda: fleet.epochs)
        self.batches = order.batches(loader, by_epoch=True)

    def _wait_for_first_leases(self, key: int, identity: int) -> None:
        self.exchange()
        self.exchange()

    def exchange(self) -> None:
        ledger = self.fleet.ledger
        if self.answer is not None:
            self.receive(self.answer)
        self.answer = None
        self.requests.send_offsets()
        if request := self.next_request(0):
            source = ledger.catalog.setdefault(1, CatalogEntry(1, bytes(6), rows=self.rows.length))
            ledger.feed(ReadLine(0, self.session, request.read, request.returned))
            planner = RowPlanner(source, ledger.position(1), self.fleet.size, self.fleet.epochs)
            leases = tuple(planner.lease(want, 100) for want in request.wants)
            ledger.feed(LeaseLine(0, self.session, request.number, leases))
            self.answer = DataGranted(request.number, leases)

    def step(self) -> list[int]:
        batch = next(self.batches)
        self.steps += 1
        self.rows.record_step(self.steps * 10**9)
        self.fleet.passes += self.take_passes()
        self.exchange()
        return [int(row) for row in (batch["row"] if isinstance(batch, dict) else batch)]


class Fleet:
    def __init__(self, make: Callable[[], Any], epochs: float = 1.0) -> None:
        self.make = make
        self.epochs = epochs
        self.ledger = DataLedger()
        self.learners: list[Learner] = []
        self.passes = 0.0
        self.size = 0

    def train(self, lives: list[tuple[int, int, float]]) -> Counter[int]:
        """Return how often each row was trained on. lives: start, duration of a step, and death of each session."""
        due = [(start, index) for index, (start, *_) in enumerate(lives)]
        rows = Counter()
        running = {}
        heapq.heapify(due)
        self.size = sum(not start for start, *_ in lives)
        while self.passes < self.epochs - 1e-9:
            now, index = heapq.heappop(due)
            if index not in running:
                self.learners.append(running.setdefault(index, Learner(self, self.make())))
            if now >= lives[index][2]:
                session = running[index].session
                self.ledger.feed(ReadLine(0, session, (), tuple(self.ledger.pieces_of(session))))
                continue
            rows.update(running[index].step())
            heapq.heappush(due, (now + lives[index][1], index))
        return rows


class InPlace:
    """Shuffles its batches in place, so each epoch depends on the previous one."""

    def __init__(self) -> None:
        self.batches = [list(ROWS[start : start + BATCH]) for start in ROWS[::BATCH]]

    def __iter__(self) -> Iterator[list[int]]:
        random.shuffle(self.batches)
        return iter(self.batches)


class TokenBudget:
    """Has batches of any size, another number of them in each epoch, and only an estimate of that."""

    def __init__(self) -> None:
        self.chance = np.random.default_rng()

    def __len__(self) -> int:
        return 400

    def __iter__(self) -> Iterator[list[int]]:
        rows = iter(self.chance.permutation(ROWS).tolist())
        while batch := list(itertools.islice(rows, np.random.randint(4, 12))):
            yield batch


class Endless(RandomSampler):
    def __iter__(self) -> Iterator[int]:
        while True:
            yield from super().__iter__()


ONCE: dict[str, Callable[[], DataLoader]] = {
    "plain": lambda: DataLoader(ROWS, BATCH, shuffle=True),
    "subset": lambda: DataLoader(ROWS, BATCH, sampler=SubsetRandomSampler(ROWS)),
    "in place": lambda: DataLoader(ROWS, batch_sampler=InPlace()),
    "token budget": lambda: DataLoader(ROWS, batch_sampler=TokenBudget()),
    "endless": lambda: DataLoader(ROWS, BATCH, sampler=Endless(ROWS)),
}


def batches_of(loader: DataLoader, count: int, reader: Reader, **arguments: Any) -> list[list[int]]:
    batches = DataOrder(reader, seed=lambda: 1).batches(loader, **arguments)
    return [batch.tolist() for batch in itertools.islice(batches, count)]


@pytest.mark.parametrize("lives", [pytest.param("unequal", marks=pytest.mark.slow), "killed"])
@pytest.mark.parametrize("kind", ONCE)
def test_an_epoch__reads_each_row_once(kind: str, lives: str) -> None:
    rows = Fleet(ONCE[kind]).train(SESSION_PLANS[lives])
    assert len(rows) >= 0.99 * len(ROWS)
    assert rows.total() - len(rows) <= 0.01 * len(ROWS)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["in place", "token budget", "endless"])
def test_a_learner_that_joins_in_a_later_epoch__has_the_same_order(kind: str) -> None:
    rows = Fleet(ONCE[kind], epochs=3).train([(0, 1, np.inf), (1100, 1, np.inf)])
    assert Counter(rows.values())[3] >= 0.98 * len(ROWS)


def test_weights__keep_their_distribution__and_equal_seeds_do_not_repeat_draws() -> None:
    def make() -> DataLoader:
        weights = [1 + 2 * (row % 2) for row in ROWS]
        generator = torch.Generator().manual_seed(0)
        return DataLoader(ROWS, BATCH, sampler=WeightedRandomSampler(weights, len(ROWS), generator=generator))

    rows = Fleet(make).train(SESSION_PLANS["three"])
    assert np.mean([row % 2 for row in rows.elements()]) == pytest.approx(0.75, abs=0.03)
    assert len(rows) == pytest.approx(len(set(make().sampler)), rel=0.05)


def test_a_subclass_of_a_plain_sampler__keeps_its_rows() -> None:
    class Even(DistributedSampler):
        def __iter__(self) -> Iterator[int]:
            return (row // 2 * 2 for row in super().__iter__())

    assert not np.any(np.array(batches_of(DataLoader(ROWS, BATCH, sampler=Even(ROWS, 1, 0)), 5, Reader())) % 2)


def test_different_batch_sizes__work__and_report_different_orders() -> None:
    sizes = iter([4, 8, 8])
    fleet = Fleet(lambda: DataLoader(ROWS, next(sizes), sampler=SubsetRandomSampler(ROWS)))
    assert len(fleet.train(SESSION_PLANS["three"])) > 0.9 * len(ROWS)
    first, second, third = (learner.rows.dataset.order for learner in fleet.learners)
    assert first != second == third


@pytest.mark.parametrize("leased", [5, 6, 7, 8])
def test_steps_and_repeated_batches__stay_together__wherever_a_lease_ends(leased: int) -> None:
    steps = batches_of(DataLoader(range(40), sampler=range(40)), 20, Reader(leased), accumulation=4)
    repeats = batches_of(DataLoader(range(40), sampler=[row // 4 for row in range(40)]), 20, Reader(leased))
    assert [row % 4 for [row] in steps] == [0, 1, 2, 3] * 5
    assert repeats == [batch for batch in repeats[::4] for _ in range(4)]


def test_ranks_that_differ_only_in_their_seed__still_differ() -> None:
    found = []
    for rank in range(2):
        torch.manual_seed(rank)
        found.append(batches_of(ONCE["subset"](), 2, Reader(rank=rank, ranks=2)))
    assert found[0] != found[1]


def test_the_scripts_random_numbers_and_sampler__are_left_as_they_were() -> None:
    loader = ONCE["in place"]()
    state = random.getstate()
    batches_of(loader, 2, Reader())
    assert (random.getstate(), type(loader.batch_sampler)) == (state, InPlace)


def grouped_by_length() -> DataLoader:
    from transformers.trainer_pt_utils import LengthGroupedSampler

    return DataLoader(ROWS, BATCH, sampler=LengthGroupedSampler(BATCH, lengths=[row % 28 for row in ROWS]))


def two_data_sets_without_duplicates() -> DataLoader:
    samplers = pytest.importorskip("sentence_transformers.base.sampler")
    generator = torch.Generator()
    data = pytest.importorskip("datasets").Dataset.from_dict({"text": [str(row % 500) for row in ROWS]})
    parts = [data.select(ROWS[:3000]), data.select(ROWS[3000:])]
    inner = [samplers.NoDuplicatesBatchSampler(each, BATCH, False, generator=generator) for each in parts]
    return DataLoader(ROWS, batch_sampler=samplers.ProportionalBatchSampler(ConcatDataset(parts), inner, generator))


@pytest.mark.slow
@pytest.mark.parametrize("make", [grouped_by_length, two_data_sets_without_duplicates])
def test_the_samplers_of_tools__read_each_row_once(make: Callable[[], DataLoader]) -> None:
    rows = Fleet(make).train(SESSION_PLANS["killed"])
    assert len(rows) >= 0.99 * len(ROWS)
    assert rows.total() - len(rows) <= 0.01 * len(ROWS)


@dataclass(frozen=True)
class Split:
    """Chooses its rows by its seed, and counts them by iterating."""

    seed: int = 3

    def __iter__(self) -> Iterator[list[int]]:
        return ([row] for row in random.Random(self.seed).sample(range(20), 10))

    def __len__(self) -> int:
        return sum(1 for _ in self)


@pytest.mark.parametrize("shared", [True, False])
def test_unusual_samplers__keep_their_rows(shared: bool) -> None:
    wanted = list(Split())
    for sampler, epochs in ((Split(), 3), (iter(Split()), 1)):
        found = batches_of(DataLoader(range(20), batch_sampler=sampler), 10 * epochs, Reader(), shared=shared)
        assert sorted(found) == sorted(wanted * epochs)


def test_a_new_loader__never_gets_the_batches_of_the_old_one() -> None:
    order = DataOrder(Reader(), seed=lambda: 1)
    for rows, size in ((ROWS[:100], 2), (ROWS[100:200], 4)):
        batch = next(order.batches(DataLoader(ROWS, size, sampler=SubsetRandomSampler(rows)))).tolist()
        assert len(set(batch) & set(rows)) == size


@pytest.mark.parametrize("kind", ["subset", "endless", "token budget"])
def test_an_epoch_of_many_chunks__reads_each_row_once(kind: str, monkeypatch) -> None:
    monkeypatch.setattr(replay, "CHUNK_ROWS", 100)
    test_an_epoch__reads_each_row_once(kind, "killed")
    private = batches_of(ONCE["subset"](), 2 * 501, Reader(), shared=False)
    assert sorted(row for batch in private for row in batch) == sorted([*ROWS] * 2)


def test_250_million_rows__are_not_listed() -> None:
    rows = range(250_000_000)

    class Counting(RandomSampler):
        def __iter__(self) -> Iterator[int]:
            yield from rows[:200_000]
            raise AssertionError("it has drawn more than a chunk")

    assert batches_of(DataLoader(rows, 2, sampler=Counting(rows)), 2, Reader()) == [[0, 1], [2, 3]]
    ranks = (DataLoader(rows, BATCH, sampler=DistributedSampler(rows, 2, rank)) for rank in range(2))
    assert len(np.unique([batches_of(loader, 5, Reader(), shared=False) for loader in ranks])) == 2 * 5 * BATCH


class Prefetching:
    """Wraps a DataLoader as timm does, with few of its attributes."""

    def __init__(self) -> None:
        self.loader = ONCE["plain"]()
        self.dataset = self.loader.dataset
        self.sampler = self.loader.sampler

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        yield from self.loader


def test_a_wrapped_loader__is_compared_and_divided() -> None:
    assert len((fleet := Fleet(Prefetching)).train(SESSION_PLANS["three"])) >= 0.98 * len(ROWS)
    assert fleet.learners[0].rows.dataset.fingerprint
