"""The syncer leases a stream's batches by number only if batch N is the same at all sites."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import atoll
from atoll.errors import ConfigError
from atoll.learner.pytorch.data import numbered_stream
from atoll.protocol.data_messages import DataRequest, DataSet, LeaseRequest, Source
from atoll.protocol.messages import Draw, Report
from atoll.storage.tape.records import LeaseLine, SessionEndLine, SourceLine
from tests.support.data_fleet import Fleet, Site
from tests.support.source_kinds import DIVISIONS, LOADERS, Numbers, Place, Stream
from tests.support.syncer_bench import restarted


@pytest.fixture(autouse=True)
def _running_clock(clock) -> None:
    """Let each step take a second, because the size of a lease follows from the speed."""
    clock.monotonic_ns = count(0, 10**9).__next__


class Rows(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return iter(range(100))


class RandomNumbers(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return (random.randrange(10**9) for _ in count())


class SharedPosition(IterableDataset):
    """Continues at its position in each pass."""

    def __init__(self, position: int = 0) -> None:
        self.state = SimpleNamespace(position=position)

    def __iter__(self) -> Iterator[int]:
        while True:
            self.state.position += 1
            yield self.state.position


class Node:
    """An iterator that can be reset, like torchdata's nodes."""

    def __init__(self, source: Node | None = None) -> None:
        self.source = source

    def reset(self) -> None:
        if self.source is None:
            self.batches = ([row] for row in range(100))
        else:
            self.source.reset()

    def __iter__(self) -> Node:
        return self

    def __next__(self) -> list[int]:
        return next(self.batches if self.source is None else self.source)


class NodeLoader:
    """Like torchdata's loaders, it begins its next pass early if it is asked for its state before the first."""

    def __init__(self) -> None:
        self.root = Node(Node())
        self.is_started = False
        self.has_iterator = False

    def state_dict(self) -> None:
        if not self.has_iterator:
            iter(self)
            self.is_started = True

    def __iter__(self) -> Node:
        if not self.is_started:
            self.root.reset()
        self.is_started = False
        self.has_iterator = True
        return self.root


class StatefulLoader(DataLoader):
    """Has the attributes of torchdata's StatefulDataLoader."""

    _initial_iter_for_state_dict = False

    def state_dict(self) -> None:
        if self._iterator is None:
            self._iterator = self._get_iterator()
            self._initial_iter_for_state_dict = True

    def __iter__(self) -> Any:
        if not self._initial_iter_for_state_dict:
            self._iterator = self._get_iterator()
        self._initial_iter_for_state_dict = False
        return self._iterator


def site_with(fleet: Fleet, first: int = 0) -> Site:
    return Site(fleet, lambda: DataLoader(Numbers(first), 4))


def site_of_kind(fleet: Fleet, kind: str) -> Site:
    fleet.by = DIVISIONS.get(kind)
    return Site(fleet, lambda: LOADERS[kind](Place()))


def test_other_batches__are_refused__after_the_first_site_and_the_syncer_are_gone__unless_meant() -> None:
    fleet = Fleet()
    first = site_with(fleet)
    first.rows(30)
    first.kill()
    restarted(fleet.bench)
    with pytest.raises(ConfigError, match=r"begins with other batches.*do not restore.*--new-recipe"):
        site_with(fleet, 500).step()
    unverified = site_with(fleet)
    unverified.read(lambda: DataLoader(Numbers(500), 4), verify=False)
    assert unverified.rows() == [500, 501, 502, 503]
    assert "is new to the run" in fleet.notices[-1]
    assert site_with(fleet, 500).rows()[0] > 503


def test_a_restored_stream__is_refused() -> None:
    fleet = Fleet(2)
    rows = [row for _ in range(2) for row in Site(fleet, lambda: DataLoader(SharedPosition(), 4)).rows(30)]
    restarted(fleet.bench)
    with pytest.raises(ConfigError, match="do not restore"):
        Site(fleet, lambda: DataLoader(SharedPosition(100), 4)).step()
    assert Site(fleet, lambda: DataLoader(SharedPosition(), 4)).rows()[0] > max(rows)


