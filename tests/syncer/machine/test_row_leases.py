"""R16: the syncer leases the rows of the data set, and every row has one outcome."""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.learner.data.permutation import rows_at
from atoll.protocol.fingerprint_rows import fingerprint_rows
from atoll.protocol.messages import Advice, Leave, Refuse, Report, RowRange, RowsGranted, RowsRead, RowsRequest, Timings
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.records import DataLine, DataReturnLine, NoticeLine
from atoll.syncer.machine.events import Send, StreamClosed, Write
from atoll.syncer.machine.learners.data import MINIMUM_LEASE_CAP, UNREAD_MAX
from tests.support.syncer_bench import Bench, S, back, restarted, two

ROWS = 1000


def ask(bench: Bench, name: str, number: int, wanted: int = 10**6, least: int = 1, rows: int = ROWS) -> RowsGranted:
    bench.receive_from(name, RowsRequest(number, rows, wanted, least))
    granted: RowsGranted = bench.sent_to(name, RowsGranted)[-1]
    return granted


def read(bench: Bench, name: str, steps: int, leased: int, repeated: int = 0) -> None:
    bench.receive_from(name, Report(replace(bench.counters(steps), rows=RowsRead(leased, repeated))))


def leave(bench: Bench, name: str, steps: int, leased: int) -> None:
    counters = replace(bench.counters(steps), rows=RowsRead(leased, 0))
    bench.receive_from(name, Leave(Reason(ReasonCode.LEFT), counters, Timings()))


def go_away(bench: Bench, name: str) -> None:
    bench.feed(StreamClosed(bench.streams[name]))


def wait(bench: Bench, seconds: int) -> None:
    """Time in which only `b` trains."""
    for _ in range(seconds):
        bench.pass_ns(S)
        bench.steps_of_b = getattr(bench, "steps_of_b", 0) + 1  # type: ignore[attr-defined]
        bench.beat("b", bench.steps_of_b)  # type: ignore[attr-defined]


def take_all(bench: Bench, name: str, first: int, until: int = ROWS) -> int:
    """Lease to one learner what is left of the epoch; returns the number of its next request."""
    while max((each.next for each in bench.core.data.ledger.sources.values()), default=0) < until:
        ask(bench, name, first)
        first += 1
    return first


def test_grant__is_a_part_of_what_is_left__on_the_tape_before_it_is_sent__and_the_same_if_asked_again() -> None:
    bench = two()
    assert ask(bench, "a", 1).ranges == (RowRange(0, 250),), "1/(2 * ready)"
    assert ask(bench, "b", 1, wanted=100).ranges == (RowRange(250, 350),)
    assert ask(bench, "b", 1, wanted=100).ranges == (RowRange(250, 350),)
    assert len(bench.written(DataLine)) == 2
    written = [index for index, each in enumerate(bench.actions) if isinstance(each, Write)]
    lines = [index for index in written if isinstance(bench.actions[index].record, DataLine)]
    assert all(bench.actions[index].sync for index in lines)
    assert isinstance(bench.actions[lines[0] + 1], Send)


def test_end_of_an_epoch__is_dealt_out_in_small_parts__and_nobody_waits() -> None:
    bench = two()
    number = take_all(bench, "a", 1)
    sizes = [sum(each.stop - each.start for each in line.ranges) for line in bench.written(DataLine)]
    assert sizes == sorted(sizes, reverse=True)
    assert sizes[-1] == 1
    assert ask(bench, "b", 1).ranges == (RowRange(1000, 1250),), "the next epoch"
    assert ask(bench, "a", number, least=900).ranges == (RowRange(1250, 2150),), "as much as its loader needs"


def test_session_that_ends__leaves_its_unread_rows_to_others() -> None:
    bench = two()
    ask(bench, "a", 1)
    read(bench, "a", 2, 100)
    leave(bench, "a", 4, 120)
    assert ask(bench, "b", 1, wanted=300).ranges == (RowRange(120, 250), RowRange(250, 420))
    ledger = bench.core.data.ledger
    assert (ledger.read_once, ledger.repeated, ledger.sources[1].free) == (120, 0, ())


