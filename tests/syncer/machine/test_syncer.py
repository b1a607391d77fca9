"""The syncer's entrance: who may join, what is refused, what a broken peer can do."""

from __future__ import annotations

import pytest

from atoll.protocol.messages import (
    Counters,
    Leave,
    Outcome,
    Refuse,
    Replaced,
    Report,
    SeedRequest,
    Timings,
    UpdateReady,
    Version,
    Welcome,
)
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import (
    GrantLine,
    MetricsLine,
    OutcomeLine,
    SessionEndLine,
    SlotLine,
)
from atoll.syncer.machine.events import (
    BulkProgress,
    Notice,
    Send,
    Started,
    StreamClosed,
    ValuesArrived,
    Write,
)
from atoll.syncer.machine.learners import members
from atoll.syncer.machine.syncer import Syncer
from atoll.tensors.layout import TensorSpec
from tests.support.syncer_bench import MS, Bench, S

# ---------------------------------------------------------------- joining (R13)


def test_hello__generation_is_term_times_2_to_32_plus_n_and_on_the_tape_before_it_is_sent() -> None:
    bench = Bench()
    answer = bench.hello("a")
    assert isinstance(answer, Welcome)
    assert answer.generation == 2**32 + 1
    grant = next(i for i, a in enumerate(bench.actions) if isinstance(a, Write) and isinstance(a.record, GrantLine))
    sent = next(i for i, a in enumerate(bench.actions) if isinstance(a, Send) and isinstance(a.message, Welcome))
    write = bench.actions[grant]
    assert grant < sent
    assert write.sync


@pytest.mark.parametrize(
    ("fields", "kind", "words"),
    [
        ({"protocol": 99}, "protocol", "protocol 99"),
        ({"run_id": "other"}, "run", "'other'"),
        ({"fingerprint": "x", "tensors": (TensorSpec("t0", (11,), "float32"),)}, "layout", "t0 float32[10]"),
        ({"fingerprint": "x", "tensors": ()}, "layout", "join with the model of the run"),
    ],
)
def test_hello__mismatch_is_refused_in_words(fields: dict[str, object], kind: str, words: str) -> None:
    bench = Bench()
    answer = bench.hello("a", **fields)
    assert isinstance(answer, Refuse)
    assert answer.kind == kind
    assert words in answer.message
    assert "\n" not in answer.message


def test_hello__a_name_in_use_is_refused_and_a_closed_one_replaced() -> None:
    bench = Bench()
    bench.join("a")
    first = bench.sessions["a"]
    stream = bench.streams["a"]
    refusal = bench.hello("a")
    assert isinstance(refusal, Refuse)
    assert refusal.kind == "name"
    bench.feed(StreamClosed(stream))
    assert isinstance(bench.hello("a"), Welcome)
    assert bench.sessions["a"].generation > first.generation
    assert [e.session.generation for e in bench.written(SessionEndLine)] == [first.generation]


def test_hello__a_name_past_its_timeout_is_replaced_and_the_old_session_is_told_when_it_wakes() -> None:
    """Liveness belongs to a session; two sessions of a name never keep evicting each other."""
    bench = Bench()
    bench.join("a")
    old = bench.sessions["a"]
    old_stream = bench.streams["a"]
    bench.pass_ns(6 * S)
    assert isinstance(bench.hello("a"), Welcome)
    assert any(isinstance(m, Replaced) for m in bench.sent[old_stream])
    bench.join("b")
    answer = bench.hello("a", generation=old.generation)
    assert isinstance(answer, Refuse)
    assert answer.kind == "replaced"


def test_reconnect__same_session_new_stream_gets_its_newest_merged_seq() -> None:
    bench = Bench()
    bench.join("a")
    message = bench.announce("a", 1, 1, steps=2)
    bench.arrive("a", message)
    bench.report("a", 2)
    session = bench.sessions["a"]
    old = bench.streams["a"]
    bench.feed(StreamClosed(old))
    answer = bench.hello("a", generation=session.generation)
    assert isinstance(answer, Welcome)
    assert answer.resumed
    assert (answer.merged[1].generation, answer.merged[1].seq) == (session.generation, 1)
    updates = bench.sent_to("a", UpdateReady)
    assert {(u.fragment, u.version, u.merged.seq) for u in updates} == {(0, Version(1, 0), 0), (1, Version(1, 1), 1)}


