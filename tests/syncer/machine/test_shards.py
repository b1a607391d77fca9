"""R21: several shards answer for their parts; one that dies holds up merges, and loses no work that can come again."""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt
from typing import Any

from atoll.protocol.messages import Admitted, Announce, ContributionId, Leave, SeedRequest, Timings
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import NoticeLine, OutcomeLine, SlotLine
from atoll.syncer.machine.events import (
    ContributionArrived,
    FromShard,
    Merge,
    MergeDone,
    Publish,
    ShardBack,
    ShardLost,
    Started,
    ValuesArrived,
)
from atoll.syncer.machine.model.shards import REMEDY
from atoll.syncer.machine.syncer import Syncer
from tests.support.syncer_bench import MS, Bench, S


def joined(fragment: int, hashes: Sequence[str]) -> str:
    return f"{fragment}:" + "+".join(hashes)


def bench_of(**kw: Any) -> Bench:
    """Two learners, two shards; merges are answered by hand."""
    bench = Bench(learners=2, quorum=2, shards=2, join=joined, auto=False, **kw)
    for name in ("a", "b"):
        bench.join(name)
    return bench


def part(bench: Bench, name: str, message: Announce, shard: int, **kw: Any) -> None:
    key = ContributionId(bench.sessions[name], message.fragment, message.seq)
    found = {"hash": f"h{shard}", "hash_ok": True, "finite": True, "norm": 3.0 + shard, "admission": 0} | kw
    bench.feed(FromShard(shard, ContributionArrived(key, **found)))


def state_of(bench: Bench, name: str, message: Announce) -> str:
    member = bench.core.roster.by_name(name)
    assert member is not None
    return member.open[message.fragment].state


def slot_of(bench: Bench) -> dict[str, Announce]:
    """Slot 1 is closed with a contribution of each; nothing of it is here."""
    messages = {name: bench.announce(name, 1, 1, steps=2) for name in ("a", "b")}
    for name in messages:
        bench.report(name, 2)
    assert bench.core.slots.live[1].state == "collecting"
    return messages


def merging(bench: Bench) -> dict[str, Announce]:
    messages = slot_of(bench)
    for name, message in messages.items():
        bench.arrive(name, message)
    assert bench.core.slots.live[1].state == "merging"
    return messages


def merge_answer(slot: int, **kw: Any) -> MergeDone:
    return MergeDone(**{"slot": slot, "finite": True, "update_hash": "u", "update_bytes": 10, "delta_norm": 1.0} | kw)


def test_complete__is_what_every_shard_has() -> None:
    bench = bench_of()
    message = bench.announce("a", 1, 1, steps=2)
    part(bench, "a", message, 1)
    part(bench, "a", message, 1)
    assert state_of(bench, "a", message) == "announced"
    part(bench, "a", message, 0)
    assert state_of(bench, "a", message) == "complete"
    [found] = bench.core.roster.by_name("a").open.values()
    assert (found.hash, found.norm) == ("1:h0+h1", 5.0), "in the order of shards"


def test_damage__in_one_part_is_enough() -> None:
    bench = bench_of()
    message = bench.announce("a", 1, 1, steps=2)
    part(bench, "a", message, 1, hash_ok=False)
    assert [line.outcome for line in bench.written(OutcomeLine)] == ["refused"]


def test_slot__commits_when_all_have_merged() -> None:
    bench = bench_of()
    merging(bench)
    for shard in (1, 0):
        assert not bench.written(SlotLine)
        bench.feed(FromShard(shard, merge_answer(1, step_norm=3.0 + shard)))
    [line] = bench.written(SlotLine)
    assert (line.update_hash, line.step_norm) == ("1:u+u", 5.0)
    assert line.delta_norm == sqrt(2)
    # Contribution a agrees with the merged delta on shard 0 alone, where it has the length 1 of sqrt(2).


