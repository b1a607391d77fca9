"""A stream from an unknown library is leased by rows if the script asks for that."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from torch.utils.data import DataLoader, IterableDataset, Subset

import atoll
from atoll.errors import ConfigError
from atoll.learner.data.division import check_division
from atoll.learner.data.leases import ReaderSetup
from atoll.learner.pytorch.data.stream_files import files_of
from tests.support.data_fleet import Fleet, Site

ROWS = 6401


class Library(IterableDataset):
    """Its `len` is one rank's share, rounded up."""

    def __init__(self, ranks: int = 1, rows: int = ROWS) -> None:
        self.length = -(-rows // ranks)
        self.read: list[int] = []

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, row: int) -> dict[str, Any]:
        if row >= ROWS:
            raise ValueError(row)
        self.read.append(row)
        return {"row": row}

    def __iter__(self) -> Iterator[Any]:
        raise AssertionError("a stream that is divided by rows is never started")


class WithoutRows(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return itertools.count()


def test_without_the_argument__a_stream_is_not_indexed() -> None:
    dataset = Library()
    assert files_of(DataLoader(dataset, 8), ReaderSetup()) is None
    assert not dataset.read


@pytest.mark.parametrize(("ranks", "counted_ranks", "workers"), [(1, 1, 0), (3, 3, 0), (1, 1, 1), (2, 2, 0), (4, 1, 0)])
def test_all_rows__are_found__although_len_may_count_one_rank(ranks: int, counted_ranks: int, workers: int) -> None:
    dataset = Library(counted_ranks)
    [source] = files_of(DataLoader(dataset, 8, num_workers=workers), ReaderSetup(ranks=ranks), "rows").sources
    assert sum(map(source.length, range(len(source.labels)))) == ROWS
    assert bool(dataset.read) == (not workers), "some data sets may be read only in a worker"


def test_rows_beyond_the_len__are_refused__and_the_remedy_holds_them_out() -> None:
    dataset = Library(rows=ROWS - 10)
    with pytest.raises(ConfigError, match=r"len of Library is 6,391, but that index raises no IndexError.*Subset"):
        files_of(DataLoader(dataset, 8), ReaderSetup(), "rows")
    fleet = Fleet()
    fleet.by = {Subset(dataset, range(ROWS - 10)): 1}
    assert set(Site(fleet, lambda: DataLoader(dataset, 8)).rows(900)) == set(range(ROWS - 10))


@pytest.mark.parametrize(
    ("make", "by", "message"),
    [
        (lambda: DataLoader(WithoutRows()), "rows", "WithoutRows lacks __getitem__ or __len__"),
        (WithoutRows, {range(9): 1}, "a mix needs a DataLoader"),
        (lambda: DataLoader(range(9)), {range(9): 1}, "this loader has a sampler"),
    ],
)
def test_a_shortcut_that_does_not_fit_the_loader__is_refused(make, by, message: str) -> None:
    fleet = Fleet()
    fleet.by = by
    with pytest.raises(ConfigError, match=message):
        Site(fleet, make).step()


@pytest.mark.parametrize(
    "by",
    ["row", "Rows", "", True, ["rows"], {}, {"web": 1}, {range(0): 1}, {range(9): -1}, {range(9): "1"}, {range(9): 0}],
)
def test_an_invalid_argument__is_refused_by_its_name(by: Any) -> None:
    with pytest.raises(ConfigError, match=r"^by="):
        check_division("by", by)
    with pytest.raises(ConfigError, match=r"^divide_by="):
        atoll.JoinOptions(divide_by=by).check()


def test_a_site__reads_little_more_than_its_own_rows(clock) -> None:
    fleet = Fleet(2)
    fleet.by = "rows"
    datasets = [Library(), Library()]
    sites = [Site(fleet, lambda dataset=dataset: DataLoader(dataset, 8)) for dataset in datasets]
    rows = [row for _ in range(300) for site in sites for row in site.rows()]
    assert len(set(rows)) == len(rows)
    ends = {*range(4), *range(ROWS - 4, ROWS)}
    assert set(datasets[0].read) & set(datasets[1].read) == ends, "these identify the data set"


def test_a_weighted_mix__keeps_its_weights__and_repeats_nothing__on_unequal_ranks(clock) -> None:
    fleet = Fleet(2)
    dataset = Library()
    fleet.by = {Subset(dataset, range(4000)): 9, Subset(dataset, range(4000, ROWS)): 1, range(9): 0}
    sites = [Site(fleet, lambda: DataLoader(dataset, 8), ranks) for ranks in (2, 1)]
    rows = [row for _ in range(140) for site in sites for row in site.rows()]
    assert len(set(rows)) == len(rows)
    assert sum(row < 4000 for row in rows) / len(rows) == pytest.approx(0.9, abs=0.02)


class Mosaic(Library):
    """Has the attributes of Mosaic's `StreamingDataset` over two streams."""

    samples_per_stream = (3200, 3201)

    def __init__(self, *proportions: float) -> None:
        super().__init__()
        self.streams = [SimpleNamespace(proportion=share, repeat=2 * share) for share in proportions]


def test_mosaics_streams__keep_their_proportions(clock) -> None:
    fleet = Fleet()
    fleet.by = "rows"
    rows = Site(fleet, lambda: DataLoader(Mosaic(0.8, 0.2), 8)).rows(400)
    assert sum(row < 3200 for row in rows) / len(rows) == pytest.approx(0.8, abs=0.03)


def test_mosaics_streams_without_weights__stay_one_source() -> None:
    assert len(files_of(DataLoader(Mosaic(0.5, 0.5), 8), ReaderSetup(), "rows").sources) == 1


@pytest.mark.parametrize("row", [lambda n: n + random.randrange(2), lambda n: n / 7], ids=["random", "floats"])
def test_other_rows__are_refused__although_their_blocks_have_the_same_names(row, clock) -> None:
    def start(offset: int) -> None:
        kind = type("Rows", (Library,), {"__getitem__": lambda _, index: row(range(ROWS)[index] + offset)})
        Site(fleet, lambda: DataLoader(kind(), 8)).step()

    fleet = Fleet()
    fleet.by = "rows"
    start(0)
    start(0)
    with pytest.raises(ConfigError, match="other data than the run"):
        start(10**5)