# ---------------------------------------------------------------- contributions (R6, R25)


def test_contribution__is_merged_in_the_slot_that_it_names_and_told_by_the_update_alone() -> None:
    bench = Bench()
    bench.join("a")
    message = bench.announce("a", 1, 1, steps=2)
    bench.arrive("a", message)
    bench.report("a", 2)
    [slot] = bench.written(SlotLine)
    assert (slot.slot, slot.fragment, slot.version, slot.merged[0].id.seq) == (1, 1, (1, 1), 1)
    assert bench.sent_to("a", Outcome) == []
    assert bench.sent_to("a", UpdateReady)[-1].merged.seq == 1


def test_contribution__for_a_closed_slot_is_missed() -> None:
    bench = Bench()
    bench.join("a")
    bench.report("a", 2)
    bench.announce("a", 1, 1, steps=2)
    assert [f.outcome for f in bench.sent_to("a", Outcome)] == ["missed"]


def test_contribution__announced_twice_counts_once_and_a_lost_outcome_is_told_again() -> None:
    bench = Bench()
    bench.join("a")
    bench.report("a", 2)
    bench.announce("a", 1, 1, steps=2)
    bench.announce("a", 1, 1, steps=2)
    assert len(bench.sent_to("a", Outcome)) == 2
    assert len(bench.written(OutcomeLine)) == 1


@pytest.mark.parametrize(
    ("arrival", "reason"),
    [({"hash_ok": False}, ReasonCode.DAMAGED), ({"finite": False}, ReasonCode.NOT_FINITE)],
)
def test_contribution__damaged_or_not_finite_is_refused_and_the_others_go_on(
    arrival: dict[str, object], reason: ReasonCode
) -> None:
    bench = Bench(learners=2)
    bench.join("a")
    bench.join("b")
    bad = bench.announce("a", 1, 1, steps=2)
    good = bench.announce("b", 1, 1, steps=2)
    bench.arrive("a", bad, **arrival)
    bench.arrive("b", good)
    bench.report("a", 2)
    bench.report("b", 2)
    [slot] = bench.written(SlotLine)
    assert [m.id.session.name for m in slot.merged] == ["b"]
    [outcome] = bench.sent_to("a", Outcome)
    assert outcome.outcome == "refused"
    assert outcome.reason.code == reason


@pytest.mark.parametrize(("c_steps", "c_tokens"), [(0, 100), (2, 0), (2, -5), (-1, 10), (3, 10**9)])
def test_contribution__weight_must_be_finite_positive_and_earned(c_steps: int, c_tokens: int) -> None:
    """One negative, NaN or huge token count would spoil the mean."""
    bench = Bench()
    bench.join("a")
    bench.announce("a", 1, 1, steps=2, c_steps=c_steps, c_tokens=c_tokens)
    assert [f.outcome for f in bench.sent_to("a", Outcome)] == ["refused"]


@pytest.mark.parametrize(
    "fields",
    [
        {"fragment": 7},
        {"fragment": 0},
        {"size_bytes": 21},
        {"anchor": Version(1, 5)},
        {"anchor": Version(2, 0)},
    ],
)
def test_contribution__what_only_a_broken_peer_sends_puts_it_out(fields: dict[str, object]) -> None:
    bench = Bench(learners=2)
    bench.join("a")
    bench.join("b")
    bench.announce("a", 1, 1, steps=2, **fields)
    assert [m.kind for m in bench.sent_to("a", Refuse)] == ["evicted"]
    assert [m.session.name for m in bench.core.roster] == ["b"]


def test_counters__that_run_backwards_put_the_peer_out() -> None:
    bench = Bench(learners=2)
    bench.join("a")
    bench.join("b")
    bench.report("a", 4)
    bench.report("a", 2)
    assert [m.kind for m in bench.sent_to("a", Refuse)] == ["evicted"]