@pytest.mark.parametrize("saved_at", [0, 30])
@pytest.mark.parametrize("make", [NodeLoader, lambda: StatefulLoader(Rows(), 1)], ids=["nodes", "stateful"])
def test_saving_the_loaders_state__changes_no_pass(make, saved_at: int) -> None:
    loader = make()
    site = Site(Fleet(), lambda: loader)
    rows = site.rows(saved_at)
    loader.state_dict()
    rows += site.rows(300 - saved_at)
    assert rows == 3 * list(range(100))


def test_a_stream__is_started_once_per_pass__and_read_no_further_than_needed() -> None:
    class Counted(IterableDataset):
        starts = 0
        rows = 0

        def __iter__(self) -> Iterator[int]:
            self.starts += 1
            for row in range(100):
                self.rows += 1
                yield row

    stream = Counted()
    Site(Fleet(), lambda: DataLoader(stream, 1)).rows(250)
    assert (stream.starts, stream.rows) == (3, 250)


def test_a_position_that_torchdata_has_restored__is_ignored() -> None:
    loader = StatefulLoader(Rows(), 1)
    loader.next_iter_state = {"skipped": 50}
    Site(Fleet(), lambda: loader).step()
    assert loader.next_iter_state is None


def test_a_loader_that_reuses_its_buffer__yields_each_batch() -> None:
    def batches() -> Iterator[torch.Tensor]:
        buffer = torch.zeros(1, dtype=torch.int64)
        return (buffer.fill_(number) for number in count())

    fleet = Fleet(2)
    fleet.by = "batches"
    sites = [Site(fleet, batches) for _ in range(2)]
    rows = [row for _ in range(100) for site in sites for row in site.rows()]
    assert len(set(rows)) == len(rows)
    assert set(range(16)) <= set(rows)


def test_a_script_that_switches_streams__keeps_a_position_in_each() -> None:
    loaders = [DataLoader(Numbers(first), 4) for first in (0, 10**6)]
    site = Site(Fleet(), lambda: loaders[0])
    rows = site.rows(30)
    site.read(lambda: loaders[1])
    assert site.rows(30) == list(range(10**6, 10**6 + 120))
    site.read(lambda: loaders[0])
    assert rows + site.rows(30) == list(range(240))


def test_a_stream_of_version_0_10__keeps_its_position__and_is_checked_from_then_on() -> None:
    fleet = Fleet()
    rows = site_with(fleet).rows(30)
    context = fleet.bench.core._ctx
    [source] = context.data.datasets()
    context.write(SourceLine(0, source._replace(fingerprint=(), layout=None)))
    assert site_with(fleet).rows()[0] > max(rows)
    with pytest.raises(ConfigError, match="begins with other batches"):
        site_with(fleet, 500).step()


@pytest.mark.parametrize("kinds", [("indexable stream", "counting stream"), ("counting stream", "indexable stream")])
def test_a_site_that_would_divide_the_stream_in_another_way__is_refused(kinds: tuple[str, str]) -> None:
    fleet = Fleet(2)
    first, second = (site_of_kind(fleet, kind) for kind in kinds)
    first.step()
    with pytest.raises(ConfigError, match="give all sites the same loader"):
        second.step()


def test_ranks_with_the_same_batches__are_refused__and_do_not_bind_the_run() -> None:
    fleet = Fleet()
    site = Site(fleet, lambda: DataLoader(Numbers(), 4), ranks=2)
    with pytest.raises(ConfigError, match="rank 1 gets the same batches"):
        site.step()
    site.kill()
    assert site_with(fleet, 500).rows()[0] == 500


def test_ranks_that_the_script_seeds_differently__sample_different_batches() -> None:
    site = Site(Fleet(), lambda: DataLoader(RandomNumbers(), 4), ranks=2)
    batches = []
    for rank, loop in enumerate(site.loops):
        random.seed(rank)
        batches.append(next(loop).tolist())
    assert batches[0] != batches[1]


