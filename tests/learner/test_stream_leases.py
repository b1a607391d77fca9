"""Learners divide the files of a stream, with the syncer's own ledger, in virtual time."""

from __future__ import annotations

import heapq
import io
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import webdataset
from hypothesis import example, given
from hypothesis import strategies as st
from torch.utils.data import DataLoader

from atoll.errors import ConfigError
from atoll.learner.data import stream_leases
from atoll.learner.data.leases import Leases
from atoll.learner.data.stream_leases import Piece, rescaled, share_of
from atoll.learner.pytorch.data.order import DataOrder
from atoll.learner.pytorch.data.stream_files import files_of
from atoll.protocol.messages import RowsGranted, SessionId
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import DataLine, DataReadLine, DataReturnLine

SHARDS, SAMPLES, BATCH = 24, 9600, 16


class Learner(Leases):
    """A learner whose requests are answered one step later."""

    run_id, rank = "r", 0

    def __init__(self, fleet: Fleet, loader: Any) -> None:
        super().__init__()
        self.fleet, self.session, self.answer = fleet, SessionId("a", len(fleet.learners)), None
        order = DataOrder(self, seed=lambda: self.session.generation, epochs=lambda: fleet.epochs)
        self.batches = order.batches(loader, by_epoch=True)

    def wait_for_rows(self) -> None:
        self.exchange()
        self.exchange()

    def wait_for_lease(self) -> None:
        if self.rows.is_exhausted:
            self.wait_for_rows()

    def exchange(self) -> None:
        ledger = self.fleet.ledger
        if self.answer is not None:
            self.granted(self.answer)
        self.answer = None
        ledger.feed(DataReadLine(0, self.session, self.rows.read_by_all))
        if request := self.rows.request(0):
            ledger.use(request.dataset_rows)
            ranges = ledger.offer(request.wanted, request.least, self.fleet.size, int(self.fleet.epochs * ledger.rows))
            ledger.feed(DataLine(0, self.session, request.number, request.dataset_rows, ranges))
            self.answer = RowsGranted(request.number, ranges)

    def step(self) -> list[int]:
        batch = next(self.batches)
        self.steps += 1
        self.rows.stepped(self.drawn, self.steps * 10**9)
        self.fleet.passes += self.take_passes()
        self.exchange()
        return [int(row) for row in (batch["row"] if isinstance(batch, dict) else batch)]


class Fleet:
    def __init__(self, make: Callable[[], Any], epochs: float = 1.0) -> None:
        self.make, self.epochs, self.ledger = make, epochs, DataLedger()
        self.learners: list[Learner] = []
        self.passes, self.size = 0.0, 0

    def train(self, lives: list[tuple[int, int, float]]) -> Counter[int]:
        """Return how often each row was trained on. lives: start, duration of a step, and death of each session."""
        due, rows, running = [(start, index) for index, (start, *_) in enumerate(lives)], Counter(), {}
        heapq.heapify(due)
        self.size = sum(not start for start, *_ in lives)
        while self.passes < self.epochs - 1e-9:
            now, index = heapq.heappop(due)
            if index not in running:
                self.learners.append(running.setdefault(index, Learner(self, self.make())))
            if now >= lives[index][2]:
                self.ledger.feed(DataReturnLine(0, running[index].session, 2**60))
                continue
            rows.update(running[index].step())
            heapq.heappush(due, (now + lives[index][1], index))
        return rows


LIVES = {
    "one": [(0, 1, np.inf)],
    "three": [(0, 1, np.inf)] * 3,
    "unequal": [(0, 1, np.inf), (0, 2, np.inf), (0, 3, np.inf)],
    "late": [(0, 1, np.inf), (0, 1, np.inf), (110, 1, np.inf)],
    "killed": [(0, 1, np.inf), (0, 1, np.inf), (0, 1, 63), (90, 1, np.inf)],
}