def test_metrics__are_written_to_the_tape_if_there_are_any() -> None:
    bench = Bench()
    bench.join("a")
    bench.report("a", 1)
    assert not bench.written(MetricsLine)
    bench.receive_from("a", Report(bench.counters(2), metrics=(("norm", 1.5),)))
    [line] = bench.written(MetricsLine)
    assert (line.session, line.values) == (bench.sessions["a"], {"norm": 1.5})


def test_counters__that_claim_more_outcomes_than_tokens_put_the_peer_out() -> None:
    bench = Bench()
    bench.join("a")
    bench.receive_from("a", Report(Counters(2, 200, 200.0, (5000, 0), (7000, 0))))
    [refused] = bench.sent_to("a", Refuse)
    assert "it reported 200 tokens for fragment 0, but 5000 overwritten, 7000 lost" in refused.message
    [end] = bench.written(SessionEndLine)
    assert end.tokens == 0
    assert min(end.lost) >= 0


def test_contribution__of_tokens_that_were_merged_already_puts_the_peer_out() -> None:
    bench = Bench(fragments=1, interval=2)
    bench.join("a")
    bench.arrive("a", bench.announce("a", 1, 1, steps=2, c_steps=2))
    bench.report("a", 2)
    bench.pass_ns(1 * S)
    bench.announce("a", 2, 2, steps=3, c_steps=3, anchor=Version(1, 1))
    [refused] = bench.sent_to("a", Refuse)
    assert "it sent 300 tokens for fragment 0, but only 100 have no outcome yet" in refused.message


def unseeded(*names: str) -> Bench:
    bench = Bench(learners=2)
    bench.core = Syncer(bench.config, bench.plan, bench.layout)
    bench.feed(Started(1, has_init=False))
    for name in names:
        bench.hello(name)
    return bench


def test_version_0__a_seeder_that_only_beats_gives_way_to_another() -> None:
    bench = unseeded("a", "b")
    assert bench.sent_to("a", SeedRequest)
    for now_ns in (bench.config.liveness_timeout_ns - 1, bench.config.liveness_timeout_ns):
        assert not bench.sent_to("b", SeedRequest)
        bench.now_ns = now_ns
        for name in ("a", "b"):
            bench.beat(name, 0, waiting=True)
    assert len(bench.sent_to("b", SeedRequest)) == 1
    [notice] = [a.text for a in bench.actions if isinstance(a, Notice)]
    assert "first parameters are expected from learner a" in notice
    assert "asking b instead" in notice
    for fragment in range(bench.config.fragments):
        bench.feed(ValuesArrived(fragment, bench.sent_to("b", SeedRequest)[0].turn, True))
    assert bench.core.fragments.seeded


