"""R27: a syncer's memory is never exceeded, and never starves the lowest slot."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.protocol.messages import Admitted, Announce, Outcome
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import NoticeLine, SlotLine
from atoll.syncer.machine.events import Accept, BulkProgress, Merge, MergeDone
from atoll.syncer.machine.learners.admission import memory_bytes_min
from tests.support.syncer_bench import MS, Bench, S

SIZE = 20
"""Of every fragment of the bench, in bytes."""


def bench_of(learners: int, memory: int, **kw: Any) -> Bench:
    """room: contributions that fit. Three ready learners, four fragments, one step per slot."""
    bench = Bench(
        learners=learners, quorum=learners, fragments=4, interval=4, auto=False, memory_bytes=memory * SIZE, **kw
    )
    for index in range(learners):
        bench.join(f"l{index}")
    return bench


def wait(bench: Bench, seconds: int) -> None:
    """Everybody sessions, and bytes move, too slowly to be whole."""
    for _ in range(2 * seconds):
        bench.now_ns += S // 2
        for name, session in bench.sessions.items():
            bench.beat(name, 4)
            bench.feed(BulkProgress(session))


def state_of(bench: Bench, name: str, message: Announce) -> str:
    member = bench.core.roster.by_name(name)
    assert member is not None
    return member.open[message.fragment].state


def test_what_has_no_room_is_held__and_let_in_when_there_is() -> None:
    bench = bench_of(2, 3)
    first = [bench.announce(name, 1, 1, steps=2) for name in ("l0", "l1")]
    second = [bench.announce(name, 2, 2, steps=2) for name in ("l0", "l1")]
    assert [state_of(bench, "l0", m) for m in (first[0], second[0])] == ["announced", "announced"]
    assert state_of(bench, "l1", second[1]) == "held"
    assert not bench.sent_to("l1", Admitted)
    for name, message in zip(("l0", "l1"), first, strict=True):
        bench.arrive(name, message)
        bench.report(name, 3)
    assert state_of(bench, "l1", second[1]) == "held", "what is merged is in memory until it is committed"
    commit(bench, 1)
    assert state_of(bench, "l1", second[1]) == "announced"
    assert bench.sent_to("l1", Admitted) == [Admitted(2, 2, 1)]


def test_a_lower_slot_takes_the_room_of_a_higher_one__whose_bytes_are_asked_for_again() -> None:
    bench = bench_of(2, 3)
    high = [bench.announce("l0", seq, slot, steps=3) for seq, slot in ((1, 2), (2, 3))]
    bench.arrive("l0", high[1])
    other = bench.announce("l1", 1, 2, steps=3)
    assert state_of(bench, "l0", high[1]) == "complete"
    low = bench.announce("l1", 2, 1, steps=3)
    assert state_of(bench, "l1", low) == "announced"
    assert state_of(bench, "l0", high[1]) == "held", "slot 3 is the highest"
    assert state_of(bench, "l1", other) == "announced"
    bench.arrive("l0", high[1])
    assert state_of(bench, "l0", high[1]) == "held", "what was dropped has not arrived"


def test_the_work_of_a_learner_that_has_left__keeps_its_room() -> None:
    bench = bench_of(2, 2)
    bench.arrive("l0", bench.announce("l0", 1, 3, steps=3))
    [orphan] = bench.core.roster.by_name("l0").open.values()
    bench.core.roster.end(bench.core.roster.by_name("l0"), Reason(ReasonCode.YIELDED))
    messages = [bench.announce("l1", slot, slot, steps=3) for slot in (1, 2)]
    assert orphan.complete
    assert [state_of(bench, "l1", message) for message in messages] == ["announced", "held"]


def test_more_learners_than_there_is_room_for__exceed_it_only_for_the_lowest_slot() -> None:
    bench = bench_of(4, 2)
    messages = [bench.announce(f"l{index}", 1, 1, steps=2) for index in range(4)]
    assert [a.id.session.name for a in bench.actions if isinstance(a, Accept)] == ["l0", "l1", "l2", "l3"]
    assert state_of(bench, "l0", bench.announce("l0", 2, 2, steps=2)) == "held"
    for index, message in enumerate(messages):
        bench.arrive(f"l{index}", message)
        bench.report(f"l{index}", 3)
    assert len([a for a in bench.actions if isinstance(a, Merge)][-1].inputs) == 4


def two_slots(bench: Bench) -> None:
    """Both have closed; the first is merged, which takes more than a second, and l1's work for the second waits."""
    messages = {(slot, name): bench.announce(name, slot, slot, steps=2) for slot in (1, 2) for name in ("l0", "l1")}
    for slot, name in ((1, "l0"), (1, "l1"), (2, "l0")):
        bench.arrive(name, messages[slot, name])
    for steps in (3, 4):
        bench.now_ns += 100 * MS
        for name in ("l0", "l1"):
            bench.report(name, steps)
    wait(bench, 1)


