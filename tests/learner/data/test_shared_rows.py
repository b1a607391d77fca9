"""Sharing a data set, as the training loop sees it."""

from __future__ import annotations

from itertools import islice
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader

import atoll
from atoll.errors import ConfigError
from atoll.learner.data.leases import LeasedData
from atoll.learner.data.permutation import rows_at
from atoll.learner.machine.shared_rows import REPEAT_NS, SharedRows
from atoll.protocol.messages import NO_ROWS, RowRange, RowsGranted, RowsRead
from tests.support.fixed_leases import ROWS, STEP_NS, Reader


@given(st.integers(1, 3000), st.integers(0, 2))
def test_permutation__has_every_row_once__and_another_order_in_each_epoch(rows: int, epoch: int) -> None:
    found = rows_at(epoch * rows, (epoch + 1) * rows, rows, "r")
    assert sorted(found) == list(range(rows))
    assert rows < 20 or (found != rows_at((epoch + 1) * rows, (epoch + 2) * rows, rows, "r")).any()
    middle = epoch * rows + rows // 2
    across = rows_at(middle, middle + rows, rows, "r")
    assert (across[: rows - rows // 2] == found[rows // 2 :]).all(), "the same, whichever part is asked for"


def atoll_sampler(reader: Reader, rows: int = ROWS) -> atoll.Sampler:
    own = atoll.Sampler(range(rows))
    # another test in this process may have used Accelerate
    own.leases = reader
    own.split_again = False
    return own


def loader_of(reader: Reader, **options: Any) -> DataLoader:
    return DataLoader(torch.arange(ROWS), batch_size=10, sampler=atoll_sampler(reader), **options)


@pytest.mark.parametrize("workers", [0, 2])
def test_read__is_what_the_loop_received__not_what_the_loader_holds_ready(workers: int) -> None:
    reader = Reader()
    seen = []
    for batch in islice(loader_of(reader, num_workers=workers), 20):
        seen += batch.tolist()
        reader.step()
    assert seen == rows_at(0, 200, ROWS, "r").tolist()
    assert reader.rows.read == RowsRead(200, 0)
    assert reader.drawn == 200 + 2 * 10 * workers
    again = next(iter(loader_of(reader, num_workers=workers)))
    assert again.tolist() == rows_at(200, 210, ROWS, "r").tolist(), "a new pass goes on where the loop was"


def test_read__behind_a_loader_that_looks_one_batch_ahead__as_accelerate_does() -> None:
    reader = Reader()
    batches = iter(loader_of(reader))
    held = next(batches)
    for batch in islice(batches, 12):
        received = held
        held = batch
        reader.step()
    assert reader.rows.read == RowsRead(120, 0)
    assert received.tolist() == rows_at(110, 120, ROWS, "r").tolist()


def test_read__with_several_batches_for_each_step() -> None:
    reader = Reader()
    for number, _ in enumerate(islice(loader_of(reader, num_workers=2), 30)):
        if number % 3 == 2:
            reader.step()
    assert reader.rows.read == RowsRead(300, 0)


def test_without_a_lease__it_reads_on_far_from_the_others__until_a_new_one_comes() -> None:
    reader = Reader(leased=100)
    batches = iter(loader_of(reader))
    seen = []
    for _ in range(15):
        seen += next(batches).tolist()
        reader.step()
    assert seen[100:] == rows_at(500, 550, ROWS, "r").tolist(), "half an epoch from where the others are"
    assert reader.rows.read == RowsRead(100, 50)
    reader.rows.receive(RowsGranted(2, (RowRange(700, 900),)))
    assert next(batches).tolist() == rows_at(700, 710, ROWS, "r").tolist()
    reader.step()
    assert reader.rows.read == RowsRead(110, 50)


def test_ranks__divide_the_rows__and_get_the_same_number_of_batches() -> None:
    found = []
    for rank in range(3):
        reader = Reader(leased=125, rank=rank, ranks=3)
        batches = []
        for batch in islice(loader_of(reader), 6):
            batches += batch.tolist()
            reader.step()
        found.append(batches)
        assert reader.rows.read.leased + reader.rows.read.repeated == 180, "rank 0 reports the rows of all"
    order = np.stack(found, axis=1).reshape(-1)
    assert order[:125].tolist() == rows_at(0, 125, ROWS, "r").tolist()


def test_request__comes_before_the_rows_end__and_again_if_nobody_answers() -> None:
    rows = SharedRows()
    assert rows.request(0) is None, "this learner shares no data"
    rows.dataset_rows = ROWS
    rows.first_rows = 64
    first = rows.request(0)
    assert first is not None
    assert (first.number, first.wanted, first.least) == (1, 64, 1)
    assert rows.request(REPEAT_NS - 1) is None
    assert rows.request(REPEAT_NS) == first
    rows.receive(RowsGranted(1, (RowRange(0, 64),)))
    rows.receive(RowsGranted(1, (RowRange(0, 64),)))
    index = rows.begin_pass()
    for step in range(1, 5):
        index += 8
        assert rows.at(index - 1).stop == 64, "an answer that comes twice counts once"
        rows.record_step(index, step * STEP_NS)
    second = rows.request(5 * STEP_NS)
    assert second is not None
    assert (second.number, second.least, second.wanted) == (2, 40, 4800), "half a second and a minute of work"


def test_new_session__has_no_leases__and_what_is_left_counts_as_repeated() -> None:
    reader = Reader(leased=100)
    batches = iter(loader_of(reader))
    for _ in range(3):
        next(batches)
        reader.step()
    reader.rows.begin_session()
    assert reader.rows.read == NO_ROWS
    next(batches)
    reader.step()
    assert reader.rows.read == RowsRead(0, 10)
    asked = reader.rows.request(reader.now_ns)
    assert asked is not None
    assert asked.number == 1


def test_sampler__without_rows__says_so() -> None:
    with pytest.raises(ConfigError, match="has no rows"):
        atoll.Sampler([])


def test_sampler__of_a_data_set_that_others_do_not_have__raises_what_the_syncer_said() -> None:
    reader = Reader()
    reader.wait_for_rows = lambda: reader.rows.receive(RowsGranted(1, fault="a has 3 rows, b 4"))  # type: ignore
    with pytest.raises(ConfigError, match="a has 3 rows, b 4"):
        next(iter(loader_of(reader)))


def test_passes_of_one_step__do_not_repeat_the_same_batch() -> None:
    reader = Reader()
    seen = []
    loader = loader_of(reader)
    for _ in range(5):
        for batch in islice(loader, 2):  # each step accumulates two batches
            seen += batch.tolist()
        reader.step()
    assert seen == rows_at(0, 100, ROWS, "r").tolist()


def test_loader_that_prefetches_much_more_than_the_first_lease__starts_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    reader = Reader(leased=1)
    calls = []
    at = SharedRows.at
    monkeypatch.setattr(SharedRows, "at", lambda rows, index: calls.append(index) or at(rows, index))
    list(islice(atoll_sampler(reader), 50 * ROWS))
    assert len(calls) < 200


def test_two_passes_at_once__go_on_where_the_faster_one_is() -> None:
    reader = Reader()
    slow = iter(atoll_sampler(reader))
    fast = iter(atoll_sampler(reader))
    next(slow)
    for _ in range(300):
        list(islice(fast, 10))
        reader.step()
    assert len(list(islice(slow, 2 * ROWS))) == 2 * ROWS


def test_two_data_sets_at_once__are_an_error_that_says_so() -> None:
    reader = Reader()
    next(first := iter(atoll_sampler(reader)))
    next(iter(atoll_sampler(reader, 7)))
    with pytest.raises(ConfigError, match="one data set at a time"):
        next(first)


def test_ranks__begin_a_new_session_at_the_same_answer() -> None:
    answers = [RowsGranted(1, (RowRange(0, 10),)), RowsGranted(2, (RowRange(10, 20),))]
    client = SimpleNamespace(send=None)
    leader = LeasedData("r", client)  # type: ignore[arg-type]
    leader.send_first = lambda *_: None
    follower = SharedRows()
    for rows in (leader.rows, follower):
        rows.dataset_rows = ROWS
    for answer in answers:
        leader.receive(answer)
    leader.begin_session()
    leader.receive(RowsGranted(1, (RowRange(500, 600),)))
    for answer in leader.take_answers().rows:
        follower.receive(answer)
    assert [follower.at(index) for index in (0, 10, 20)] == [leader.rows.at(index) for index in (0, 10, 20)]
    assert follower.at(20) == RowRange(500, 600)
