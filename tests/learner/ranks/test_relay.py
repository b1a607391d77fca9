"""The tree through which ranks report to rank 0."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.errors import RunError
from atoll.learner.machine.shared_files import FeedId, FeedState
from atoll.learner.ranks.group import RankGroup, combine
from atoll.learner.ranks.messages import CaptureStored, Leaving, RankBatch, RankSocket, RankStep, ReplicaSamples
from atoll.learner.ranks.relay import FAN_OUT, Relay, parents_of
from atoll.testing.waiting import wait_for


@given(st.lists(st.sampled_from("abcdefghijklmn"), min_size=2, max_size=60))
def test_tree__reaches_every_rank__and_leaves_a_machine_only_from_its_first_rank(machines: list[str]) -> None:
    parents = parents_of(machines)
    assert list(parents) == list(range(1, len(machines)))
    for rank, parent in parents.items():
        assert parent < rank
        assert parent == machines.index(machines[parent])
        assert machines[rank] == machines[parent] or rank == machines.index(machines[rank])


def test_tree_of_512_ranks__has_three_levels() -> None:
    parents = parents_of([str(rank // 8) for rank in range(512)])
    assert max(Counter(parents.values()).values()) == 7 + FAN_OUT
    assert parents[parents[parents[511]]] == 0


def step_of(rank: int, ready: int = 1, timeout_s: float | None = None) -> RankStep:
    feeds = {rank: [FeedState(FeedId(0, rank))]}
    return RankStep([RankBatch(rank, 8, 2.0)], False, ready, timeout_s, feeds, {f"w{rank}": 0.1})


def test_combined_step__has_all_batches__the_slowest_copy__and_the_nearest_deadline() -> None:
    step = combine([step_of(1, timeout_s=9), combine([step_of(2, ready=0), step_of(3, timeout_s=4)])])
    assert [batch.data_rank for batch in step.batches] == list(step.feeds) == [1, 2, 3]
    assert (step.ready_updates, step.shutdown_timeout_s, len(step.decay)) == (0, 4, 3)


def capture_of(rank: int, changes: bytes = b"same") -> CaptureStored:
    return CaptureStored([ReplicaSamples(rank, changes)])


def test_combined_capture__has_one_of_each_distinct_sample() -> None:
    stored = combine([capture_of(1), combine([capture_of(2), capture_of(3, b"other")])])
    assert [samples.rank for samples in stored.samples] == [1, 3]


def test_ranks_that_disagree__are_not_combined() -> None:
    with pytest.raises(RunError, match="only some ranks"):
        combine([step_of(1), Leaving()])
    with pytest.raises(RunError, match="skipped= differs"):
        combine([step_of(1), RankStep([], True, 0)])


@pytest.fixture
def chain(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[RankGroup, dict[int, RankSocket]]]:
    """Rank 0, and the own links of ranks 1 to 3, each of which is the parent of the next."""
    monkeypatch.setattr("atoll.learner.ranks.relay.REPORT_MISSING_S", 0.01)
    monkeypatch.setattr("atoll.learner.ranks.group.LONG_WAIT_S", 0.2)
    pairs = {rank: tuple(map(RankSocket, socket.socketpair())) for rank in (1, 2, 3)}
    relays = {rank: Relay(rank, rank - 1, pairs[rank][1], {rank + 1: pairs[rank + 1][0]}) for rank in (1, 2)}
    for relay in relays.values():
        relay.start()
    with closing(RankGroup({1: pairs[1][0]})) as group, closing(pairs[1][0]), closing(pairs[3][1]):
        yield group, {1: relays[1].own_link, 2: relays[2].own_link, 3: pairs[3][1]}
    for relay in relays.values():
        relay.close()


@pytest.mark.parametrize("late", [1, 2, 3])
def test_rank_0__names_a_late_rank_behind_relays(chain, caplog: pytest.LogCaptureFixture, late: int) -> None:
    group, links = chain
    for rank in links.keys() - {late}:
        links[rank].send(step_of(rank))
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(group.answer)
        try:
            wait_for(lambda: f"for rank {late}; every rank must" in caplog.text, "the warning")
        finally:
            links[late].send(step_of(late))
    assert len(answer.result().batches) == 3


def test_orders__reach_ranks_whose_parents_do_not_read(chain) -> None:
    group, links = chain
    group.send(Leaving())
    assert links[3].receive() == [Leaving()]


@pytest.mark.parametrize("late", [1, 2, 3])
def test_ranks_that_report_several_captures_ahead__are_combined_capture_by_capture(chain, late: int) -> None:
    group, links = chain
    for rank in sorted(links, key=lambda rank: rank == late):
        for changes in (b"first", b"second"):
            links[rank].send(capture_of(rank, changes))
    assert [group.answer(), group.answer()] == [capture_of(1, b"first"), capture_of(1, b"second")]
