"""Learners divide the files of a stream, with the syncer's own ledger, in virtual time."""

from __future__ import annotations

import io
import itertools
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import webdataset
from torch.utils.data import DataLoader

from atoll.errors import ConfigError
from atoll.learner.data import site_data
from atoll.learner.data.leases import ReaderSetup
from atoll.learner.pytorch.data.hub_source import CHUNK_ROWS
from atoll.learner.pytorch.data.stream_files import files_of
from tests.support.data_fleet import SESSION_PLANS, Fleet, Site

SHARDS = 24
SAMPLES = 9600
BATCH = 16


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


def epoch_of(make: Callable[[], Any], lives: str = "three", epochs: float = 1, **site: int) -> Counter[int]:
    return Fleet(sum(not start for start, *_ in SESSION_PLANS[lives]), epochs).train(make, SESSION_PLANS[lives], **site)


def assert_divided(rows: Counter[int], samples: int = SAMPLES) -> None:
    covered = len(rows) / samples
    twice = (rows.total() - len(rows)) / samples
    assert covered >= 0.99, (covered, twice)
    assert twice <= 0.05, (covered, twice)


@pytest.mark.parametrize(
    "lives", [pytest.param(name, marks=[pytest.mark.slow] * (name != "killed")) for name in SESSION_PLANS]
)
def test_webdataset__one_epoch_reads_each_sample_once__and_decodes_no_other(tars: list[str], lives: str) -> None:
    decoded = []
    dataset = web(tars, lambda sample: decoded.append(1) or row_of(sample)).with_length(SAMPLES, silent=True)
    assert_divided(rows := epoch_of(lambda: DataLoader(dataset, BATCH), lives))
    assert len(decoded) == pytest.approx(rows.total(), abs=BATCH)


@pytest.mark.slow
@pytest.mark.parametrize("killed_at", [5, 30, 53, 63, 85, 120])
def test_a_kill__costs_a_small_epoch_no_more_than_a_run_without_one(tars: list[str], killed_at: int) -> None:
    dataset = web(tars).with_length(SAMPLES, silent=True)
    plans = [*SESSION_PLANS["one"] * 2, (0, 1, killed_at), (killed_at + 27, 1, np.inf)]
    assert_divided(Fleet(3, epochs=1).train(lambda: DataLoader(dataset, BATCH), plans))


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
    assert_divided(epoch_of(lambda: make(tars)))


def generate(parts: list[int], count: int) -> Iterator[dict[str, int]]:
    for part in parts:
        yield from ({"row": row} for row in range(part, SAMPLES, count))


@pytest.mark.slow
@pytest.mark.parametrize("lives", ["unequal", "killed"])
@pytest.mark.parametrize(("shards", "kind"), [(1, "files"), (7, "files"), (24, "generator"), (200, "generator")])
def test_hugging_face__one_epoch_reads_each_sample_once(shards, kind, lives, tmp_path: Path, monkeypatch) -> None:
    datasets = pytest.importorskip("datasets")
    mapped = []
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)  # it would report each load to the hub
    if kind == "files":
        for part in range(shards):
            datasets.Dataset.from_list(list(generate([part], shards))).to_json(tmp_path / f"{part}.jsonl")
        stream = datasets.load_dataset(str(tmp_path), streaming=True, split="train")
    else:
        arguments = {"parts": list(range(shards)), "count": shards}
        stream = datasets.IterableDataset.from_generator(generate, gen_kwargs=arguments)
    stream = stream.map(lambda row: mapped.append(1) or row)
    rows = epoch_of(lambda: DataLoader(stream.shuffle(), BATCH), lives)  # each learner has another seed
    assert_divided(rows)
    assert len(mapped) < 1.2 * rows.total(), "only shuffle buffers hold more"


@pytest.mark.slow
def test_hugging_face__with_workers__and_a_stream_that_skips_its_validation_rows() -> None:
    stream = pytest.importorskip("datasets").Dataset.from_dict({"row": range(SAMPLES)}).to_iterable_dataset(SHARDS)
    assert_divided(epoch_of(lambda: DataLoader(stream.shuffle(), BATCH, num_workers=2)))
    assert files_of(DataLoader(stream.filter(lambda _, index: index > 100, with_indices=True)), ReaderSetup()) is None
    assert files_of(DataLoader(stream.skip(100)), ReaderSetup()) is None


@pytest.mark.slow
def test_later_epochs__have_another_order__and_other_loops_read_everything(tars: list[str]) -> None:
    loader = DataLoader(web(tars), BATCH)
    rows = (fleet := Fleet(3, epochs=2)).train(lambda: loader, SESSION_PLANS["three"])
    assert Counter(rows.values())[2] > 0.95 * SAMPLES
    assert len(Site(fleet, lambda: loader).rows(8)) == 8 * BATCH, "the stream goes on, and no batch is incomplete"
    assert sorted(int(row) for batch in loader for row in batch) == list(range(SAMPLES))


