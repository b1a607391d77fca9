"""summary.json and the console lines, compared with a small tape that was counted by hand."""

from __future__ import annotations

import dataclasses
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.console_lines import ConsoleLines
from atoll.monitor.view.counters import IntervalUnion, RecentLoss
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.totals import SlotMean
from atoll.protocol.config import Length, RunConfig
from atoll.protocol.messages import SessionId, Version
from atoll.protocol.plan import Plan
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.logs.evaluations import EvalLine
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import (
    ClosedLine,
    MemberLine,
    MergedContribution,
    NoticeLine,
    OutcomeLine,
    PhaseLine,
    QuorumLine,
    ReportLine,
    RunLine,
    SessionEndLine,
    SlotLine,
    StartLine,
)
from tests.support.tapes import write_tape
from tests.support.views import fold
from tests.support.world_tapes import work

SECOND = 1_000_000_000
A = 1
B = 2


def merged_one(name, generation, c_tokens, fragment=0):
    return MergedContribution(work(name, generation, fragment, 1), Version(0, 0), 2, c_tokens, 2, 1.0, "h", 1.0)


def slot_line(now, slot, fragment, n, *merged):
    return SlotLine(now * SECOND, slot, fragment, (0, n - 1), (0, n), merged, "u", 1.0, 0, 0)


def quorum(now, slot, progress):
    return QuorumLine(now * SECOND, slot, 1, 1, now * SECOND, 0, 0, 0, 0, progress, steps=slot)


def closed(now, slot, fragment, ready):
    return ClosedLine(now * SECOND, slot, fragment, Reason(ReasonCode.NO_GRACE), 0, ready, ready, ())


def report(now, name, generation, steps, tokens, loss_sum):
    return ReportLine(now * SECOND, SessionId(name, generation), steps, tokens, loss_sum, 0)


def ready(now, name, generation, before="joining"):
    return MemberLine(now * SECOND, SessionId(name, generation), before, "ready", Reason(ReasonCode.FIRST_PARAMETERS))