@pytest.fixture(scope="module")
def tars(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    files = [str(tmp_path_factory.getbasetemp() / f"shard-{shard:02}.tar") for shard in range(SHARDS)]
    for file, rows in zip(files, np.array_split(np.arange(SAMPLES), SHARDS), strict=True):
        with webdataset.TarWriter(file) as writer:
            for row in rows.tolist():
                writer.write({"__key__": str(row), "cls": row})
    return files


@pytest.fixture(autouse=True)
def shards_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """WebDataset never closes its files, and the warnings about them would fail later tests."""
    for name in ("webdataset.cache", "webdataset.gopen"):
        monkeypatch.setattr(
            sys.modules[name], "open", lambda path, *_, **__: io.BytesIO(Path(path).read_bytes()), False
        )


def row_of(sample: dict[str, bytes]) -> int:
    return int(sample["cls"])


def web(tars: list[str], decode: Callable[[Any], int] = row_of) -> Any:
    return webdataset.WebDataset(tars, shardshuffle=100).shuffle(1000).map(decode)


def assert_divided(rows: Counter[int], samples: int = SAMPLES) -> None:
    covered, twice = len(rows) / samples, (rows.total() - len(rows)) / samples
    assert covered >= 0.99, (covered, twice)
    assert twice <= 0.05, (covered, twice)


@pytest.mark.parametrize("lives", [pytest.param(name, marks=[pytest.mark.slow] * (name != "killed")) for name in LIVES])
def test_webdataset__one_epoch_reads_each_sample_once__and_decodes_no_other(tars: list[str], lives: str) -> None:
    decoded = []
    dataset = web(tars, lambda sample: decoded.append(1) or row_of(sample)).with_length(SAMPLES, silent=True)
    assert_divided(rows := Fleet(lambda: DataLoader(dataset, BATCH)).train(LIVES[lives]))
    assert len(decoded) == pytest.approx(rows.total(), abs=BATCH)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda tars: DataLoader(web(tars), BATCH),
        lambda tars: DataLoader(web(tars), 30, drop_last=True),
        lambda tars: DataLoader(web(tars), BATCH, num_workers=2, persistent_workers=True),
        lambda tars: web(tars).batched(BATCH, collation_fn=list),
        lambda tars: webdataset.WebLoader(web(tars), batch_size=None, num_workers=1).batched(BATCH, collation_fn=list),
        lambda tars: DataLoader(
            webdataset.DataPipeline(
                webdataset.SimpleShardList(tars),
                webdataset.split_by_worker,
                webdataset.tarfile_to_samples(),
                webdataset.map(row_of),
            ),
            BATCH,
        ),
    ],
    ids=["no length", "drop_last", "workers", "no loader", "WebLoader", "pipeline"],
)
def test_webdataset__in_other_forms(tars: list[str], make: Callable[[list[str]], Any]) -> None:
    assert_divided(Fleet(lambda: make(tars)).train(LIVES["three"]))


def generate(parts: list[int], count: int) -> Iterator[dict[str, int]]:
    for part in parts:
        yield from ({"row": row} for row in range(part, SAMPLES, count))


@pytest.mark.slow
@pytest.mark.parametrize("lives", ["unequal", "killed"])
@pytest.mark.parametrize(("shards", "kind"), [(1, "files"), (7, "files"), (24, "generator"), (200, "generator")])
def test_hugging_face__one_epoch_reads_each_sample_once(shards, kind, lives, tmp_path: Path, monkeypatch) -> None:
    datasets, mapped = pytest.importorskip("datasets"), []
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)  # it would report each load to the hub
    if kind == "files":
        for part in range(shards):
            datasets.Dataset.from_list(list(generate([part], shards))).to_json(tmp_path / f"{part}.jsonl")
        stream = datasets.load_dataset(str(tmp_path), streaming=True, split="train")
    else:
        arguments = {"parts": list(range(shards)), "count": shards}
        stream = datasets.IterableDataset.from_generator(generate, gen_kwargs=arguments)
    stream = stream.map(lambda row: mapped.append(1) or row)
    rows = Fleet(lambda: DataLoader(stream.shuffle(), BATCH)).train(LIVES[lives])  # each learner has another seed
    assert_divided(rows)
    assert len(mapped) < 1.2 * rows.total(), "only shuffle buffers hold more"


@pytest.mark.slow
def test_hugging_face__with_workers__and_a_stream_that_skips_its_validation_rows() -> None:
    stream = pytest.importorskip("datasets").Dataset.from_dict({"row": range(SAMPLES)}).to_iterable_dataset(SHARDS)
    assert_divided(Fleet(lambda: DataLoader(stream.shuffle(), BATCH, num_workers=2)).train(LIVES["three"]))
    assert files_of(DataLoader(stream.filter(lambda _, index: index > 100, with_indices=True)), 0, 1) is None
    assert files_of(DataLoader(stream.skip(100)), 0, 1) is None


