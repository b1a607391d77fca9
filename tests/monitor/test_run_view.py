"""The view of a run and its notices, on tapes of simulated runs."""

from __future__ import annotations

import io
import re
from collections import Counter
from dataclasses import replace

import pytest
from rich.console import Console

from atoll.monitor.analysis.diagnostics import advice, explain_unmerged, findings
from atoll.monitor.analysis.finding import LISTED_MAX
from atoll.monitor.analysis.recent import window
from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.live_view import LiveView
from atoll.monitor.display.live_view import draw as draw_picture
from atoll.monitor.view import run_view as view_module
from atoll.monitor.view.run_view import RunView
from atoll.protocol.messages import SessionId
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import ClosedLine, MemberLine, OutcomeLine, ReportLine, SessionEndLine, SlotLine
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.faults import FaultWorld
from tests.simulation.random_plans import draw
from tests.support.views import fold
from tests.support.world_tapes import equal, tape_of, work, world


def text_of(view: RunView, width: int) -> str:
    console = Console(width=width, record=True, file=io.StringIO())
    console.print(draw_picture(status(view), width))
    return console.export_text()


# ------------------------------------------------------------ any run


@pytest.mark.parametrize("seed", [0, 2, 4, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 3, *range(5, 12)))])
def test_view__is_never_at_a_loss(seed: int) -> None:
    """Any faults, any moment: status and findings can be computed, and nothing is out of range."""
    found = FaultWorld(draw(seed))
    found.run_plan()
    view = RunView()
    for index, line in enumerate(tape_of(found)):
        view.feed(line)
        if index % 37 == 0:
            check(view)
    check(view)
    assert text_of(view, 80)


def check(view: RunView) -> None:
    now = status(view)
    assert 0 <= now.progress <= 1
    assert now.kept is None or 0 <= now.kept <= 1
    assert all(row.merged is None or 0 <= row.merged <= 1 for row in now.learners)
    assert all(row.lag_slots is None or 0 <= row.lag_slots <= now.slot for row in now.learners)
    assert all(finding.text for finding in findings(view))
    found = Counter(finding.kind for finding in advice(view))
    assert found
    assert max(found.values()) <= LISTED_MAX + 1


def test_view__incremental_and_whole_are_the_same() -> None:
    lines = tape_of(world(equal(3)))
    view = RunView()
    for line in lines:
        view.feed(line)
    assert status(view) == status(fold(lines))
    assert summarise(view) == summarise(fold(lines))


def test_history__adds_up_to_the_tape() -> None:
    found = world([*equal(2), LearnerSpec(name="slow", step_ns=400 * MS)])
    view = fold(tape_of(found))
    slots = [line for line in found.records(SlotLine) if line.slot <= found.slots]
    rows = [row for row in view.history.slots.values() if view.is_regular(row.slot)]
    assert len(rows) == len(slots)
    assert sum(len(row.merged) for row in rows) == sum(len(line.merged) for line in slots)
    for name in ("l0", "l1", "slow"):
        share = view.participation.by_learner[name]
        assert share.total == sum(name in [part.name for part in row.merged] for row in rows) <= share.slots


def test_losses__are_means_between_points() -> None:
    view = fold(tape_of(world(equal(2))))
    points = view.history.losses(10)
    assert 10 <= len(points) <= 20
    assert all(loss == pytest.approx(1.0 / view_tokens(view), rel=1e-6) for _, _, loss in points)


def test_losses__are_not_diluted_by_a_learner_without_one() -> None:
    lines = [
        replace(line, loss_sum=0.0 if line.session.name == "l1" else 2.8 * line.tokens)
        if isinstance(line, ReportLine)
        else line
        for line in tape_of(world(equal(2)))
        if not isinstance(line, SessionEndLine)
    ]
    assert {round(point.loss, 6) for point in fold(lines).history.losses()} == {2.8}


def view_tokens(view: RunView) -> float:
    """Stand-ins have a loss of 1.0 per step."""
    return view.work.tokens / view.work.loss_sum


# ------------------------------------------------------------ warnings


