"""An unknown library's stream is leased by rows only if iterating it merely draws each row once."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest
from torch.utils.data import DataLoader, IterableDataset

from atoll.learner.pytorch.data.stream_files import files_of
from tests.support.data_fleet import Fleet, Site
from tests.support.fixed_leases import Reader

ROWS = 6401


class Library(IterableDataset):
    """Its `len` is one rank's share, rounded up. The hooks let a test change what a pass yields."""

    def __init__(self, ranks: int = 1, order: Any = None, process: Any = iter, rows: int = ROWS) -> None:
        self.ranks = ranks
        self.order = order or random.Random(0).sample(range(ROWS), rows)
        self.process = process
        self.read: list[int] = []

    def __len__(self) -> int:
        return -(-len(self.order) // self.ranks)

    def _load(self, row: int) -> dict[str, Any]:
        if row >= ROWS:
            raise ValueError(row)
        self.read.append(row)
        return {"row": row}

    def __getitem__(self, row: int) -> dict[str, Any]:
        return self._load(row)

    def __iter__(self) -> Iterator[Any]:
        return self.process(self._load(row) for row in self.order[:: self.ranks])


class AugmentsOnlyRows(Library):
    def __getitem__(self, row: int) -> dict[str, Any]:
        return self._load(row) | {"noise": random.random()}


class RareFilter(Library):
    def __iter__(self) -> Iterator[Any]:
        return (sample for sample in super().__iter__() if sample["row"] != self.order[-1])


def changed_in_place(samples: Iterator[Any]) -> Iterator[Any]:
    for sample in samples:
        sample["row"] += 1
        yield sample


OTHER_SAMPLES = {
    "transformed": lambda: Library(process=lambda samples: ({"row": -sample["row"]} for sample in samples)),
    "changed in place": lambda: Library(process=changed_in_place),
    "filtered": lambda: Library(process=lambda samples: (sample for sample in samples if sample["row"] % 4)),
    "filtered rarely": RareFilter,
    "packed": lambda: Library(process=lambda samples: zip(samples, samples, strict=False)),
    "held out": lambda: Library(rows=ROWS - 10),
    "reweighted": lambda: Library(order=random.Random(0).choices(range(ROWS), k=ROWS)),
    "reweighted in order": lambda: Library(order=sorted([*range(0, 4000, 2), *range(4000, ROWS), *range(4000, 6000)])),
    "indexing differs": AugmentsOnlyRows,
}


@pytest.mark.parametrize("kind", OTHER_SAMPLES)
def test_a_stream_that_yields_other_samples__is_not_leased_by_rows(kind: str) -> None:
    assert files_of(DataLoader(OTHER_SAMPLES[kind](), 8), Reader(), "rows") is None


@pytest.mark.parametrize(("ranks", "workers", "order"), [(1, 0, None), (3, 0, None), (1, 1, None), (2, 0, range(ROWS))])
def test_all_rows__are_found__although_len_counts_one_rank(ranks: int, workers: int, order: Any) -> None:
    [source] = files_of(DataLoader(Library(ranks, order), 8, num_workers=workers), Reader(ranks=ranks), "rows").sources
    assert sum(map(source.length, range(len(source.labels)))) == ROWS


def test_a_site__reads_little_more_than_its_own_rows(clock) -> None:
    fleet = Fleet(2)
    fleet.by = "rows"
    datasets = [Library(), Library()]
    sites = [Site(fleet, lambda dataset=dataset: DataLoader(dataset, 8)) for dataset in datasets]
    rows = [row for _ in range(300) for site in sites for row in site.rows()]
    assert len(set(rows)) == len(rows)
    assert not set(datasets[0].read) & set(datasets[1].read)
