"""R16: the syncer leases the rows of the data set, and every row has one outcome."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.learner.data.permutation import rows_at
from atoll.policy.fingerprint_rows import fingerprint_rows
from atoll.protocol.data_messages import (
    PIECES_MAX,
    ROWS_MAX,
    DataGranted,
    DataRequest,
    DataSet,
    Piece,
    Source,
    joined_names,
)
from atoll.protocol.messages import Leave, Refuse, Timings
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import DataPlan
from atoll.storage.tape.records import DataPlanLine, LeaseLine, NoticeLine, ReadLine
from atoll.syncer.machine.data.row_offers import MINIMUM_LEASE_CAP
from atoll.syncer.machine.events import Send, StreamClosed, Write
from tests.support.row_positions import leased_until, ranges_of, read_count
from tests.support.row_requests import rows_request
from tests.support.syncer_bench import Bench, S, back, restarted, two

ROWS = 4000


def ask(bench: Bench, name: str, number: int, wanted: int = 10**6, rows: int = ROWS, **fields: Any) -> list[range]:
    """Return the positions in the lease."""
    bench.receive_from(name, rows_request(number, rows, wanted, **fields))
    return [positions for lease in answer_to(bench, name).leases for positions in ranges_of(lease, rows)]


def answer_to(bench: Bench, name: str) -> DataGranted:
    return bench.sent_to(name, DataGranted)[-1]


def oldest_piece(bench: Bench, name: str) -> Piece:
    return bench.core._ctx.data.pieces_of(bench.core.roster.by_name(name).session)[0]


def read(bench: Bench, name: str, number: int, offset: int) -> None:
    bench.receive_from(name, DataRequest(number, read=(oldest_piece(bench, name)._replace(offset=offset),)))


def leave(bench: Bench, name: str, steps: int, offset: int = 0) -> None:
    read = (oldest_piece(bench, name)._replace(offset=offset),) if offset else ()
    bench.receive_from(name, Leave(Reason(ReasonCode.LEFT), bench.counters(steps), Timings(), read=read))


def confirm_data(bench: Bench, *setters: str) -> None:
    context = bench.core._ctx
    context.write(DataPlanLine(context.now_ns, context.data.plan._replace(setters=setters)))


def returns(bench: Bench) -> int:
    return sum(bool(line.returned) for line in bench.written(ReadLine))


def go_away(bench: Bench, name: str) -> None:
    bench.feed(StreamClosed(bench.streams[name]))


def wait(bench: Bench, seconds: int) -> None:
    """Time in which only `b` trains."""
    for _ in range(seconds):
        bench.pass_ns(S)
        bench.steps_of_b = getattr(bench, "steps_of_b", 0) + 1
        bench.beat("b", bench.steps_of_b)


def take_all(bench: Bench, name: str, first: int, until: int = ROWS) -> int:
    """Lease to one learner what is left of the epoch; returns the number of its next request."""
    while leased_until(bench.core._ctx.data) < until:
        ask(bench, name, first)
        first += 1
    return first


def test_grant__is_a_part_of_what_is_left__on_the_tape_before_it_is_sent__and_the_same_if_asked_again() -> None:
    bench = two()
    assert ask(bench, "a", 1) == [range(250)], "1/(8 * ready)"
    assert ask(bench, "b", 1, wanted=100) == [range(250, 350)]
    assert ask(bench, "b", 1, wanted=100) == [range(250, 350)]
    assert len(bench.written(LeaseLine)) == 2
    written = [index for index, each in enumerate(bench.actions) if isinstance(each, Write)]
    lines = [index for index in written if isinstance(bench.actions[index].record, LeaseLine)]
    assert all(bench.actions[index].sync for index in lines)
    assert isinstance(bench.actions[lines[0] + 1], Send)


def test_end_of_an_epoch__is_dealt_out_in_small_parts__and_nobody_waits() -> None:
    bench = two()
    number = take_all(bench, "a", 1)
    sizes = [sum(piece.stop - piece.start for piece in line.leases[0]) for line in bench.written(LeaseLine)]
    assert sizes == sorted(sizes, reverse=True)
    assert sizes[-1] == 1
    assert ask(bench, "b", 1) == [range(4000, 4250)], "the next epoch"
    assert ask(bench, "a", number, least=3900) == [range(4250, 8000), range(8000, 8150)], "as much as its loader needs"


def test_stream_of_unknown_length__has_little_leased_and_unread__wherever_it_ends() -> None:
    bench = two()
    for number in range(1, 300):
        [leased] = ask(bench, "a", number, rows=ROWS_MAX, least=4)
        assert len(leased) <= max(4, leased.start / 64)
    assert len(leased) > 50


def test_session_that_ends__leaves_its_unread_rows_to_others() -> None:
    bench = two()
    ask(bench, "a", 1)
    read(bench, "a", 2, 100)
    leave(bench, "a", 4, 120)
    assert ask(bench, "b", 1, wanted=300) == [range(120, 250), range(250, 420)]
    assert read_count(bench.core._ctx.data) == 120


def exclude_after_100_rows(bench: Bench) -> None:
    """Let `a` read 100 rows of its lease of 250, and 50 more while it is excluded."""
    ask(bench, "a", 1)
    read(bench, "a", 2, 100)
    bench.core._fleet.exclude(["a"])
    read(bench, "a", 3, 150)


def test_excluded_learner__keeps_its_lease__and_its_refused_rows_are_free_once_it_has_read_them_all() -> None:
    bench = two()
    exclude_after_100_rows(bench)
    assert ask(bench, "b", 1, wanted=50) == [range(250, 300)]
    read(bench, "a", 4, 250)
    assert ask(bench, "b", 2, wanted=160) == [range(100, 250), range(300, 310)]


def test_excluded_learner_that_leaves__frees_its_refused_and_its_unread_rows() -> None:
    bench = two()
    exclude_after_100_rows(bench)
    leave(bench, "a", 4, 170)
    assert ask(bench, "b", 1, wanted=200) == [range(100, 250), range(250, 300)]


def test_readmitted_learner__frees_only_its_refused_rows__and_reads_on() -> None:
    bench = two()
    exclude_after_100_rows(bench)
    bench.core._fleet.exclude([])
    read(bench, "a", 4, 160)
    read(bench, "a", 5, 250)
    assert ask(bench, "b", 1, wanted=70) == [range(100, 160), range(250, 260)]
    assert read_count(bench.core._ctx.data) == 190


def test_rows_refused_from_the_start_of_a_lease__do_not_replace_that_lease_in_the_ledger() -> None:
    bench = two()
    ask(bench, "a", 1)
    bench.core._fleet.exclude(["a"])
    read(bench, "a", 2, 50)
    bench.core._fleet.exclude([])
    read(bench, "a", 3, 60)
    leave(bench, "a", 4)
    assert read_count(bench.core._ctx.data) == 1, "only the row that identifies the piece"


def test_learner_that_is_away__keeps_its_rows_until_the_end_of_the_epoch() -> None:
    bench = two()
    ask(bench, "a", 1)
    read(bench, "a", 2, 100)
    piece = oldest_piece(bench, "a")
    go_away(bench, "a")
    wait(bench, 600)
    assert not returns(bench), "the epoch goes on"
    number = take_all(bench, "b", 1, until=ROWS - 1)
    assert not returns(bench)
    assert ask(bench, "b", number, wanted=200) == [range(100, 118)], "an eighth of what is left"
    wait(bench, 100)
    assert returns(bench) == 1
    back(bench, "a")
    bench.receive_from("a", DataRequest(3, read=(piece._replace(offset=180),)))
    assert read_count(bench.core._ctx.data) == 100, "the rows that it has read meanwhile are no longer its own"


def test_restart__goes_on_with_the_leases_on_the_tape() -> None:
    bench = two()
    ask(bench, "a", 1)
    read(bench, "a", 2, 100)
    ask(bench, "b", 1)
    before = bench.core._ctx.data.state()
    restarted(bench)
    assert bench.core._ctx.data.state() == before
    back(bench, "a")
    assert ask(bench, "a", 1) == [range(250)], "the answer may have been lost"
    bench.pass_ns(100 * S)
    read(bench, "a", 3, 150)
    assert read_count(bench.core._ctx.data) == 150


def test_data_sets_of_different_length__are_refused__with_both_lengths() -> None:
    bench = two()
    ask(bench, "a", 1)
    assert ask(bench, "b", 1, rows=980) == []
    fault = answer_to(bench, "b").fault
    assert "learner b has other data than the run (980 rows instead of 4,000)" in fault
    assert [line.text for line in bench.written(NoticeLine)] == [fault]


def test_data_set__with_other_rows__is_refused__unless_only_a_few_differ() -> None:
    bench = Bench(learners=4)
    fingerprints = {"a": (1, 2, 3, 4), "b": (1, 2, 0, 0), "c": (1, 2, 3, 0), "d": ()}
    for name, fingerprint in fingerprints.items():
        bench.join(name)
        ask(bench, name, 1, fingerprint=(("ids", bytes(fingerprint)),))
    faults = {name: answer_to(bench, name).fault for name in fingerprints}
    assert faults.pop("b").startswith(
        "learner b has other data than the run (2 of 4 compared rows differ in field 'ids'); give it the run's"
    )
    assert set(faults.values()) == {""}


def test_data_set__with_fewer_rows_than_learners__goes_round() -> None:
    bench = Bench(learners=4)
    for name in "abcd":
        bench.join(name)
    leases = [ask(bench, name, 1, rows=3, least=2) for name in "abcd"]
    assert leases == [[range(2)], [range(2, 3), range(3, 4)], [range(4, 6)], [range(6, 8)]]


@pytest.mark.parametrize(
    "message",
    [
        rows_request(0, ROWS),
        DataRequest(1, sources=(Source(0, joined_names([0, 1]), dataset=DataSet(ROWS)),)),
        DataRequest(1, sources=tuple(Source.of_dataset(key, DataSet(ROWS)) for key in range(2))),
    ],
)
def test_request_that_makes_no_sense__ends_the_session(message: DataRequest) -> None:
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
    assert returns(bench) == 1


def test_greedy_learner__gets_a_bounded_number_of_rows_and_pieces() -> None:
    assert ask(two(), "a", 1, wanted=2**53, least=2**53, rows=ROWS_MAX) == [range(MINIMUM_LEASE_CAP)]
    bench = two()
    pieces = sum(len(ask(bench, "a", number, least=2**53, rows=1)) for number in range(1, 131))
    assert pieces == PIECES_MAX


def test_another_data_set__has_a_position_of_its_own() -> None:
    bench = two()
    ask(bench, "a", 1)
    assert not ask(bench, "b", 1, rows=700)
    leave(bench, "a", 2, 100)
    assert ask(bench, "b", 1, wanted=50, rows=700, is_first=False) == [range(50)]
    rest = oldest_piece(bench, "b")._replace(offset=20)
    bench.receive_from("b", DataRequest(2, read=(rest,), returned=(rest,)))
    assert ask(bench, "b", 3, wanted=10, key=1, is_first=False) == [range(100, 110)]
    assert ask(bench, "b", 4, wanted=10, rows=700, key=2, is_first=False) == [range(20, 30)]
    ledger = DataLedger()
    for each in bench.actions:
        if isinstance(each, Write):
            ledger.feed(each.record)
    assert ledger.state() == bench.core._ctx.data.state(), "the tape gives the same state"


@pytest.mark.parametrize("has_grown", [True, False])
def test_a_longer_data_set__keeps_the_position__if_it_begins_with_the_old_one(has_grown: bool) -> None:
    bench = two()
    seen = []
    for name, rows in (("a", ROWS), ("b", 6000)):
        shift = 0 if has_grown else rows
        fingerprint = (("ids", bytes((row + shift) % 251 for row in fingerprint_rows(rows))),)
        for number in range(1, 2 if name == "a" else 120):
            for positions in ask(bench, name, number, rows=rows, fingerprint=fingerprint):
                seen += rows_at(positions.start, positions.stop, rows, "r", answer_to(bench, name).growth).tolist()
        if name == "a":
            del seen[100:]
            leave(bench, "a", 2, 100)
            confirm_data(bench)
    assert (sorted(seen[:6000]) == list(range(6000))) == has_grown


def test_another_data_set__is_refused_after_a_restart__although_nobody_reads_the_old_one() -> None:
    bench = two()
    ask(bench, "a", 1)
    restarted(bench)
    back(bench, "b")
    ask(bench, "b", 1, rows=700)
    assert "700 rows instead of 4,000" in answer_to(bench, "b").fault


def test_samplers_that_differ__get_rows__and_a_notice_of_what_an_epoch_covers() -> None:
    (bench := two()).join("c")
    for name, order in (("a", 7), ("b", 7), ("c", 8)):
        assert ask(bench, name, 1, order=order)
    [notice] = bench.written(NoticeLine)
    assert "learner c and learner a order their data differently, so some rows will repeat" in notice.text


def is_refused(bench: Bench, name: str, content: str, field: str = "ids", **fields: Any) -> bool:
    return not ask(bench, name, 1, fingerprint=((field, content.encode()),), **fields)


def training_run() -> Bench:
    """Return a run past its first slot, in which `a` and `b` read the same rows."""
    bench = two()
    assert not is_refused(bench, "a", "old")
    assert not is_refused(bench, "b", "old")
    for steps in range(1, 9):
        for name in "ab":
            bench.report(name, steps)
        bench.pass_ns(S)
    return bench


@pytest.mark.parametrize("difference", [{"content": "new"}, {"content": "old", "rows": ROWS + 3}], ids=["rows", "len"])
@pytest.mark.parametrize("restarts_syncer", [False, True])
def test_a_further_site__with_other_data__is_refused_at_any_time(difference: dict, restarts_syncer: bool) -> None:
    bench = training_run()
    if restarts_syncer:
        restarted(bench)
        back(bench, "a")
        back(bench, "b")
    for _ in range(2):
        bench.join("c")
        assert is_refused(bench, "c", **difference)
        assert "--private-data" in answer_to(bench, "c").fault
        leave(bench, "c", 0)


@pytest.mark.parametrize("new_name", ["b", "c"])
def test_a_restart_or_a_replacement__with_other_data__waits_for_the_owner(new_name: str) -> None:
    bench = training_run()
    leave(bench, "b", 8)
    bench.join(new_name)
    assert is_refused(bench, new_name, "new")
    assert answer_to(bench, new_name).awaits_owner
    assert f"--new-recipe --from-site {new_name}`" in answer_to(bench, new_name).fault
    leave(bench, new_name, 0)
    confirm_data(bench, new_name)
    for name, content, expected in [(new_name, "new", False), ("further", "new", False), ("stale", "old", True)]:
        bench.join(name)
        assert is_refused(bench, name, content) == expected


def test_only_the_site_that_the_owner_names__sets_the_data__and_sites_with_the_old_data_then_stop() -> None:
    bench = training_run()
    confirm_data(bench, "d")
    for name in "cd":
        bench.join(name)
    assert is_refused(bench, "c", "odd")
    assert not is_refused(bench, "d", "new")
    bench.receive_from("a", DataRequest(2))
    assert answer_to(bench, "a").awaits_owner


def test_data_that_a_running_script_opens__joins_the_plan() -> None:
    bench = training_run()
    assert ask(bench, "a", 2, key=1, fingerprint=(("ids", b"new"),), is_first=False)
    restarted(bench)
    back(bench, "a")
    for name, content in [("c", "new"), ("d", "old")]:
        bench.join(name)
        assert not is_refused(bench, name, content)


def test_a_first_site_that_compares_nothing__does_not_end_the_comparison_of_the_others() -> None:
    bench = two()
    assert ask(bench, "a", 1, is_strict=False)
    assert not is_refused(bench, "b", "old")
    bench.join("c")
    assert is_refused(bench, "c", "new")


def test_rows_without_a_common_field__are_other_data() -> None:
    bench = two()
    assert [is_refused(bench, name, "same", field=name) for name in "ab"] == [False, True]


def test_a_run_without_planned_data__admits_only_data_that_it_has_read() -> None:
    bench = training_run()
    bench.core._ctx.data.plan = DataPlan()  # As in a run of version 0.12.
    for name, content, expected in [("c", "new", True), ("d", "old", False)]:
        bench.join(name)
        assert is_refused(bench, name, content) == expected


def test_other_floats__are_other_data__unless_the_script_skips_the_check() -> None:
    bench = two()
    assert [is_refused(bench, name, name, "~latents") for name in "ab"] == [False, True]
    bench.join("c")
    assert ask(bench, "c", 1, is_strict=False)


def test_private_data__is_not_compared() -> None:
    bench = two()
    for name, rows in (("a", ROWS), ("b", 700)):
        bench.receive_from(name, replace(rows_request(1, rows), is_private=True))
        assert answer_to(bench, name).leases