def test_status__of_a_run_that_is_over_has_its_mean_speed_and_each_learners_last() -> None:
    found = world([*equal(2), LearnerSpec(name="slow", step_ns=400 * MS)])
    view = fold(tape_of(found))
    now = status(view)
    summary = summarise(view)
    assert now.phase == "over"
    assert now.tokens_per_s == pytest.approx(summary["tokens_per_s"])
    quick, _, slow = now.learners
    assert quick.step_s is not None
    assert slow.step_s == pytest.approx(4 * quick.step_s, rel=0.1)


def test_finding__a_learner_unmerged_for_long_with_its_reason() -> None:
    thin = LearnerSpec(name="thin", up_bytes_per_s=5_000)
    made = world([*equal(2), thin], fragment_values=10_000, overlap=1, steps=400, bits=16, stale_max=1)
    view = RunView()
    kinds = set()
    texts = []
    for line in tape_of(made):
        view.feed(line)
        for finding in findings(view):
            kinds.add(finding.kind)
            texts.append(finding.text)
    assert "unmerged" in kinds
    assert any(text.startswith("thin has not been merged for") and "uplink is too slow" in text for text in texts), (
        texts[:3]
    )


HEALTHY = {
    "two": equal(2),
    "four": equal(4),
    "one is slow": [*equal(2), LearnerSpec(name="slow", step_ns=400 * MS)],
    "one is late": [*equal(2), LearnerSpec(name="late", joins_at_ns=5 * S)],
    "all but one are late": [*equal(1), *(LearnerSpec(name=f"late{i}", joins_at_ns=(3 + i) * S) for i in range(3))],
}


@pytest.mark.parametrize("fragments", [4, *(pytest.param(fragments, marks=pytest.mark.slow) for fragments in (1, 8))])
@pytest.mark.parametrize("who", HEALTHY)
def test_finding__work_that_is_on_its_way_is_no_waste(who: str, fragments: int) -> None:
    """At no moment: not at the start, not when one has joined."""
    view = RunView()
    for line in tape_of(world(HEALTHY[who], fragments=fragments, interval=24, steps=240)):
        view.feed(line)
        if isinstance(line, SlotLine):
            wasted = [finding.text for finding in findings(view) if finding.kind == "yield"]
            assert not wasted, (view.progress.closed_slot, wasted)


def test_finding__first_rounds_of_many_fragments__are_no_waste() -> None:
    view = RunView()
    for line in tape_of(world(equal(2), fragments=24, interval=24, steps=96)):
        view.feed(line)
        assert not [finding.text for finding in findings(view) if finding.kind == "yield"]


def test_finding__waste() -> None:
    thin = [LearnerSpec(name=name, up_bytes_per_s=20_000) for name in ("a", "b")]
    view = RunView()
    texts = []
    for line in tape_of(world([*equal(1), *thin], fragment_values=10_000, overlap=1, steps=400, bits=16, stale_max=1)):
        view.feed(line)
        texts += [finding.text for finding in findings(view) if finding.kind == "yield"]
    assert any(re.match(r"only \d+% of what was computed in the last \d+ slots was merged; ", text) for text in texts)


def test_finding__a_memory_that_is_too_small() -> None:
    narrow = {"learners": equal(3), "merge_ns": 300 * MS, "overlap": 4}
    assert "memory" not in {finding.kind for finding in findings(fold(tape_of(world(**narrow, memory=12))))}
    [found] = [f for f in findings(fold(tape_of(world(**narrow, memory=4)))) if f.kind == "memory"]
    assert "waited for free memory in the syncer" in found.text
    assert "--memory" in found.text


def test_advice__where_nothing_is_wrong_it_says_so() -> None:
    (found,) = advice(fold(tape_of(world(equal(3)))))
    assert found.kind == "good"