@pytest.mark.parametrize("by_epoch", [False, True])
def test_a_second_loader_by_seed__leaves_the_training_stream_alone(tars: list[str], by_epoch: bool) -> None:
    site = Site(Fleet(epochs=by_epoch), lambda: DataLoader(web(tars), BATCH))
    rows = site.rows(3)
    second = site.orders[0].batches(DataLoader(range(32), BATCH), by_epoch=by_epoch, by="seed")
    assert sorted(int(row) for batch in itertools.islice(second, 2) for row in batch) == list(range(32))
    second.close()
    assert len(set(rows + site.rows(3))) == 6 * BATCH


def test_short_sessions__make_progress(tars: list[str]) -> None:
    fleet = Fleet(epochs=1)
    rows = []
    for _ in range(3):
        rows += (site := Site(fleet, lambda: DataLoader(web(tars), BATCH))).rows(3)
        site.kill()
    assert 3 / 384 <= fleet.passes <= len(set(rows)) / SAMPLES


@pytest.mark.parametrize("stage", [("with_epoch", 100), ("repeat",), ("slice", 8000)], ids=lambda stage: stage[0])
def test_a_shuffled_stream_that_cannot_be_leased__needs_seeds__and_then_differs_between_learners(
    tars: list[str], stage: tuple
) -> None:
    def make() -> DataLoader:
        dataset = webdataset.WebDataset(tars, shardshuffle=SHARDS, detshuffle=True, seed=0).map(row_of)
        return DataLoader(getattr(dataset, stage[0])(*stage[1:]), BATCH)

    with pytest.raises(ConfigError, match=r'cannot divide this shuffled WebDataset.*by="seed"'):
        Site(Fleet(), make).step()
    fleet = Fleet(3)
    fleet.by = "seed"
    shards = {Site(fleet, make).rows()[0] * SHARDS // SAMPLES for _ in range(3)}
    assert (len(shards), fleet.bench.core._ctx.data.catalog) == (3, {})


@pytest.mark.slow
def test_a_spawned_worker__gets_its_leases(tars: list[str]) -> None:
    site = Site(Fleet(), lambda: DataLoader(web(tars), BATCH, num_workers=1, multiprocessing_context="spawn"))
    assert len(set(site.rows(40))) == 40 * BATCH
    site.kill()


@pytest.mark.slow
def test_a_tiny_stream__is_read_completely() -> None:
    stream = pytest.importorskip("datasets").Dataset.from_dict({"row": range(200)}).to_iterable_dataset(2)
    assert len(epoch_of(lambda: DataLoader(stream, 8))) >= 198


@pytest.mark.slow
def test_a_stream_without_samples__is_an_error(tars: list[str]) -> None:
    with pytest.raises(ConfigError, match="no batches"):
        Site(Fleet(), lambda: DataLoader(web(tars[:1]).select(lambda _: False))).step()


@pytest.mark.slow
def test_ranks_in_lockstep__cover_an_epoch(tars: list[str]) -> None:
    assert_divided(epoch_of(lambda: DataLoader(web(tars), 4), "one", ranks=4))


def late_row_of(delay_s: float, sample: dict) -> int:
    time.sleep(delay_s)
    return row_of(sample)


@pytest.mark.slow
def test_ranks_that_share_batches__agree__although_their_workers_race_with_late_leases(tars, monkeypatch) -> None:
    monkeypatch.setattr("atoll.learner.machine.lease_requests.REPEAT_NS", 0)
    monkeypatch.setattr("atoll.learner.machine.lease_requests.UNREACHABLE_NS", 10**8)
    delays_s = itertools.cycle([0, 0.0005])

    def make() -> DataLoader:
        dataset = webdataset.WebDataset(tars, shardshuffle=False).map(partial(late_row_of, next(delays_s)))
        return DataLoader(dataset, BATCH, num_workers=2, prefetch_factor=4)

    site = Site(Fleet(epochs=1), make, peers=2)
    for step in range(300):
        site.is_online = step % 50 < 10
        first, second = site.step()
        assert first.tolist() == second.tolist()
    site.kill()


def hub_stream(rows: range, files: int) -> Any:
    return pytest.importorskip("datasets").Dataset.from_dict({"row": rows}).to_iterable_dataset(files)


def mix(small: int, large: int, share: float, shuffled: str = "nothing", workers: int = 0) -> DataLoader:
    sources = [hub_stream(range(small), 5), hub_stream(range(small, small + large), 12)]
    sources = [each.shuffle() if shuffled == "sources" else each for each in sources]
    both = pytest.importorskip("datasets").interleave_datasets(sources, [share, 1 - share], seed=0)
    return DataLoader(both.shuffle() if shuffled == "mix" else both, BATCH, num_workers=workers)


@pytest.mark.slow
@pytest.mark.parametrize(("shuffled", "workers"), [("mix", 0), ("mix", 2), ("sources", 0), ("nothing", 0)])
@pytest.mark.parametrize(("share", "small"), [(0.25, SAMPLES // 4), (0.2, 20), (0.6, 1500)])
def test_a_mix_of_streams__keeps_its_weights__and_repeats_no_source_early(shuffled, workers, share, small) -> None:
    fleet = Fleet(3)
    sites = [Site(fleet, partial(mix, small, 60_000, share, shuffled, workers)) for _ in range(3)]
    rows = Counter(row for _ in range(120) for site in sites for row in site.rows())
    assert np.mean([row < small for row in rows.elements()]) == pytest.approx(share, abs=0.02)
    large = [count for row, count in rows.items() if row >= small]
    assert len(large) > 0.99 * sum(large)
    for site in sites:
        site.kill()


@pytest.mark.slow
@pytest.mark.parametrize("shuffled", ["sources", "mix"])
@pytest.mark.parametrize("steps", [170, 200, 215, 235])
def test_a_kill__costs_about_one_shuffle_buffer(shuffled: str, steps: int, monkeypatch) -> None:
    monkeypatch.setattr("atoll.learner.data.file_feeds.OFFSETS_EVERY_SHARE", 0)
    fleet = Fleet()
    size = 40_000
    buffer = 2000
    rows = Counter[int]()

    def make() -> DataLoader:
        datasets = pytest.importorskip("datasets")
        shuffle = partial(datasets.IterableDataset.shuffle, buffer_size=buffer, max_buffer_input_shards=1)
        sources = [hub_stream(range(first, first + size // 2), 4) for first in (0, size // 2)]
        sources = [shuffle(each, buffer_size=buffer // 2) if shuffled == "sources" else each for each in sources]
        both = datasets.interleave_datasets(sources, [0.5, 0.5], seed=0)
        return DataLoader(shuffle(both) if shuffled == "mix" else both, BATCH)

    rows.update(before := (site := Site(fleet, make)).rows(steps))
    site.kill()
    rows.update(Site(fleet, make).rows(1600))
    opened = {row * 8 // size for row in before}
    repeated = rows.total() - len(rows)
    skipped = sum(row * 8 // size in opened for row in range(size) if not rows[row])
    print(f"a buffer of {buffer} rows after the {shuffled}: {repeated} repeated, {skipped} skipped")
    assert repeated == 0
    assert skipped <= buffer


@pytest.mark.slow
@pytest.mark.parametrize("steps", [130, 145, 160])
def test_a_stop__skips_little_more_than_the_buffer_of_a_shuffle_over_many_files(steps: int) -> None:
    size = 40_000
    stream = hub_stream(range(size), 40)
    site = Site(fleet := Fleet(), lambda: DataLoader(stream.shuffle(buffer_size=1000), BATCH))
    before = site.rows(steps)
    site.stop()
    after = Site(fleet, lambda: DataLoader(stream.shuffle(buffer_size=1000), 100)).rows(200)
    opened = {row // 1000 for row in before}
    trained = [row for row in before + after if row // 1000 in opened]
    assert len(trained) == len(set(trained))
    assert 1000 * len(opened) - len(trained) <= 1000 + 10 * 3 * CHUNK_ROWS, "ten files are read three chunks ahead"


@pytest.mark.slow
def test_a_mix_that_takes_many_rows_at_once__gets_its_leases_in_time() -> None:
    sources = [hub_stream(range(first, first + 35_000), 8) for first in (0, 35_000)]
    both = pytest.importorskip("datasets").interleave_datasets(sources, [0.5, 0.5], seed=0)
    rows = Site(Fleet(), lambda: DataLoader(both.shuffle(max_buffer_input_shards=1), BATCH), ranks=2).rows(1000)
    assert len(set(rows)) > 0.99 * len(rows)


@pytest.mark.slow
def test_a_mix__ends_its_epoch_with_the_source_that_weighs_most() -> None:
    rows = epoch_of(partial(mix, 2400, 7200, 0.25))
    assert_divided(Counter({row: count for row, count in rows.items() if row >= 2400}), 7200)


@pytest.mark.slow
def test_sources_with_the_same_file_names__have_their_own_positions(tmp_path: Path, monkeypatch) -> None:
    datasets = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_UPDATE_DOWNLOAD_COUNTS", False)

    def stream(folder: str, first: int) -> DataLoader:
        (tmp_path / folder).mkdir(exist_ok=True)
        for part in range(4):
            rows = range(first + 800 * part, first + 800 * (part + 1))
            (tmp_path / folder / f"{part}.jsonl").write_text("".join(f'{{"row": {row}}}\n' for row in rows))
        return DataLoader(datasets.load_dataset(str(tmp_path / folder), streaming=True, split="train"), BATCH)

    monkeypatch.setattr(site_data.time, "monotonic", itertools.count(0, 0.1).__next__)
    monkeypatch.setattr("atoll.learner.data.file_feeds.OFFSETS_EVERY_SHARE", 0)
    site = Site(fleet := Fleet(), partial(stream, "web", 0))
    rows = site.rows(70)
    site.read(partial(stream, "books", 10_000))
    assert site.rows(70) == list(range(10_000, 10_000 + 70 * BATCH))
    site.read(partial(stream, "a copy of web", 0))
    rows += site.rows(70)
    assert len(set(rows)) == max(rows) + 1 >= 137 * BATCH
    assert ["new source of 4 files" in each for each in fleet.notices] == [True]