def test_shard_dies__while_it_merges__its_bytes_are_asked_for_again_and_the_same_is_merged() -> None:
    bench = bench_of(overlap=1)
    messages = merging(bench)
    bench.feed(FromShard(1, merge_answer(1)))
    bench.feed(ShardLost(1))
    assert bench.core.slots.live[1].state == "merging", "the other still merges"
    bench.feed(FromShard(0, merge_answer(1)))
    assert bench.core.slots.live[1].state == "collecting"
    for _ in range(60):
        bench.now_ns += S
        for name in messages:
            bench.beat(name, 4)
    assert bench.core.slots.live[1].state == "collecting", "no deadline counts while it is away"
    bench.feed(ShardBack(1))
    for name, message in messages.items():
        assert bench.sent_to(name, Admitted) == [Admitted(1, 1, 1)]
        part(bench, name, message, 1, admission=0)  # the shard sent this before it died
        part(bench, name, message, 0, admission=1)
        assert state_of(bench, name, message) == "announced"
        part(bench, name, message, 1, admission=1)
    assert [len(a.inputs) for a in bench.actions if isinstance(a, Merge)] == [2, 2]
    assert len(bench.core.fragments[1].history._seen) == 2, "its norms are judged once (R25)"


def test_shard_dies__during_a_commit__the_line_counts_and_nothing_is_served_before_the_recovery() -> None:
    bench = bench_of()
    merging(bench)
    bench.answer(merge_answer(1))
    bench.feed(ShardLost(0))
    assert not [a for a in bench.commit_done(1) if isinstance(a, Publish)]
    assert (bench.core.fragments.version(1).n, bench.core.fragments.lost) == (1, {0, 1})


def test_shard_away__no_slot_begins_and_what_is_announced_waits() -> None:
    bench = bench_of()
    bench.feed(ShardLost(0))
    message = bench.announce("a", 1, 1, steps=2)
    for name in ("a", "b"):
        bench.report(name, 2)
    assert bench.core.slots.reached == 0
    part(bench, "a", message, 1)
    bench.now_ns += 3 * S
    bench.feed(ShardBack(0))
    assert bench.core.slots.reached == 1
    assert [line.text for line in bench.written(NoticeLine)] == [
        f"shard 0 is offline; {REMEDY}",
        "all shards are back after 3.0 s",
        "the model is back from the checkpoint of slot 0",
    ]


def test_shard_dies__work_of_a_session_that_ended_is_missed__that_of_others_goes_on() -> None:
    bench = bench_of()
    messages = merging(bench)
    bench.receive_from("a", Leave(Reason(ReasonCode.LEFT), bench.counters(2), Timings()))
    bench.feed(ShardLost(1))
    assert [line.reason.code for line in bench.written(OutcomeLine)] == [ReasonCode.BYTES_LOST]
    bench.feed(FromShard(0, merge_answer(1)))
    bench.feed(ShardBack(1))
    for shard in (0, 1):
        part(bench, "b", messages["b"], shard, admission=1)
    assert [len(a.inputs) for a in bench.actions if isinstance(a, Merge)] == [2, 1]


def test_shard_dies__before_version_0_is_saved__it_is_asked_for_anew() -> None:
    bench = Bench(learners=1, shards=2, join=joined)
    bench.core = Syncer(bench.config, bench.plan, bench.layout, shards=2, join=joined)
    bench.feed(Started(1, has_init=False))
    bench.hello("a")
    [first] = bench.sent_to("a", SeedRequest)
    bench.feed(FromShard(0, ValuesArrived(0, first.turn, True)))
    bench.feed(ShardLost(1))
    bench.pass_ns(MS)
    bench.feed(ShardBack(1))
    _, second = bench.sent_to("a", SeedRequest)
    assert second.turn > first.turn
    for turn in (first.turn, second.turn):
        assert not bench.core.fragments.seeded
        for fragment in range(2):
            bench.answer(ValuesArrived(fragment, turn, True))
    assert bench.core.fragments.seeded


def test_shard_dies__its_part_of_an_incomplete_contribution_no_longer_counts() -> None:
    bench = bench_of()
    message = bench.announce("a", 1, 1, steps=2)
    part(bench, "a", message, 1)
    bench.feed(ShardLost(1))
    part(bench, "a", message, 0)
    assert state_of(bench, "a", message) == "announced"