def test_reason__that_a_run_ends_is_none_that_a_setting_could_change() -> None:
    lines = tape_of(world(equal(3)))
    outcome = next(line for line in lines if isinstance(line, SlotLine))
    ends = [
        OutcomeLine(outcome.now_ns, 9, work("l0", 1, 1, seq), 100, "missed", Reason(ReasonCode.RUN_ENDING))
        for seq in range(9)
    ]
    assert explain_unmerged(fold([*lines, *ends]), ["l0"]).startswith(
        "l0 announced no contribution: merging was interrupted"
    )
    closed = OutcomeLine(
        outcome.now_ns, 9, work("l0", 1, 1, 9), 100, "missed", Reason(ReasonCode.SLOT_CLOSED, "slot 9")
    )
    assert (
        explain_unmerged(fold([*lines, *ends, closed]), ["l0"])
        == f"mostly because {Reason(ReasonCode.SLOT_CLOSED).with_remedy()}"
    )


def test_advice__too_early() -> None:
    (found,) = advice(RunView())
    assert found.kind == "early"


def test_window__of_no_slots_is_all_none() -> None:
    found = window(RunView())
    assert found.rows == []
    assert found.participation is None
    assert found.slot_ns is None


# ------------------------------------------------------------ pictures


@pytest.mark.parametrize("width", [40, 80, 200])
def test_live__every_line_fits(width: int) -> None:
    view = fold(tape_of(world([*equal(3), LearnerSpec(name="a-learner-with-a-long-name", step_ns=400 * MS)]))[:900])
    text = text_of(view, width)
    assert max(map(len, text.splitlines())) <= width
    assert "l0" in text


def test_status__in_80_columns__breaks_no_phrase() -> None:
    now = replace(status(fold(tape_of(world(equal(2))))), tokens=10**11, evaluated=2.5, evaluated_at=0.5)
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(draw_picture(now, 80))
    assert re.search(r"held-out 2.500 at 50%\)\nwork merged \d+%  participation \d+%\n", console.export_text())


def test_live__redraws_now_and_then_and_says_lines_above() -> None:
    now = [0.0]
    console = Console(width=100, record=True, force_terminal=True, file=io.StringIO())
    live = LiveView(console, clock=lambda: now[0])
    with live:
        for line in tape_of(world(equal(2))):
            now[0] += 0.01
            live.feed(line)
    assert "learner l0 is ready" in console.export_text()
    assert live.view.phase == "over"


@pytest.mark.slow
def test_live__keeps_a_window_and_shows_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its memory does not grow with slots, nor with sessions that are over."""
    monkeypatch.setattr(view_module, "LIVE_SLOTS", 32)
    monkeypatch.setattr(view_module, "LIVE_SESSIONS", 4)
    lines = tape_of(world(equal(3), steps=800))
    first = next(i for i, line in enumerate(lines) if isinstance(line, ClosedLine) and line.slot > 100)
    came = [
        record
        for n in range(300)
        for session in [SessionId(f"guest{n}", 1000 + n)]
        for record in (
            MemberLine(lines[first].now_ns, session, "joining", "ready", Reason(ReasonCode.FIRST_PARAMETERS)),
            MemberLine(lines[first].now_ns, session, "ready", "ended", Reason(ReasonCode.LEFT)),
            SessionEndLine(
                lines[first].now_ns,
                session,
                Reason(ReasonCode.LEFT),
                0,
                0,
                0.0,
                (0,) * 4,
                (0,) * 4,
                (0,) * 4,
                (),
                0,
                0,
                0,
            ),
        )
    ]
    whole = RunView()
    live = RunView(live=True)
    for line in [*lines[:first], *came, *lines[first:]]:
        whole.feed(line)
        live.feed(line)
        assert len(live.history.slots) <= 3 * 32 + 4, "the newest, and a sample of the others"
    assert len(whole.history.slots) > 300
    assert len(live.sessions) < 20
    assert len(live.history.spans) < 80
    assert window(live) == window(whole)
    assert live.participation.overall.mean == whole.participation.overall.mean
    assert (live.work.tokens, live.participation.settled_slots) == (
        whole.work.tokens,
        whole.participation.settled_slots,
    )
    assert live.work.recent_loss.mean == pytest.approx(whole.work.recent_loss.mean, rel=0.05)
    there = [[row for row in status(view).learners if row.state != "ended"] for view in (live, whole)]
    assert there[0] == there[1]