def test_ranks__keep_a_generator_equal__that_the_script_has_seeded_equally() -> None:
    loaders = (LOADERS["globally seeded stream"](Place(rank, 2)) for rank in range(2))
    site = Site(Fleet(), loaders.__next__, ranks=2)
    for rank, loop in enumerate(site.loops):
        torch.manual_seed(rank)
        next(loop)
    rows = site.rows(800)
    assert len(set(rows)) == len(rows)


def test_a_pass__neither_uses_nor_changes_the_scripts_random_numbers() -> None:
    def read(seed: int) -> tuple[list[Any], float]:
        site = Site(Fleet(), lambda: DataLoader(RandomNumbers(), 4))
        random.seed(seed)
        return site.rows(30), random.random()

    assert read(1)[0] == read(2)[0]
    assert read(1)[1] == random.Random(1).random()


def test_passes_of_different_lengths__lose_and_repeat_nothing() -> None:
    class Growing(IterableDataset):
        passes = 0

        def __iter__(self) -> Iterator[int]:
            self.passes += 1
            return iter(range(100 * self.passes, 100 * self.passes + [30, 2, 70][self.passes % 3]))

    plain = Growing()
    assert Site(Fleet(), lambda: DataLoader(Growing(), 1)).rows(204) == [row for _ in range(6) for row in plain]


class Diverging(IterableDataset):
    def __init__(self, offset: int) -> None:
        self.offset = offset

    def __iter__(self) -> Iterator[int]:
        return (row + self.offset * (row >= 200) for row in count())


@pytest.mark.parametrize("steps", [(1, 1), (5, 1), (1, 5)], ids=["equal", "older is faster", "newer is faster"])
def test_streams_that_differ_only_later__stop_the_newer_site(steps: tuple[int, int]) -> None:
    fleet = Fleet(2)
    older, newer = (Site(fleet, lambda offset=offset: DataLoader(Diverging(offset), 1)) for offset in (0, 10**6))

    def train_both() -> None:
        for _ in range(400):
            older.rows(steps[0])
            newer.rows(steps[1])

    with pytest.raises(ConfigError, match=r'learner s1 has other batches than that of learner s0 by batch.*by="seed"'):
        train_both()
    assert max(older.rows(100)) < 10**6


def test_a_long_skip__says_how_long_it_takes__and_names_the_shortcuts(monkeypatch, caplog) -> None:
    fleet = Fleet()
    site_with(fleet).rows(1000)
    monkeypatch.setattr(numbered_stream, "time", SimpleNamespace(monotonic=count(0, 0.5).__next__))
    late = site_with(fleet)
    skipped = late.rows()[0] // 4
    [warning] = caplog.messages
    assert warning.startswith(f"skipping {skipped:,} batches that the run has read takes about 8 min")
    assert "--divide-by rows" in warning
    assert 'by="seed"' in warning


def test_a_lease_behind_the_iterators__goes_to_the_next_site_that_starts() -> None:
    fleet = Fleet(2)
    first, second = site_with(fleet), site_with(fleet)
    rows = [row for _ in range(200) for site in (first, second) for row in site.rows()]
    second.stop()
    rows += first.rows(200)
    rows += site_with(fleet).rows(50)
    assert len(set(rows)) == len(rows)
    assert set(range(2000)) <= set(rows)


@pytest.mark.parametrize(
    ("first", "second"),
    [("rows", "stream"), ("rows", "files"), ("files", "stream"), ("files", "rows"), ("stream", "list")],
)
def test_a_loader_that_a_later_epoch_switches_to__is_divided(first: str, second: str) -> None:
    def loader_of(kind: str) -> Any:
        return {
            "rows": lambda: DataLoader(range(100_000), 4),
            "stream": lambda: DataLoader(Numbers(), 4),
            "files": lambda: LOADERS["indexable stream"](Place()),
            "list": lambda: [[row] for row in range(5000)],
        }[kind]()

    fleet = Fleet(2, epochs=2)
    fleet.by = "rows" if first == "files" else None
    sites = [Site(fleet, lambda: loader_of(first)) for _ in range(2)]
    fleet.by = "rows" if second == "files" else None
    for site in sites:
        site.rows(3)
        site.read(lambda: loader_of(second))
    rows = [row for _ in range(30) for site in sites for row in site.rows()]
    assert len(set(rows)) == len(rows)