def end(now, name, generation, steps, tokens, loss_sum, merged, overwritten, lost, **timers):
    blocked = (("finish", SECOND // 2), ("capture", SECOND // 4))
    return SessionEndLine(
        now * SECOND, SessionId(name, generation), Reason(ReasonCode.FINISHED), steps, tokens, loss_sum, merged,
        overwritten, lost, blocked, 0, timers.get("step_max", SECOND // 8), SECOND,
    )  # fmt: skip


def tape():
    """Two fragments of 30 and 10 values, 4 regular slots of one step, learners a and b; b goes idle after slot 2."""
    config = RunConfig(run_id="r", fragments=2, interval=2, seed=9)
    yield RunLine(
        0, "now", config.to_dict(), "f", (30, 10), {"atoll": "0"}, (), plan=Plan(length=Length(steps=4), sites=2)
    )
    yield ready(1, "a", A)
    yield report(1, "a", A, 0, 0, 0.0)
    yield ready(1, "b", B)
    yield report(1, "b", B, 0, 0, 0.0)
    yield StartLine(1 * SECOND, ("a", "b"), Reason(ReasonCode.ALL_READY))
    yield PhaseLine(1 * SECOND, "running", 0, Reason(ReasonCode.ALL_READY))
    yield report(2, "a", A, 1, 100, 300.0)
    yield report(2, "b", B, 1, 100, 500.0)
    yield closed(2, 1, 1, 2)
    yield slot_line(2, 1, 1, 1, merged_one("a", A, 100), merged_one("b", B, 100))
    yield report(3, "a", A, 2, 200, 500.0)
    yield quorum(3, 2, 0.5)
    yield closed(3, 2, 0, 2)
    yield slot_line(3, 2, 0, 1, merged_one("a", A, 200))
    yield MemberLine(4 * SECOND, SessionId("b", B), "ready", "idle", Reason(ReasonCode.STALLED))
    yield OutcomeLine(4 * SECOND, 3, work("b", B, 1, 2), 100, "missed", Reason(ReasonCode.SLOT_CLOSED))
    yield closed(4, 3, 1, 1)
    yield SlotLine(4 * SECOND, 3, 1, (0, 1), (0, 1), (), "", 0.0, 0, 0)
    yield report(5, "a", A, 3, 300, 600.0)
    yield quorum(5, 4, 1.0)
    yield closed(5, 4, 0, 1)
    yield slot_line(5, 4, 0, 2, merged_one("a", A, 100), merged_one("b", B, 100))
    yield PhaseLine(5 * SECOND, "draining", 4, Reason(ReasonCode.ALL_SLOTS_CLOSED))
    yield closed(6, 5, 1, 1)
    yield slot_line(6, 5, 1, 2, merged_one("a", A, 200))
    yield end(7, "a", A, 3, 300, 600.0, (300, 300), (0, 0), (0, 0))
    yield end(7, "b", B, 1, 100, 500.0, (100, 100), (0, 0), (0, 0), step_max=SECOND)


def test_summary__equals_what_was_counted_by_hand():
    view = fold(tape())
    view.evaluations.results = [EvalLine(slot=4, loss=2.5, cpu_s=1.0)]
    summary = summarise(view, extra={"model": "tiny", "yield": "no"})
    assert (summary["mode"], summary["learners"], summary["seed"]) == ("decoupled", 2, 9)
    assert (summary["slots"], summary["steps"], summary["learner_steps"], summary["wall_s"]) == (4, 4, 4, 7.0)
    assert summary["tokens"] == {"computed": 400, "merged": 400.0, "overwritten": 0, "lost": 0, "pending": 0}
    assert summary["token_fragments"]["computed"] == 800
    assert summary["yield"] == 1.0
    assert summary["tokens_per_s"] == 400 / 4
    part = summary["participation"]
    assert part["mean"] == (1 + 0.5 + 0 + 1) / 4
    assert part["lowest_fragment"] == {"fragment": 1, "value": 0.5}
    # b was ready at slots 1 and 2 and merged, though idle, in 4: in 2 of 3. a: merged in 1, 2 and 4 of 4.
    assert part["lowest_learner"] == {"learner": "b", "value": 2 / 3}
    assert part["learners"]["a"] == 3 / 4
    assert summary["blocked_s"] == {"parameters": 0.0, "start": 0.0, "lock": 0.0, "finish": 1.0}
    assert summary["copy_s"] == {"capture": 0.5, "apply": 0.0}
    assert summary["step_max_s"] == 1.0
    assert summary["training_uptime"] == 1.0
    assert summary["merge_uptime"] == 1.0
    # The last tenth of 400 tokens is 40 of a's last 100, at a mean loss of 1.
    assert summary["train_loss"] == pytest.approx(1.0)
    assert summary["eval_loss"] == 2.5
    assert summary["model"] == "tiny"
    assert summary["contributions"] == {"missed": 1, "refused": 0}
    assert summary["fragment_versions"] == [[0, 2], [0, 2]]
    assert summary["versions"] == {"atoll": "0"}


def test_summary__is_the_same_from_a_tape_on_disk(tmp_path):
    write_tape(tmp_path / "tape", list(tape()))
    found = summarise(fold(entry.record for entry in read_tape(tmp_path / "tape")))
    assert json.loads(json.dumps(found)) == json.loads(json.dumps(summarise(fold(tape()))))


def test_summary__of_a_run_whose_syncer_died_keeps_the_rest_pending():
    lines = [line for line in tape() if not isinstance(line, SessionEndLine)]
    tokens = summarise(fold(lines))["token_fragments"]
    assert tokens == {"computed": 800, "merged": 800, "overwritten": 0, "lost": 0, "pending": 0}
    shorter = [line for line in lines if line.now_ns < 5 * SECOND]
    ledgers = summarise(fold(shorter))
    # a: 200 tokens, merged 200 of fragment 0 and 100 of fragment 1. b: 100, merged 0 and 100.
    assert ledgers["token_fragments"] == {"computed": 600, "merged": 400, "overwritten": 0, "lost": 0, "pending": 200}
    assert ledgers["tokens"]["pending"] == (30 * 100 + 10 * 100) / 40


@pytest.mark.parametrize("count", range(40))
def test_summary__of_any_beginning_of_a_tape_is_well_formed(count):
    summary = summarise(fold(list(tape())[:count]))
    fragments = summary["token_fragments"]
    assert fragments["computed"] == sum(fragments[outcome] for outcome in ("merged", "overwritten", "lost", "pending"))
    assert set(summary) == set(summarise(fold(tape())))
    json.dumps(summary, allow_nan=False)


def test_training_uptime__a_long_pause_is_not_stepping():
    view = RunView()
    lines = list(tape())[:7]
    lines += [report(1 + k, "a", A, k, 100 * k, 0.0) for k in range(1, 11)]
    lines += [report(111, "a", A, 11, 1100, 0.0)]
    for line in lines:
        view.feed(line)
    assert view.work.training_time.length == (10 + 5) * SECOND  # the liveness timeout is 5 s, and 4 steps take 4 s
    assert summarise(view)["training_uptime"] == 15 / 110


def test_merge_uptime__a_gap_of_more_than_ten_slot_times_counts_whole():
    def run(gap):
        lines = list(tape())[:7]
        times = [*range(2, 42), 41 + gap, 42 + gap]
        for slot, now in enumerate(times, 1):
            lines.append(slot_line(now, 1 + slot % 4, 0, slot, merged_one("a", A, 1)))
        return summarise(fold([*lines, report(42 + gap, "a", A, 1, 1, 0.0)]))["merge_uptime"]

    assert run(5) == 1.0
    assert run(20) == pytest.approx(41 / 61)


def test_merge_uptime__nothing_published_is_zero():
    assert summarise(fold(list(tape())[:9]))["merge_uptime"] == 0.0


@given(st.lists(st.tuples(st.integers(1, 50), st.floats(0, 9)), min_size=1, max_size=60))
def test_recent_loss__equals_the_mean_of_the_last_tenth(samples):
    recent = RecentLoss()
    single = []
    for tokens, loss in samples:
        recent.add(tokens, tokens * loss)
        single += [loss] * tokens
    wanted = 0.1 * len(single)
    total = sum(single[::-1][: int(wanted)])
    if int(wanted) < wanted:
        total += (wanted - int(wanted)) * single[::-1][int(wanted)]
    assert recent.mean == pytest.approx(total / wanted, rel=1e-6, abs=1e-9)


@given(st.lists(st.tuples(st.integers(0, 50), st.integers(0, 20)), max_size=40))
def test_union__equals_a_set_of_instants(spans):
    union = IntervalUnion()
    instants = set()
    for stop, length in sorted(spans):
        union.add(stop - length, stop)
        instants |= set(range(stop - length, stop))
    assert union.length == len(instants)


def test_console__one_line_per_interval_and_what_happens_to_members():
    console = ConsoleLines()
    said = [line for record in tape() for line in console.feed(record)]
    intervals = [line for line in said if "% done" in line]
    assert len(intervals) == 2
    training = "2 of 2 learners training | each in 75% of the merges"
    assert intervals[0].startswith(f" 50% done | loss 3.333 in the last 2.0 s | 150 tokens/s | {training}")
    assert "learner a is ready; waiting for 1 more learner" in said
    assert "learner b is ready" in said
    assert "training begins with 2 learners" in said
    assert any("b is idle: no new step" in line for line in said)
    assert any("training is done" in line for line in said)


def test_console__a_long_first_step_is_not_called_idle():
    console = ConsoleLines()
    said = [line for record in tape() if not isinstance(record, ReportLine) for line in console.feed(record)]
    assert "learner b has not finished its first step yet" in said
    assert not any("idle" in line or "is back" in line for line in said)


def without_losses(records):
    for record in records:
        yield dataclasses.replace(record, loss_sum=0.0) if hasattr(record, "loss_sum") else record


def test_a_loss_that_was_never_passed__is_no_zero():
    console = ConsoleLines()
    said = [line for record in without_losses(tape()) for line in console.feed(record)]
    assert any("tokens/s" in line for line in said)
    assert not any("loss" in line for line in said)
    assert summarise(fold(without_losses(tape())))["train_loss"] is None


def test_console__a_lost_learner_and_its_return_are_said():
    console = ConsoleLines()
    for record in list(tape())[:9]:
        console.feed(record)
    lost = console.feed(MemberLine(3 * SECOND, SessionId("b", B), "ready", "away", Reason(ReasonCode.DISCONNECTED)))
    assert lost == ["learner b went offline (connection closed)"]
    over = SessionEndLine(
        3 * SECOND, SessionId("b", B), Reason(ReasonCode.REPLACED), 1, 100, 1.0, (0, 100), (0, 0), (100, 0), (), 0, 0, 0
    )
    assert console.feed(over) == []  # a notice reports the lost three quarters of its work
    little = SessionEndLine(
        3 * SECOND, SessionId("b", B), Reason(ReasonCode.REPLACED), 1, 100, 1.0, (99, 100), (0, 0), (1, 0), (), 0, 0, 0
    )
    assert console.feed(little) == ["learner b lost 1 of the 100 tokens of its last session (it was started again)"]
    ended = MemberLine(3 * SECOND, SessionId("b", B), "away", "ended", Reason(ReasonCode.REPLACED))
    assert [line for line in console.feed(ended) if "left" in line] == []
    assert console.feed(ready(4, "b", 3)) == ["learner b is back"]
    assert console.feed(NoticeLine(4 * SECOND, "look")) == ["notice: look"]


def test_console__of_a_run_that_had_begun__has_a_loss_in_its_first_line():
    console = ConsoleLines()
    for record in list(tape())[:11]:
        console.view.feed(record)
    said = [line for record in list(tape())[11:] for line in console.feed(record)]
    first = next(line for line in said if "% done" in line)
    assert "loss" in first, said


def test_console__a_session_that_ends_is_said_at_once_and_that_nobody_is_left():
    console = ConsoleLines()
    for record in list(tape())[:9]:
        console.feed(record)
    left = MemberLine(3 * SECOND, SessionId("a", A), "ready", "ended", Reason(ReasonCode.INTERRUPTED))
    assert console.feed(left) == ["learner a has left (interrupted)"]
    assert console.feed(MemberLine(4 * SECOND, SessionId("b", B), "ready", "away", Reason(ReasonCode.SILENT))) == [
        "learner b went offline (no message within the timeout)",
        "no learner is online; waiting for one to join",
    ]
    assert console.feed(MemberLine(5 * SECOND, SessionId("b", B), "away", "ended", Reason(ReasonCode.NO_PLACE))) == [
        "learner b has left (the list of learners was full, and a new learner replaced it)"
    ]


def test_console__learners_that_nobody_expected_count_and_an_empty_interval_has_no_loss():
    config = RunConfig(run_id="r", fragments=1, interval=1)
    console = ConsoleLines()
    lines = [
        RunLine(0, "now", config.to_dict(), "f", (30,), {}, (), plan=Plan(length=Length(steps=2))),
        ready(1, "a", A),
        StartLine(1 * SECOND, ("a",), Reason(ReasonCode.ALL_READY)),
        PhaseLine(1 * SECOND, "running", 0, Reason(ReasonCode.ALL_READY)),
        ready(1, "b", B),
        quorum(2, 1, 0.5),
        closed(2, 1, 0, 2),
        SlotLine(2 * SECOND, 1, 0, (0, 0), (0, 0), (), "", 0.0, 0, 0),
    ]
    said = [line for record in lines for line in console.feed(record)]
    assert "training begins with 1 learner" in said
    assert said[-1].startswith(" 50% done | 2 of 2 learners training | each in 0% of the merges")


def test_lowest_fragment__is_the_first_of_equals__in_any_order_of_their_shares():
    view = fold(tape())
    view.participation.by_fragment = {0: SlotMean(), 1: SlotMean()}
    for first, second in zip((0.1, 0.2, 0.3), (0.3, 0.2, 0.1), strict=True):
        view.participation.by_fragment[0].add(first)
        view.participation.by_fragment[1].add(second)
    assert summarise(view)["participation"]["lowest_fragment"]["fragment"] == 0