def test_learner_that_is_away__keeps_its_rows_until_the_end_of_the_epoch() -> None:
    bench = two()
    ask(bench, "a", 1)
    read(bench, "a", 2, 100)
    go_away(bench, "a")
    wait(bench, 600)
    assert not bench.written(DataReturnLine), "the epoch goes on"
    number = take_all(bench, "b", 1, until=ROWS - 1)
    assert not bench.written(DataReturnLine)
    assert ask(bench, "b", number, wanted=200).ranges == (RowRange(100, 175),), "half of what is left"
    wait(bench, 100)
    assert len(bench.written(DataReturnLine)) == 1
    back(bench, "a")
    read(bench, "a", 8, 180)
    ledger = bench.core.data.ledger
    assert (ledger.read_once, ledger.repeated) == (100, 80), "it had read 80 of them meanwhile"


def test_restart__goes_on_with_the_leases_on_the_tape() -> None:
    bench = two()
    ask(bench, "a", 1)
    ask(bench, "b", 1)
    read(bench, "a", 2, 100)
    before = bench.core.data.ledger.state()
    restarted(bench)
    assert bench.core.data.ledger.state() == before
    back(bench, "a")
    assert ask(bench, "a", 1).ranges == (RowRange(0, 250),), "the answer may have been lost"
    bench.pass_ns(100 * S)
    read(bench, "a", 4, 150)
    assert bench.core.data.ledger.read_once == 150


def test_data_sets_of_different_length__are_refused__and_both_learners_named() -> None:
    bench = two()
    ask(bench, "a", 1)
    refused = ask(bench, "b", 1, rows=980)
    assert "learner b has 980 rows of data, but learner a has 1,000" in refused.fault
    assert refused.ranges == ()
    assert [line.text for line in bench.written(NoticeLine)] == [refused.fault]


def test_data_set__with_other_rows__is_refused__unless_only_a_few_differ() -> None:
    bench = Bench(learners=4)
    fingerprints = {"a": (1, 2, 3, 4), "b": (1, 2, 0, 0), "c": (1, 2, 3, 0), "d": ()}
    for name, fingerprint in fingerprints.items():
        bench.join(name)
        bench.receive_from(name, RowsRequest(1, ROWS, 5, 1, (("ids", bytes(fingerprint)),), strict=True))
    faults = {name: bench.sent_to(name, RowsGranted)[-1].fault for name in fingerprints}
    assert faults.pop("b").startswith(
        "learner b has other data than learner a in 2 of 4 rows (field 'ids'); give all learners"
    )
    assert set(faults.values()) == {""}


def test_data_set__with_other_rows__is_named_to_the_operator_and_both_sites__if_it_is_not_strict() -> None:
    bench = two()
    for name, fingerprint in {"a": (1, 2, 3, 4), "b": (1, 2, 0, 0)}.items():
        bench.receive_from(name, RowsRequest(1, ROWS, 5, 1, (("ids", bytes(fingerprint)),)))
    [advice] = bench.sent_to("b", Advice)
    assert bench.sent_to("a", Advice) == [advice]
    assert advice.text.startswith("learner b has other data than learner a in 2 of 4 rows")
    assert advice.text in [line.text for line in bench.written(NoticeLine)]
    assert bench.sent_to("b", RowsGranted)[-1].ranges


def test_data_set__with_fewer_rows_than_learners__goes_round() -> None:
    bench = Bench(learners=4)
    for name in "abcd":
        bench.join(name)
    ranges = [ask(bench, name, 1, rows=3, least=2).ranges for name in "abcd"]
    assert ranges == [(RowRange(start, start + 2),) for start in (0, 2, 4, 6)]


def test_request_that_makes_no_sense__ends_the_session() -> None:
    for message in (RowsRequest(2, ROWS, 5, 1), RowsRequest(1, 0, 5, 1), RowsRequest(1, ROWS, 5, 0)):
        bench = two()
        stream = bench.streams["a"]
        bench.receive_from("a", message)
        assert any(isinstance(each, Refuse) for each in bench.sent[stream])


def test_short_epochs__do_not_put_off_the_return_of_an_absent_learners_rows() -> None:
    bench = two()
    ask(bench, "a", 1)
    go_away(bench, "a")
    number = 1
    for epoch in range(1, 10):
        number = take_all(bench, "b", number, epoch * ROWS)
        wait(bench, 10)
    assert len(bench.written(DataReturnLine)) == 1


def test_greedy_learner__gets_a_bounded_number_of_rows__and_is_evicted_if_it_reads_none() -> None:
    bench = two()
    stream = bench.streams["a"]
    assert ask(bench, "a", 1, wanted=2**53, least=2**53).ranges == (RowRange(0, MINIMUM_LEASE_CAP),)
    for number in range(2, UNREAD_MAX + 3):
        assert not any(isinstance(each, Refuse) for each in bench.sent[stream][-1:])
        bench.receive_from("a", RowsRequest(number, ROWS, 1, 1))
    assert any(isinstance(each, Refuse) for each in bench.sent[stream])