def test_version_0__bytes_that_move_keep_the_seeder() -> None:
    bench = unseeded("a", "b")
    for _ in range(5 * bench.config.liveness_timeout_ns // S):
        bench.now_ns += 1 * S
        bench.feed(BulkProgress(bench.sessions["a"]))
        bench.beat("b", 0, waiting=True)
    assert not bench.sent_to("b", SeedRequest)


def test_contribution__anchor_older_than_stale_max_is_missed() -> None:
    bench = Bench(stale_max=0, learners=2)
    bench.join("a")
    bench.join("b")
    first = bench.announce("b", 1, 1, steps=2)
    bench.arrive("b", first)
    bench.report("a", 2)
    bench.report("b", 2)
    stale = bench.announce("a", 1, 3, steps=4, anchor=Version(1, 0))
    bench.arrive("a", stale)
    for name in ("a", "b"):
        bench.report(name, 4)
        bench.report(name, 6)
    bench.pass_ns(5 * S)
    assert any(f.reason.code == ReasonCode.STALE for f in bench.sent_to("a", Outcome)), bench.sent_to("a", Outcome)


def test_contribution__complete_one_outlives_its_learner_incomplete_one_does_not() -> None:
    bench = Bench(learners=2)
    bench.join("a")
    bench.join("b")
    whole = bench.announce("a", 1, 1, steps=2)
    bench.announce("a", 2, 2, steps=2)
    bench.arrive("a", whole)
    bench.feed(StreamClosed(bench.streams["a"]))
    old = bench.sessions["a"]
    bench.hello("a")
    assert [f.id.seq for f in bench.written(OutcomeLine)] == [2]
    assert not bench.written(SessionEndLine), "the books of the old session wait for what is on its way"
    bench.report("b", 2)
    bench.pass_ns(1 * S)
    [slot] = bench.written(SlotLine)
    assert [m.id.session.generation for m in slot.merged] == [old.generation]
    [end] = bench.written(SessionEndLine)
    assert end.merged == (0, 200)


def test_refused_work__is_said_at_the_first_and_at_each_doubling() -> None:
    bench = Bench(fragments=1, interval=2, learners=2, steps=200)
    bench.join("a")
    bench.join("b")
    for seq in range(1, 10):
        bench.arrive("a", bench.announce("a", seq, 1, steps=2), finite=False)
    said = [a.text for a in bench.actions if isinstance(a, Notice)]
    assert [text.split(" so far")[0].split()[-1] for text in said] == ["1", "2", "4", "8"]
    assert "its values are not finite; its training diverges" in said[0]


@pytest.mark.parametrize(("gap_ns", "notices"), [(6000 * MS, 1), (100 * MS, 0)])
def test_missed_work__of_a_whole_round_is_said_once__unless_it_took_only_a_moment(gap_ns: int, notices: int) -> None:
    bench = Bench(learners=2)
    bench.join("a")
    bench.join("b")
    for steps in range(2, 14, 2):
        bench.report("b", steps)
        bench.pass_ns(100 * MS)
    closed = bench.core.slots.closed
    for seq, slot in enumerate(range(closed, closed - 4, -1), start=1):
        bench.announce("a", seq, slot, steps=2)
        bench.pass_ns(gap_ns)
    said = [a.text for a in bench.actions if isinstance(a, Notice) and "whole round" in a.text]
    assert [text.partition(":")[0] for text in said] == ["learner a missed a whole round"] * notices


def test_leaving__says_how_much_of_its_work_is_not_merged() -> None:
    bench = Bench(fragments=1, interval=2)
    bench.join("a")
    bench.arrive("a", bench.announce("a", 1, 1, steps=2, c_steps=2))
    bench.report("a", 2)
    bench.pass_ns(1 * S)
    bench.receive_from("a", Leave(Reason(ReasonCode.INTERRUPTED), Counters(5, 500, 0.0, (0,), (300,)), Timings()))
    said = [a.text for a in bench.actions if isinstance(a, Notice) and "not merged" in a.text]
    assert said == ["learner a ended (interrupted) with 60.0% of its work not merged: 300 of 500 tokens are lost"]


def test_norms__a_huge_one_is_refused_once_there_is_a_history() -> None:
    bench = Bench(fragments=1, interval=2, learners=2, steps=200)
    bench.join("a")
    bench.join("b")
    for slot in range(1, 31):
        for name in ("a", "b"):
            huge = slot == 30 and name == "b"
            message = bench.announce(name, slot, slot, steps=2 * slot, anchor=Version(1, slot - 1))
            bench.arrive(name, message, norm=100.0 if huge else 1.0)
        for name in ("a", "b"):
            bench.report(name, 2 * slot)
        bench.now_ns += 100 * MS
    assert [f.reason.code for f in bench.sent_to("b", Outcome)] == [ReasonCode.NORM_TOO_LARGE]
    [notice] = [a.text for a in bench.actions if isinstance(a, Notice)]
    assert (
        "work of learner b was refused: 200 tokens on fragment 0, 1 so far: its norm is far above the usual " in notice
    )
    assert "its learning rate differs from the others': let schedules follow `learner.progress`" in notice
    assert len(bench.written(SlotLine)) == 30


def test_norms__raised_ones_are_taken_and_said_at_each_doubling() -> None:
    bench = Bench(fragments=1, interval=2, learners=2, steps=400)
    bench.join("a")
    bench.join("b")
    for slot in range(1, 101):
        for name in ("a", "b"):
            usual = 1.0 if slot <= 40 else 0.01
            message = bench.announce(name, slot, slot, steps=2 * slot, anchor=Version(1, slot - 1))
            bench.arrive(name, message, norm=0.9 if slot > 97 and name == "b" else usual)
        for name in ("a", "b"):
            bench.report(name, 2 * slot)
        bench.now_ns += 100 * MS
    assert not bench.sent_to("b", Outcome)
    first, second = [a.text for a in bench.actions if isinstance(a, Notice)]
    assert "work of learner b on fragment 0 has 90 times the usual norm; it was merged" in first
    assert "1 so far (its gradients spike" in first
    assert "2 so far" in second


def test_a_message_that_does_not_belong_puts_the_peer_out() -> None:
    bench = Bench(learners=2)
    bench.join("a")
    bench.receive_from("a", Welcome(1, 1, False, (), 0, 0, "running", ()))
    assert [m.kind for m in bench.sent_to("a", Refuse)] == ["evicted"]


def test_timings_travel_to_the_books() -> None:
    bench = Bench()
    bench.join("a")

    timings = Timings((("parameters", 5),), 10, 3, 4)
    bench.receive_from("a", Report(bench.counters(2)))
    bench.receive_from("a", Leave(Reason(ReasonCode.INTERRUPTED), bench.counters(3), timings))
    [end] = bench.written(SessionEndLine)
    assert (end.steps, end.step_ns, end.step_ns_max, end.gap_ns_max) == (3, 10, 3, 4)
    assert end.blocked_ns == (("parameters", 5),)


def test_reconnect__an_announcement_in_place_of_a_lost_first_report_says_that_the_learner_is_ready() -> None:
    """After a reconnect announcements come before the report; the first report went down with the old stream."""
    bench = Bench(learners=2)
    bench.join("b")
    bench.hello("a")
    bench.hello("a", generation=bench.sessions["a"].generation)
    bench.announce("a", 1, 1, steps=2)
    assert not bench.sent_to("a", Refuse)
    assert not bench.sent_to("a", Outcome)
    bench.report("a", 2)
    assert all(member.ready for member in bench.core.roster)


def test_unknown_session__is_granted_another_one_in_place() -> None:
    """R28: a name that was evicted, a grant that was lost, a session that was evicted: none of these ends training."""
    bench = Bench()
    bench.join("b")
    welcome = bench.hello("a", generation=77)
    assert isinstance(welcome, Welcome)
    assert not welcome.resumed
    assert welcome.generation == bench.sessions["a"].generation != 77
    bench.report("a", 4)
    bench.report("a", 2)
    assert [m.kind for m in bench.sent_to("a", Refuse)] == ["evicted"]
    again = bench.hello("a", generation=welcome.generation)
    assert isinstance(again, Welcome)
    assert again.generation > welcome.generation


def test_older_session__is_told_of_the_newer_one_even_when_that_has_ended() -> None:
    bench = Bench()
    bench.join("b")
    bench.join("a")
    old = bench.sessions["a"]
    bench.feed(StreamClosed(bench.streams["a"]))
    bench.join("a")
    bench.receive_from("a", Leave(Reason(ReasonCode.INTERRUPTED), bench.counters(0), Timings()))
    answer = bench.hello("a", generation=old.generation)
    assert isinstance(answer, Refuse)
    assert answer.kind == "replaced"


def test_names__whose_newest_session_is_remembered_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members, "NAMES_MAX", 3)
    bench = Bench()
    for name in ("a", "b", "c", "d"):
        bench.join(name)
    generations = [bench.core.roster.newest_generation(name) for name in ("a", "b", "c", "d")]
    assert generations[0] == 0
    assert all(generations[1:])


def test_roster__those_long_away_make_room_for_newcomers() -> None:
    """Names of hosts and processes never come back; with a run of weeks they filled the syncer."""
    bench = Bench(learners=1)
    bench.core._handshake.learners_max = 2
    for name in ("a", "b"):
        bench.join(name)
    assert bench.hello("c").kind == "settings"
    bench.feed(StreamClosed(bench.streams["a"]))
    bench.join("d")
    assert bench.core.roster.by_name("a") is None
    assert bench.core.roster.by_name("d") is not None