def test_a_stream_after_a_data_set__gets_leases_of_its_own_size() -> None:
    fleet = Fleet(2)
    sites = [Site(fleet, lambda: DataLoader(range(100_000), 256)) for _ in range(2)]
    for site in sites:
        site.rows(5)
        site.read(lambda: DataLoader(Rows(), 1))
    rows = [row for _ in range(30) for site in sites for row in site.rows()]
    assert len(set(rows)) == len(rows)


def test_a_refusal_after_the_first_wait__stops_the_site() -> None:
    fleet = Fleet()
    site_with(fleet).rows(30)
    late = site_with(fleet, 500)
    late.is_online = False
    late.step()
    late.is_online = True
    with pytest.raises(ConfigError, match="begins with other batches"):
        late.rows(10)


@pytest.mark.parametrize("sources", [(), (Source.of_dataset(0, DataSet(1000)),)], ids=["known", "listed"])
def test_two_wants_for_one_data_set__are_a_protocol_fault(sources: tuple[Source, ...]) -> None:
    fleet = Fleet()
    site = Site(fleet, lambda: DataLoader(range(1000), 4))
    site.step()
    leases_before = fleet.bench.written(LeaseLine)
    fleet.bench.receive_from(site.name, DataRequest(9, (LeaseRequest(0, wanted_rows=4),) * 2, sources=sources))
    assert fleet.bench.written(LeaseLine) == leases_before
    assert "more than one lease" in str(fleet.bench.written(SessionEndLine))


@pytest.mark.parametrize(("kind", "argument"), [("indexable stream", 'by="rows"'), ("reseeded stream", 'by="seed"')])
def test_a_site_without_the_runs_shortcut__is_refused__with_its_name(kind: str, argument: str) -> None:
    fleet = Fleet()
    first = site_of_kind(fleet, kind)
    first.rows(30)
    report_draw(first, first.leader.usage.draw, 0.1)
    first.counters = fleet.bench.counters(1)
    first.stop()
    fleet.by = None
    with pytest.raises(ConfigError, match=argument):
        Site(fleet, lambda: LOADERS[kind](Place())).step()


def test_unequal_ranks__are_refused__and_the_remedy_works() -> None:
    def start(ranks: int) -> Site:
        return Site(fleet, (LOADERS["indexable stream"](Place(rank, ranks)) for rank in range(ranks)).__next__, ranks)

    fleet = Fleet(2)
    first = start(ranks=2)
    first.step()
    with pytest.raises(ConfigError, match='by="rows"'):
        start(ranks=1).step()
    fleet.by = "rows"
    with pytest.raises(ConfigError, match="--new-recipe"):
        start(ranks=1).step()
    first.stop()
    fleet.confirm_data()
    rows = start(ranks=2).rows(100) + start(ranks=1).rows(100)
    assert len(set(rows)) == len(rows)


def test_a_second_stream__may_have_its_own_batch_size__but_the_same_at_all_sites() -> None:
    fleet = Fleet(2)
    first, second = site_with(fleet), site_with(fleet)
    first.rows(5)
    second.rows(5)
    first.read(lambda: DataLoader(Numbers(10**6), 8))
    first.rows(5)
    second.read(lambda: DataLoader(Numbers(10**6), 2))
    with pytest.raises(ConfigError, match=r"batch_size=2, but the run with .*batch_size=8"):
        second.step()