@pytest.mark.slow
def test_later_epochs__have_another_order__and_other_loops_read_everything(tars: list[str]) -> None:
    loader = DataLoader(web(tars), BATCH)
    rows = (fleet := Fleet(lambda: loader, epochs=2)).train(LIVES["three"])
    assert Counter(rows.values())[2] > 0.95 * SAMPLES
    sizes = [len(fleet.learners[0].step()) for _ in range(8)]
    assert sizes.count(BATCH) >= 6, "the stream goes on, and only the last batch of a lease is incomplete"
    assert sorted(int(row) for batch in loader for row in batch) == list(range(SAMPLES))


def test_ranks__divide_a_lease(tars: list[str]) -> None:
    pieces = [Piece(3, 0.5, 1.0), Piece(5, 0.0, 1.0)]
    shares = [[*files_of(web(tars), rank, 2).read(pieces, 0)] for rank in range(2)]
    assert sorted(shares[0] + shares[1]) == sorted(files_of(web(tars), 0, 1).read(pieces, 0))
    assert [len(share) for share in shares] == pytest.approx([300, 300], abs=3)


def test_a_last_batch__never_has_a_single_sample(tars: list[str]) -> None:
    batches = files_of(DataLoader(web(tars), 399), 0, 1).read([Piece(0, 0.0, 1.0)], 0)
    assert [len(batch) for batch in batches] == [399, 2]


def test_long_leases__lose_nothing__and_short_sessions_make_progress(tars: list[str], monkeypatch) -> None:
    monkeypatch.setattr(stream_leases, "LEASE_S", 0.0)
    fleet, rows = Fleet(lambda: None), set()
    for _ in range(3):
        fleet.learners.append(learner := Learner(fleet, DataLoader(web(tars).with_length(SAMPLES, True), BATCH)))
        rows.update(row for _ in range(3) for row in learner.step())
        fleet.ledger.feed(DataReturnLine(0, learner.session, 2**60))
    assert 3 <= fleet.ledger.read_once <= len(rows) * fleet.ledger.rows / SAMPLES


@pytest.mark.parametrize("ranks", [2, 3])
def test_ranks__get_equal_shares_of_unequal_files(tars: list[str], ranks: int) -> None:
    dataset, pieces = web(tars).select(lambda row: row < 440), [Piece(0, 0.0, 1.0), Piece(1, 0.0, 1.0)]
    sizes = [len([*files_of(dataset, rank, ranks).read(pieces, 0)]) for rank in range(ranks)]
    assert sizes == pytest.approx([440 / ranks] * ranks, abs=3)


@pytest.mark.slow
def test_a_rank_that_lags__keeps_its_units_unread__and_stops_further_leases(tars: list[str]) -> None:
    learner = Learner(fleet := Fleet(lambda: None), DataLoader(web(tars), BATCH))
    learner.rows.slowest = 1
    for _ in range(150):
        learner.step()
    assert fleet.ledger.read_once == 1
    assert fleet.ledger.next <= 64