def test_another_data_set__has_a_position_of_its_own() -> None:
    bench = two()
    ask(bench, "a", 1)
    assert ask(bench, "b", 1, rows=700).fault
    leave(bench, "a", 2, 100)
    assert ask(bench, "b", 1, wanted=50, rows=700).ranges == (RowRange(0, 50),)
    for number, (rows, expected) in enumerate([(ROWS, RowRange(100, 110)), (700, RowRange(20, 30))], 1):
        bench.receive_from(
            "b", RowsRequest(2 * number + 1, rows, 10, 1, loader=number, switched_at=20)
        )  # one request is lost
        assert bench.sent_to("b", RowsGranted)[-1].ranges == (expected,)
    ledger = DataLedger()
    for each in bench.actions:
        if isinstance(each, Write):
            ledger.feed(each.record)
    assert ledger.state() == bench.core.data.ledger.state(), "the tape gives the same state"


@pytest.mark.parametrize("has_grown", [True, False])
def test_a_longer_data_set__keeps_the_position__if_it_begins_with_the_old_one(has_grown: bool) -> None:
    bench = two()
    seen = []
    for name, rows in (("a", ROWS), ("b", 1500)):
        shift = 0 if has_grown else rows
        fingerprint = (("ids", bytes((row + shift) % 251 for row in fingerprint_rows(rows))),)
        for number in range(1, 2 if name == "a" else 60):
            bench.receive_from(name, RowsRequest(number, rows, 10**6, 1, fingerprint))
            granted = bench.sent_to(name, RowsGranted)[-1]
            for start, stop in granted.ranges:
                seen += rows_at(start, stop, rows, "r", granted.growth).tolist()
        if name == "a":
            del seen[100:]
            leave(bench, "a", 2, 100)
    assert (sorted(seen[:1500]) == list(range(1500))) == has_grown


def test_another_data_set__after_a_restart__is_taken_unless_somebody_still_reads_the_old_one() -> None:
    bench = two()
    ask(bench, "a", 1)
    restarted(bench)
    back(bench, "b")
    assert ask(bench, "b", 1, wanted=50, rows=700).ranges, "learner a is gone"
    bench = two()
    ask(bench, "a", 1)
    restarted(bench)
    back(bench, "a")
    back(bench, "b")
    assert "learner a has 1,000" in ask(bench, "b", 1, rows=700).fault


def test_samplers_that_differ__get_rows__and_a_notice_of_what_an_epoch_covers() -> None:
    (bench := two()).join("c")
    for name, order in (("a", 7), ("b", 7), ("c", 8)):
        bench.receive_from(name, RowsRequest(1, ROWS, 5, 1, order=order))
    assert bench.sent_to("c", RowsGranted)[-1].ranges
    [notice] = bench.written(NoticeLine)
    assert "learner c and learner a order their data differently, so some rows will repeat" in notice.text


def test_data_set__with_a_few_more_rows__is_accepted_with_a_notice__and_the_epoch_goes_on() -> None:
    bench = two()
    [first] = ask(bench, "a", 1).ranges
    assert ask(bench, "b", 1, rows=ROWS + 3).ranges[0].start == first.stop
    assert ask(bench, "a", 2).ranges[0].stop < ROWS
    [notice] = bench.written(NoticeLine)
    assert "num_proc" in notice.text


def test_other_rows__do_not_lock_out_a_replacement() -> None:
    bench = two()

    def is_refused(name: str) -> bool:
        bench.receive_from(name, RowsRequest(1, ROWS, 5, 1, (("ids", name.encode()),), strict=True))
        return bool(bench.sent_to(name, RowsGranted)[-1].fault)

    assert [is_refused("a"), is_refused("b")] == [False, True]
    leave(bench, "b", 0, 0)
    for steps in range(1, 9):
        bench.report("a", steps)
        bench.pass_ns(S)
    bench.join("c")
    assert not is_refused("c")
    assert "learner c has other data" in bench.sent_to("c", Advice)[-1].text


def test_other_floats__get_only_a_warning() -> None:
    bench = two()
    for name in "ab":
        bench.receive_from(name, RowsRequest(1, ROWS, 5, 1, (("~latents", name.encode()),), strict=True))
    assert bench.sent_to("b", Advice)
    assert bench.sent_to("b", RowsGranted)[-1].ranges
