"""The dashboard's figures stay true through rollbacks, forks, restarts, pauses, and a store that fails or hangs."""

from __future__ import annotations

import json
import os
import shutil
import threading
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from atoll.monitor.analysis.status import status
from atoll.monitor.display import dashboard, page_feed
from atoll.monitor.display.dashboard import Dashboard
from atoll.monitor.display.page_data import ABSENT, OFFLINE, page_data, with_location
from atoll.monitor.view import run_view
from atoll.monitor.view.reader import TapeFollower
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.wall_clock import TermTimes, WallClock
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.files import Tape, load_past
from atoll.storage.tape.records import NoticeLine, Record, ReopenedLine, ReportLine, ResumedLine, StageLine
from atoll.testing.waiting import wait_for
from simulator.specs import S
from tests.support.dashboard_runs import (
    CLOUD_NAME,
    abandoned,
    forked,
    healthy,
    month,
    new_world,
    rolled_back,
    sixteen,
    until,
)
from tests.support.spiking_runs import train_until, with_losses
from tests.support.views import fold
from tests.support.world_tapes import equal, tape_of, write_tape

DAY_S = 86400
BEGAN_S = 1_700_000_000


def up_to_first(kind: type, lines: list[Record]) -> list[Record]:
    return lines[: 1 + next(index for index, line in enumerate(lines) if isinstance(line, kind))]


def known(values: list[float | None]) -> list[float]:
    return [value for value in values if value is not None]


# ------------------------------------------------------------ figures


def test_training_loss__leaves_out_what_a_rollback_has_undone() -> None:
    world = new_world(equal(2))
    train_until(world, 15)
    target = world.syncer.snapshot().committed.ancestors()[-3]
    assert world.syncer.roll_back(target, ReasonCode.ROLLED_BACK)
    train_until(world, 20)
    lines = list(with_losses(world, lambda _, at_s: 9.0 if target.now_ns / S + 0.5 < at_s <= 15.05 else 2.0))
    assert status(fold(until(lines, 15))).loss == pytest.approx(9.0)
    assert status(fold(up_to_first(ReopenedLine, lines))).loss == pytest.approx(2.0)
    assert status(fold(until(lines, 16))).loss == pytest.approx(2.0)
    data = page_data(fold(lines))
    for curve in (data["curve"], data["learners"][0]["curve"]):
        assert {loss for loss, tokens in zip(curve["loss"], curve["tokens"], strict=True) if tokens} == {2.0}


def test_time_left__is_unknown_without_a_learner() -> None:
    assert status(fold(until(abandoned(), 10))).left_s is not None
    assert status(fold(abandoned())).left_s is None


def test_restarted_syncer__is_not_green_until_a_learner_reports() -> None:
    world = new_world(equal(2))
    world.at(10 * S, lambda: world.syncer.die(S))
    train_until(world, 15)
    restarted = status(fold(up_to_first(ResumedLine, tape_of(world))))
    assert restarted.level == "busy"
    assert restarted.headline == "The syncer has restarted, and no learner has reported a step since."
    assert status(fold(tape_of(world))).level == "good"


@pytest.mark.parametrize("restarted", ["l0", "l1"])
def test_learning_rate__ignores_the_warm_up_of_a_restarted_learner__until_it_trains_alone(restarted: str) -> None:
    world = new_world(equal(2, jitter=0.4))
    world.at(5 * S, lambda: world.crash(restarted, back_after_ns=S))
    world.at(10 * S, lambda: world.crash("l1" if restarted == "l0" else "l0"))
    train_until(world, 12)
    first_sessions = {line.session for line in until(tape_of(world), 5) if isinstance(line, ReportLine)}
    lines = [
        replace(line, lr=0.02 if line.session in first_sessions else 0.001) if isinstance(line, ReportLine) else line
        for line in tape_of(world)
    ]
    assert set(page_data(fold(until(lines, 10)))["rates"]["lr"]) == {0.02}
    assert page_data(fold(lines))["rates"]["lr"][-1] == 0.001


def test_fork__counts_the_tokens_of_its_parent() -> None:
    data = page_data(fold(forked()))
    assert data["earlier_tokens"] == data["stages"]["tokens"][0] > 200_000
    assert data["model_tokens"] == pytest.approx(data["earlier_tokens"] + data["tokens"], rel=0.02)