@pytest.mark.parametrize("stage", [("with_epoch", 100), ("repeat",), ("slice", 8000)], ids=lambda stage: stage[0])
def test_a_shuffled_stream_that_cannot_be_leased__differs_between_learners(tars: list[str], stage: tuple) -> None:
    fleet, shards = Fleet(lambda: None), set()
    for _ in range(3):
        dataset = webdataset.WebDataset(tars, shardshuffle=SHARDS, detshuffle=True, seed=0).map(row_of)
        fleet.learners.append(learner := Learner(fleet, DataLoader(getattr(dataset, stage[0])(*stage[1:]), BATCH)))
        shards.add(learner.step()[0] * SHARDS // SAMPLES)
    assert (len(shards), fleet.ledger.rows) == (3, 0)


@pytest.mark.slow
def test_a_tiny_stream__is_read_completely() -> None:
    stream = pytest.importorskip("datasets").Dataset.from_dict({"row": range(200)}).to_iterable_dataset(2)
    assert len(Fleet(lambda: DataLoader(stream, 8)).train(LIVES["three"])) >= 198


@pytest.mark.slow
def test_a_stream_without_samples__is_an_error(tars: list[str]) -> None:
    with pytest.raises(ConfigError, match="no batches"):
        Learner(Fleet(lambda: None), DataLoader(web(tars[:1]).select(lambda _: False))).step()


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(1, 6)), min_size=1, max_size=5), st.integers(1, 9))
@example([(2, 1), (0, 1)], 2)
def test_shares__hold_each_sample_once(parts: list[tuple[int, int]], readers: int) -> None:
    pieces = [Piece(shard, start / 11, (start + size) / 11) for shard, (start, size) in enumerate(parts)]

    def samples(found: list[Piece]) -> list[tuple[int, int]]:
        return sorted(
            (piece.file, int(index)) for piece in found for index in np.flatnonzero(piece.holds(np.arange(99)))
        )

    assert samples([piece for reader in range(readers) for piece in share_of(pieces, reader, readers)]) == samples(
        pieces
    )


@pytest.mark.slow
def test_ranks_in_lockstep__cover_an_epoch__although_their_shares_differ(tars: list[str]) -> None:
    fleet, rows, followers = Fleet(lambda: None), Counter(), [Leases() for _ in range(3)]
    leader = Learner(fleet, DataLoader(web(tars), 4))
    ranks = [leader, *followers]
    leader.granted = lambda answer: [each.rows.granted(answer) for each in ranks]
    leader.wait_for_lease = lambda: None
    for number, rank in enumerate(ranks):
        rank.run_id, rank.rank, rank.ranks = "r", number, len(ranks)
    loops = [DataOrder(each, seed=int).batches(DataLoader(web(tars), 4)) for each in followers]
    while fleet.passes < 1 - 1e-9:
        rows.update([*leader.step(), *(int(row) for loop in loops for row in next(loop))])
        leader.rows.slowest = min(each.rows.read.leased for each in followers)
    assert_divided(rows)


@pytest.mark.slow
@pytest.mark.parametrize(("shuffled", "workers"), [("mix", 0), ("mix", 2), ("sources", 0), ("nothing", 0)])
@pytest.mark.parametrize(("share", "small"), [(0.25, SAMPLES // 4), (0.2, 20)])
def test_a_mix_of_streams__is_divided__and_keeps_its_weights(shuffled, workers, share, small) -> None:
    datasets = pytest.importorskip("datasets")

    def make() -> DataLoader:
        rows = {5: range(small), 12: range(small, SAMPLES)}
        sources = [datasets.Dataset.from_dict({"row": each}).to_iterable_dataset(n) for n, each in rows.items()]
        sources = [each.shuffle() if shuffled == "sources" else each for each in sources]
        mix = datasets.interleave_datasets(sources, [share, 1 - share], seed=0)
        return DataLoader(mix.shuffle() if shuffled == "mix" else mix, BATCH, num_workers=workers)

    rows = Fleet(make, epochs=0.3).train(LIVES["three"])
    assert np.mean([row < small for row in rows.elements()]) == pytest.approx(share, abs=0.04)
    assert sum(count > 1 for row, count in rows.items() if row >= small) < 0.03 * len(rows)
    assert len(rows) > min(0.97 * rows.total(), small + 0.29 * (SAMPLES - small))


@given(st.integers(1, 9), st.integers(1, 9), st.integers(1, 5))
def test_the_pieces_of_a_mix__hold_each_sample_of_a_source_once(total: int, files: int, parts: int) -> None:
    units = [Piece(file, part / parts, (part + 1) / parts) for file in range(total) for part in range(parts)]
    counts = np.zeros((files, 50), int)
    for piece in (each for unit in units for each in rescaled([unit], total, files)):
        counts[piece.file] += piece.holds(np.arange(50))
    assert (counts == 1).all()


def test_files_in_another_order__have_another_checksum(tars: list[str]) -> None:
    lists = tars, [f"/elsewhere{each}" for each in tars], tars[::-1]
    first, moved, reordered = (files_of(webdataset.WebDataset(each, shardshuffle=False), 0, 1).order for each in lists)
    assert first == moved != reordered