def commit(bench: Bench, slot: int) -> None:
    bench.feed(MergeDone(slot, True, "u", SIZE, 1.0))
    bench.commit_done(slot)


@pytest.mark.parametrize("is_large", [False, True])
def test_a_large_models_merge__waits_for_the_previous_commit(is_large: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if is_large:
        monkeypatch.setattr("atoll.syncer.machine.slots.merging.UNCOMMITTED_VALUES_MIN", 0)
    bench = bench_of(2, 4, overlap=1)
    two_slots(bench)
    bench.feed(MergeDone(1, True, "u", SIZE, 1.0))
    assert bench.core.slots.live[2].state == ("waiting" if is_large else "merging")
    bench.commit_done(1)
    assert bench.core.slots.live[2].state == "merging"


def test_held_time_is_no_ones_fault() -> None:
    bench = bench_of(2, 3, overlap=1)
    two_slots(bench)
    assert bench.core.slots.live[2].state == "collecting", "long after its deadline"
    commit(bench, 1)
    assert bench.sent_to("l1", Admitted) == [Admitted(2, 2, 1)]
    assert not bench.sent_to("l1", Outcome)
    bench.now_ns += MS
    bench.beat("l1", 4)
    assert bench.core.slots.live[2].state == "collecting", "its time begins now"


def test_after_a_reconnect__one_that_was_let_in_meanwhile_is_told_again() -> None:
    bench = bench_of(2, 3)
    for slot in (1, 2):
        for name in ("l0", "l1"):
            message = bench.announce(name, slot, slot, steps=2)
    bench.core._incoming._outcomes.settle(bench.core.roster.by_name("l0").open[1], Reason(ReasonCode.RUN_ENDING))
    bench.beat("l0", 2)
    assert bench.sent_to("l1", Admitted) == [Admitted(2, 2, 1)]
    bench.receive_from("l1", message)
    assert bench.sent_to("l1", Admitted) == [Admitted(2, 2, 1)] * 2


def test_a_slot_that_waited_longer_than_a_step__is_said_with_the_remedy() -> None:
    bench = bench_of(2, 3)
    two_slots(bench)
    commit(bench, 1)
    bench.arrive("l1", bench.core.roster.by_name("l1").open[2].announce)
    commit(bench, 2)
    slots = {line.slot: line.held_ns for line in bench.written(SlotLine)}
    assert slots[1] == 0
    assert slots[2] > S
    [said] = [line.text for line in bench.written(NoticeLine) if "for memory in the syncer" in line.text]
    assert said.startswith("slot 2 waited 1.")
    assert "--memory" in said


@pytest.mark.parametrize(("learners", "sizes", "least"), [(1, (5,), 10), (4, (5, 7), 35)])
def test_least_room__is_a_slot_and_one_contribution_to_the_next(learners: int, sizes: tuple, least: int) -> None:
    assert memory_bytes_min(learners, sizes) == least