def test_a_stream_of_another_length__is_refused() -> None:
    class Shorter(Stream):
        def __len__(self) -> int:
            return 400

    fleet = Fleet(2)
    Site(fleet, lambda: DataLoader(Stream(Place()), 4)).step()
    with pytest.raises(ConfigError, match="has 100 batches, but the run's has 1,800"):
        Site(fleet, lambda: DataLoader(Shorter(Place()), 4)).step()


def test_a_stream_over_atoll_files__uses_the_scripts_random_numbers() -> None:
    class Masks(IterableDataset):
        def __iter__(self) -> Iterator[int]:
            return (random.randrange(10**9) for _ in atoll.files(range(100)))

    def read(seed: int) -> list[int]:
        random.seed(seed)
        return Site(Fleet(), lambda: DataLoader(Masks(), 1)).rows(5)

    assert set(read(1)[1:]).isdisjoint(read(2))


def test_after_an_outage__only_the_unleased_batches_repeat() -> None:
    fleet = Fleet(2)
    first, second = (Site(fleet, lambda: DataLoader(Numbers(), 1)) for _ in range(2))
    rows = first.rows(5) + second.rows(5)
    first.is_online = False
    rows += first.rows(60)
    first.is_online = True
    for _ in range(300):
        rows += first.rows() + second.rows()
    assert 0 < len(rows) - len(set(rows)) <= first.leader.requests.unleased_samples


def report_draw(site: Site, draw: Draw | None, passes: float) -> None:
    bench = site.fleet.bench
    bench.receive_from(site.name, Report(bench.counters(1), passes=passes, draw=draw))


def test_streams_of_different_lengths__do_not_repeat_each_other() -> None:
    fleet = Fleet(2)
    for seed, rows in enumerate([1000, 3000]):
        report_draw(site_with(fleet), Draw(rows, seed, stream_ranks=1), 0.4)
    assert not fleet.problems


@pytest.mark.parametrize("last_draw", [Draw(1000, 1), None])
def test_repeats__become_a_past_problem__when_the_learners_have_one_order(last_draw: Draw | None) -> None:
    fleet = Fleet(2)
    first, second = site_with(fleet), site_with(fleet)
    report_draw(first, Draw(1000, 1), 0.2)
    report_draw(second, Draw(1000, 2), 0.2)
    assert [problem.is_past for problem in fleet.problems] == [False]
    report_draw(second, last_draw, 0.4)
    [problem] = fleet.problems
    assert problem.is_past
    assert ("10%" if last_draw is None else "13%") in problem.cause


@pytest.mark.parametrize(("step", "is_same"), [(1, False), (37, True)], ids=["counter", "id"])
def test_an_equal_field__shows_that_floats_are_only_augmented__unless_it_counts_up(step: int, is_same: bool) -> None:
    class Unseeded(IterableDataset):
        def __iter__(self) -> Iterator[dict[str, Any]]:
            return ({"row": index * step % 101, "noise": random.SystemRandom().gauss()} for index in count())

    fleet = Fleet(2)
    first, second = (Site(fleet, lambda: DataLoader(Unseeded(), 4)) for _ in range(2))
    first.step()
    with contextlib.nullcontext() if is_same else pytest.raises(ConfigError, match='by="seed"'):
        second.rows(100)


def test_a_stream_with_its_own_generator__repeats_nothing() -> None:
    class Windows(IterableDataset):
        def __init__(self) -> None:
            self.rng = random.Random(0)

        def __iter__(self) -> Iterator[int]:
            return (self.rng.randrange(10**12) for _ in range(640))

    assert len(set(Site(Fleet(), lambda: DataLoader(Windows(), 32)).rows(400))) == 400 * 32


def test_rows_that_a_stream_holds_out__are_never_trained_on() -> None:
    class HoldsOut(IterableDataset):
        def __len__(self) -> int:
            return 3232

        def __getitem__(self, row: int) -> int:
            return range(3232)[row]

        def __iter__(self) -> Iterator[int]:
            return (self[row] for row in range(3232) if row % 50)

    assert all(row % 50 for row in Site(Fleet(), lambda: DataLoader(HoldsOut(), 32)).rows(101))