@pytest.mark.parametrize("tape", [healthy, rolled_back, lambda: rolled_back(3)])
def test_steps__rise_to_the_length_of_the_run(tape: Callable[[], list[Record]]) -> None:
    data = page_data(fold(tape()))
    for curve in (data["curve"], data["rates"], data["learners"][0]["curve"]):
        assert [steps is None for steps in curve["steps"]] == [tokens is None for tokens in curve["tokens"]]
        assert known(curve["steps"]) == sorted(known(curve["steps"]))
        assert curve["steps"][-1] == pytest.approx(300, abs=6)


def test_steps__of_a_fork__begin_at_those_of_its_parent() -> None:
    data = page_data(fold(forked()))
    assert data["stages"]["steps"][0] == pytest.approx(data["earlier_tokens"] / 2000, abs=6)
    assert data["curve"]["steps"][-1] == pytest.approx(300, abs=6)


def test_steps__are_unknown_for_the_slots_of_an_older_overview() -> None:
    view = fold(healthy())
    for slot in range(1, 76):
        view.history.slots[slot].steps = None
    steps = page_data(view)["curve"]["steps"]
    assert steps[0] is None
    assert min(known(steps)) >= 150


def test_script_without_a_loss__has_no_curves_of_zeros() -> None:
    world = new_world(equal(2), steps=40)
    world.run()
    data = page_data(fold(with_losses(world, lambda *_: 0.0)))
    assert data["curve"]["loss"] == data["learners"][0]["curve"]["loss"] == data["speed"]["all"] == []


def test_departures__tell_a_kill_from_a_planned_end() -> None:
    marks = page_data(fold(sixteen()))["departures"]
    planned = dict(zip(marks["text"], marks["planned"], strict=True))
    assert planned == {"l2": True} | dict.fromkeys(("l1", "l3", "l4", "l5", "l6", CLOUD_NAME), False)


def test_timeline__is_offline_between_two_sessions__and_empty_after_the_last() -> None:
    world = new_world(equal(3))
    for name in ("l1", "l2"):
        world.at(3 * S, lambda name=name: world.agents[name].learner.terminate())
    world.at(8 * S, lambda: world.join(world.learners[1]))
    train_until(world, 12)
    _, returned, departed = page_data(fold(tape_of(world)))["learners"]
    middle = len(returned["cells"]) // 2
    assert (returned["cells"][middle], departed["cells"][middle]) == (OFFLINE, ABSENT)


def test_problems__include_those_that_the_status_leaves_to_the_dashboard() -> None:
    view = fold(sixteen())
    assert "2 more: see the dashboard" in status(view).warnings
    problems = page_data(view)["problems"]
    assert sum("has been offline" in text for text in problems) == 5
    assert not any("see the dashboard" in text for text in problems)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("use `atoll resume RUN`.", "use `atoll resume 'my runs/a'`."),
        ("repeat it with --run RUN", "repeat it with --run 'my runs/a'"),
        ("delete RUN/terms/standby", "delete 'my runs/a'/terms/standby"),
        ("RUN failed (KeyError: RUN)", "RUN failed (KeyError: RUN)"),
    ],
)
def test_remedies__name_the_run__and_leave_other_words(text: str, shown: str) -> None:
    assert with_location(text, "my runs/a") == shown


def test_month__of_constant_speed__has_level_curves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_view, "LIVE_SLOTS", 512)
    view = RunView(live=True, all_sessions=True)
    for line in month(4, 3600):
        view.feed(line)
    assert len(view.history.slots) < 1200
    data = page_data(view)
    assert data["curve"]["steps"][-1] == pytest.approx(7200, abs=20)
    sampled = sorted(data["links"]["in"][1:120])
    assert sampled[-1] == pytest.approx(sampled[len(sampled) // 2], rel=0.05)


# ------------------------------------------------------------ clock times


def write_term(run: Path, term: int, lines: list[Record], *, changed_s: float) -> None:
    tape = Tape(run / "tape", term, "", load_past(run / "tape"))
    for line in lines:
        tape.append(line)
    tape.close()
    os.utime(max((run / "tape").iterdir()), (changed_s, changed_s))


@pytest.fixture
def paused_twice(tmp_path: Path) -> Path:
    """A run that stops after 10 s, gets a new recipe a day later, and continues for 5 s after each further day."""
    run = tmp_path / "run"
    run.mkdir()
    first, *lines = until(healthy(), 10)
    first = replace(first, wall_time=datetime.fromtimestamp(BEGAN_S, UTC).isoformat())
    stage = StageLine(now_ns=10 * S, text="new recipe", plan=first.plan)
    write_term(run, 1, [first, *lines, NoticeLine(10 * S, "first")], changed_s=BEGAN_S + 10)
    write_term(run, 2, [stage], changed_s=BEGAN_S + DAY_S)
    write_term(run, 3, [NoticeLine(11 * S, "second"), NoticeLine(15 * S, "-")], changed_s=BEGAN_S + 2 * DAY_S + 5)
    write_term(run, 4, [NoticeLine(16 * S, "third"), NoticeLine(20 * S, "-")], changed_s=BEGAN_S + 3 * DAY_S + 5)
    return run


def event_times(run: Path) -> list[float | None]:
    [report] = json.loads(Dashboard({"run": run}).data())
    texts = [text for _, text in report["data"]["events"]]
    times = dict(zip(texts, report["data"]["events_unix_s"], strict=True))
    return [times[text] and times[text] - BEGAN_S for text in ("first", "new recipe", "second", "third")]


def test_event_times__include_pauses(paused_twice: Path) -> None:
    assert event_times(paused_twice) == pytest.approx([10, DAY_S, 2 * DAY_S + 1, 3 * DAY_S + 1], abs=60)


def test_absence__includes_a_pause() -> None:
    clock = WallClock((TermTimes(0, 5 * S, BEGAN_S), TermTimes(5 * S, 20 * S, BEGAN_S + 7200)))
    assert "l1 came back after 2 h 00 min" in [text for _, text in page_data(fold(sixteen()), clock=clock)["events"]]


def test_event_times__of_a_copy__are_unknown_after_the_first_term(paused_twice: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(paused_twice, tmp_path / "copy", copy_function=shutil.copy)
    assert event_times(copy) == [10, None, None, None]


# ------------------------------------------------------------ reading


@pytest.fixture
def restless(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(page_feed, "REST_FACTOR", 0)


def first_report(board: Dashboard) -> dict[str, Any]:
    return json.loads(board.data())[0]


@pytest.mark.usefixtures("restless")
def test_run_that_is_gone__keeps_its_data__and_spares_the_other_run(tmp_path: Path) -> None:
    runs = {name: write_tape(tmp_path / name, healthy()) for name in ("first", "second")}
    board = Dashboard(runs)
    runs["first"].rename(tmp_path / "away")
    wait_for(lambda: first_report(board)["error"], "the error")
    first, second = json.loads(board.data())
    assert (first["data"]["phase"], second["error"]) == ("over", None)
    (tmp_path / "away").rename(runs["first"])
    wait_for(lambda: first_report(board)["error"] is None, "the recovery")


@pytest.mark.usefixtures("restless")
def test_other_run_in_the_same_place__is_read_from_its_start(tmp_path: Path) -> None:
    def begin(lines: list[Record], run_id: str) -> Path:
        run = write_tape(tmp_path / "run", lines)
        (run / "run.toml").write_text(f'run_id = "{run_id}"\n')
        return run

    board = Dashboard({"run": begin(healthy(), "old")})
    (tmp_path / "run").rename(tmp_path / "old")
    begin(until(healthy(), 5), "new")
    wait_for(lambda: first_report(board)["data"]["progress"] < 0.5, "the new run")


@pytest.mark.usefixtures("restless")
def test_store_that_hangs__blocks_no_request__and_gets_one_reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    board = Dashboard({"run": write_tape(tmp_path / "run", healthy())})
    has_returned = threading.Event()
    reads = []

    def hang(*_: object) -> None:
        reads.append(None)
        has_returned.wait()

    monkeypatch.setattr(dashboard, "READ_WAIT_S", 0.01)
    monkeypatch.setattr(TapeFollower, "follow_into", hang)
    try:
        ages_s = [first_report(board)["age_s"] for _ in range(8)]
        wait_for(lambda: reads, "the read")
        assert ages_s == sorted(set(ages_s))
        assert len(reads) == 1
    finally:
        has_returned.set()
