"""Green means healthy, and red means act: the headline, the metric and the summary show the same problems."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from atoll.monitor.analysis.attendance import EXPECTED_BACK_S
from atoll.monitor.analysis.diagnostics import summary_findings
from atoll.monitor.analysis.problems import EVENT_ALERT_S
from atoll.monitor.analysis.status import status
from atoll.monitor.display.console_lines import ConsoleLines
from atoll.monitor.display.metrics import MetricsPages, RunCollector
from atoll.monitor.display.run_end import close_run, closing_lines
from atoll.monitor.view.run_view import RunView
from atoll.protocol.messages import WASTED, Announce
from atoll.protocol.problems import Problem, ProblemKind
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.directory.terms import STANDBY_FILE, announce_takeover, announce_waiting, read_standby
from atoll.storage.tape.records import LeaseLine, MemberLine, NoticeLine, ProblemsLine, RefusalLine, StageLine
from atoll.syncer.machine.events import SettingsRequested, ShardSilence, SiteLockedOut
from atoll.syncer.serving.refusal_log import RECENT_MAX, RefusalLog
from atoll.syncer.serving.throttled_log import ThrottledLog
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World
from tests.support.views import fold
from tests.support.world_tapes import equal, tape_of, write_tape

RECIPE = {"steps": 0, "tokens": 600_000, "recipe_batch_tokens": 2000}


def make_world(learners: Sequence[LearnerSpec], kind: type[World] = World, **settings: Any) -> World:
    return kind(seed=1, learners=learners, **{"fragments": 4, "interval": 8, "steps": 300, **settings})


def view_at(world: World, at_s: float) -> RunView:
    world.run_until(lambda: world.clock.now_ns >= at_s * S, limit_s=at_s + 60)
    return fold(tape_of(world))


def problems(view: RunView) -> set[str]:
    """Return the labels of the metric, which must agree with the color of the headline."""
    [metric] = [metric for metric in RunCollector(view).collect() if metric.name == "atoll_problems"]
    labels = {" ".join(sample.labels.values()).strip() for sample in metric.samples}
    level = status(view).level
    assert (level == "bad") == any(label.startswith("critical") for label in labels)
    assert level != "good" or not labels
    return labels


def final_problems(world: World) -> list[str]:
    world.run()
    return [finding.text for finding in summary_findings(fold(tape_of(world)), "run")]


@pytest.mark.parametrize("step_ns", [100 * MS, 60 * S])
@pytest.mark.parametrize("settings", [{"steps": 48}, RECIPE | {"tokens": 96_000}, {"steps": 48, "dataset_rows": 999}])
def test_a_healthy_run__has_no_problem_at_any_time(step_ns: int, settings: dict[str, Any]) -> None:
    world = make_world(equal(2, step_ns=step_ns), **settings)
    assert final_problems(world) == []
    view = RunView()
    for line in tape_of(world):
        view.feed(line)
        if view.merges.times.count:
            assert problems(view) == set(), line


@pytest.mark.parametrize("yielding", [False, True])
@pytest.mark.parametrize("private", [False, True])
def test_a_planned_departure__is_a_problem_only_if_its_data_leaves(private: bool, yielding: bool) -> None:
    world = make_world(equal(2, private=private), **RECIPE)
    world.at(5 * S, lambda: world.agents["l1"].learner.terminate(yielding=yielding))
    view = view_at(world, 15)
    assert problems(view) == ({"warning absent l1"} if private else set())
    assert (status(view).level == "good") != private
    assert len(final_problems(world)) == private


def test_a_shared_source__that_only_the_departed_site_has_read() -> None:
    world = make_world(equal(2), dataset_rows=10_000)
    world.at(5 * S, lambda: world.agents["l1"].learner.terminate(yielding=False))
    view = view_at(world, 10)
    assert problems(view) == set()
    lease = next(line for line in world.records(LeaseLine) if line.session.name == "l1")
    other_piece = lease.leases[0][0]._replace(source=2)
    view.feed(replace(lease, now_ns=view.last_ns, leases=((other_piece,),)))
    assert problems(view) == {"warning absent l1"}
    view.stages.append(StageLine(slot=view.progress.closed_slot))
    assert problems(view) == set(), "the owner has changed the plan since"


@pytest.mark.parametrize(("newcomer", "left"), [("spot", set()), ("new@other", {"critical absent l1"})])
def test_a_failed_machine__is_missed_until_its_site_replaces_it(newcomer: str, left: set[str]) -> None:
    world = make_world([*equal(2), LearnerSpec(name=newcomer, joins_at_ns=10 * S)], expected=2)
    world.at(5 * S, lambda: world.crash("l1", back_after_ns=None))
    assert problems(view_at(world, 9)) == {"critical absent l1"}
    view = view_at(world, 15)
    assert problems(view) == left
    view.silent_s = EXPECTED_BACK_S
    assert "critical absent l1" not in problems(view)


@pytest.mark.parametrize("is_revoked", [False, True])
def test_an_expired_ticket__is_a_problem__but_a_revoked_one_is_not(is_revoked: bool) -> None:
    world = make_world([*equal(1), LearnerSpec(name="a@far")])
    world.at(5 * S, lambda: world.syncer.feed(SiteLockedOut("far", "no ticket", is_revoked)))
    view = view_at(world, 8)
    assert problems(view) == (set() if is_revoked else {"critical absent a@far"})
    assert is_revoked or "`atoll ticket`" in status(view).warnings[0]


def test_a_far_batch__is_a_problem_from_the_start__through_a_restart__and_in_the_summary(tmp_path: Path) -> None:
    world = make_world(equal(2, tokens=4000), **RECIPE | {"tokens": 200 * 4000})
    world.at(4 * S, lambda: world.syncer.die(S))
    for at_s in (1, 5.01, 8):
        assert "warning recipe" in problems(view_at(world, at_s))
    world.run()
    view = fold(tape_of(world))
    summary = close_run(write_tape(tmp_path, tape_of(world)), view, is_paused=False)
    [problem] = summary["problems"]
    assert float(problem["text"].split(" times")[0].split()[-1]) == pytest.approx(4, rel=0.2)
    assert "restart" not in problem["text"]
    assert f"problem    {problem['text']}" in closing_lines(tmp_path, summary, view)


def test_the_remedy_for_a_large_batch__ends_the_problem() -> None:
    world = make_world(equal(2, tokens=2000), **RECIPE)
    assert problems(view_at(world, 3)) == {"warning recipe"}
    world.agents["l1"].learner.terminate(yielding=False)
    assert problems(view_at(world, 6)) == set()


def test_steps_that_change_nothing() -> None:
    class Frozen(World):
        def fault_of(self, announce: Announce) -> tuple[bool, bool, float]:
            return True, True, 0.0 if announce.c_tokens % 1000 else 1.0

    world = make_world([*equal(2), LearnerSpec(name="idle", tokens=1001)], Frozen, steps=80)
    assert problems(view_at(world, 5)) == {"critical faulty idle"}
    assert ["idle adds nothing" in text for text in final_problems(world)] == [True]


def test_a_stuck_syncer__is_noticed_by_time__and_its_outage_stays_until_the_run_is_extended() -> None:
    world = make_world(equal(2, step_ns=S), shards=2, steps=1000)
    assert problems(view_at(world, 20)) == set()
    world.syncer.shards[0].die(150 * S)
    view = view_at(world, 21)
    view.alerts.problems = ()  # A syncer that is starved reports nothing.
    view.feed(NoticeLine(100 * S, ""))
    assert problems(view) == {"critical syncer"}
    view.lifecycle.suspend(is_tape_closed=False)
    assert problems(view) == {"critical syncer"}
    view.lifecycle.suspend(is_tape_closed=True)
    assert problems(view) == set()
    view = view_at(world, 260)
    assert problems(view) == {"warning other"}
    view.feed(NoticeLine(view.last_ns + int(EVENT_ALERT_S) * S, ""))
    assert "warning other" not in problems(view)
    assert any("atoll set RUN steps=" in text for text in status(view).warnings)
    world.syncer.feed(SettingsRequested("extend", (("steps", 1200),)))
    view = view_at(world, 270)
    assert problems(view) == set()
    assert ["steps without merges" in finding.text for finding in summary_findings(view, "run")] == [True]


def test_an_outage_of_a_small_share__raises_no_alert() -> None:
    world = make_world(equal(2, step_ns=S), shards=2, steps=100_000)
    world.at(20 * S, lambda: world.syncer.shards[0].die(256 * S))
    view = view_at(world, 400)
    assert any("steps without merges" in line.text for line in world.records(NoticeLine))
    assert problems(view) == set()


@pytest.mark.parametrize("count", [1, 3])
def test_short_outages__stay_in_the_summary__once_they_add_up(count: int) -> None:
    world = make_world(equal(2, step_ns=S), steps=20_000)
    for index in range(count):
        world.at((20 + 140 * index) * S, lambda: world.syncer.die(100 * S))
    view = view_at(world, 20 + 140 * count)
    assert problems(view) == set()
    texts = [finding.text for finding in summary_findings(view, "run")]
    shares = [float(share) for text in texts for share in re.findall(r"without merges, or ([\d.]+)%", text)]
    assert shares == ([] if count == 1 else [pytest.approx(1.5, abs=0.2)])


def test_a_rollback__is_no_restart_of_the_syncer() -> None:
    world = make_world(equal(2))
    view_at(world, 10)
    assert world.syncer.roll_back(world.syncer.snapshot().committed.ancestors()[0], ReasonCode.ROLLED_BACK)
    assert status(view_at(world, 15)).syncer_restarts == 0
    assert world.syncer.die(S)
    assert status(view_at(world, 20)).syncer_restarts == 1


@pytest.mark.parametrize(
    ("source", "is_replacement", "is_missed"), [(2, False, True), (None, False, False), (2, True, False)]
)
def test_a_shared_source__that_only_a_late_site_reads(
    source: int | None, is_replacement: bool, is_missed: bool
) -> None:
    world = make_world([*equal(1), LearnerSpec(name="b", joins_at_ns=16 * S)], expected=1, dataset_rows=10_000)
    if is_replacement:
        world.at(15 * S, lambda: world.agents["l0"].learner.terminate(yielding=False))
    view = view_at(world, 28)
    if source is not None:
        view.newest_sessions()["b"].add_source(source)
    assert any("the data of b was missing" in text for text in status(view).warnings) == is_missed


@pytest.mark.parametrize("private", [False, True])
@pytest.mark.parametrize("gap", ["crash", "late join", "hang"])
def test_missing_data__stays_in_the_summary__after_its_site_is_back(gap: str, private: bool) -> None:
    joins_at_ns = 16 * S if gap == "late join" else 0
    learners = [*equal(1, private=private), LearnerSpec(name="b", private=private, joins_at_ns=joins_at_ns)]
    world = make_world(learners, expected=1 if joins_at_ns else 2)
    if gap == "crash":
        world.at(5 * S, lambda: world.crash("b", back_after_ns=15 * S))
    elif gap == "hang":
        world.at(5 * S, lambda: world.agents["b"].bulk.hold())
        world.at(20 * S, lambda: world.agents["b"].bulk.release())
    view = view_at(world, 28)
    assert problems(view) == set(), "nothing is left to do"
    assert any("the data of b was missing" in text for text in status(view).warnings) == private
    shares = [int(share) for text in final_problems(world) for share in re.findall(r"missing for (\d+)%", text)]
    assert shares == [pytest.approx(52, abs=8)] * private
    assert ("the data of b was missing" in status(fold(tape_of(world))).headline) == private


def test_missing_data__leaves_the_summary__with_a_rollback_of_its_gap() -> None:
    world = make_world(equal(2, private=True))
    world.at(8 * S, lambda: world.crash("l1", back_after_ns=12 * S))
    assert any("was missing" in text for text in status(view_at(world, 22)).warnings)
    oldest = world.syncer.snapshot().committed.ancestors()[0]
    assert oldest.now_ns < 8 * S
    assert world.syncer.roll_back(oldest, ReasonCode.ROLLED_BACK)
    assert final_problems(world) == []


@pytest.mark.parametrize("private", [False, True])
def test_a_site_that_stays_away_from_a_reopened_run__is_missed_only_for_its_data(private: bool) -> None:
    world = make_world(equal(2, private=private))
    world.at(5 * S, lambda: world.agents["l1"].learner.terminate(yielding=False))
    view_at(world, 7)
    assert world.syncer.roll_back(world.syncer.snapshot().committed.ancestors()[-1], ReasonCode.ROLLED_BACK)
    view_at(world, 20)
    view = RunView()
    for line in tape_of(world):
        is_its_end = isinstance(line, MemberLine) and (line.session.name, line.state) == ("l1", "ended")
        view.feed(replace(line, reason=Reason(ReasonCode.FINISHED)) if is_its_end else line)
    assert problems(view) == ({"warning absent l1"} if private else set())


def test_past_problems_of_two_sites__both_stay_in_the_summary() -> None:
    view = view_at(make_world(equal(2)), 5)
    for name, files in (("l0", 1), ("l0", 400), ("l1", 1)):
        problem = Problem(f"{name} cannot read {files} files", "repair them", kind=ProblemKind.FILES, subject=name)
        view.feed(ProblemsLine(view.last_ns, (problem,)))
    view.feed(ProblemsLine(view.last_ns, ()))
    causes = {finding.text.removeprefix("earlier in the run: ") for finding in summary_findings(view, "run")}
    assert causes == {"l0 cannot read 400 files", "l1 cannot read 1 files"}


def test_the_console__warns_once_of_missing_data__and_keeps_it_in_its_progress_lines() -> None:
    world = make_world(equal(2, private=True))
    world.at(5 * S, lambda: world.agents["l1"].learner.terminate(yielding=False))
    world.run()
    console = ConsoleLines()
    lines = [text for record in tape_of(world) for text in console.feed(record) if "data of l1" in text]
    assert [text.startswith("warning") for text in lines[:2]] == [True, False]


def test_a_notice_of_waste__ends_when_its_learner_leaves_for_good() -> None:
    world = make_world(equal(2))
    world.at(5 * S, lambda: world.agents["l1"].learner.terminate(yielding=False))
    for at_s, expected in ((4, {"warning data"}), (10, set())):
        view_at(world, at_s)
        first, *lines = tape_of(world)
        early = [line for line in lines if getattr(line, "now_ns", 0) < 2 * S]
        notice = NoticeLine(2 * S, "l1 repeats l0; seed it", WASTED, ("l1", "l0"))
        view = fold([first, *early, notice, *lines[len(early) :]])
        assert problems(view) == expected
        assert any("l1 repeats l0" in finding.text for finding in summary_findings(view, "run"))


def test_a_problem_without_a_remedy__is_only_a_note() -> None:
    view = view_at(make_world(equal(2)), 5)
    view.feed(ProblemsLine(view.last_ns, (Problem("2% may repeat", remedy=None, kind=ProblemKind.FILES),)))
    assert problems(view) == set()
    assert [finding.text for finding in summary_findings(view, "run")] == ["earlier in the run: 2% may repeat"]


def test_each_unused_checkpoint__is_an_alert_for_an_hour() -> None:
    view = view_at(make_world(equal(2)), 5)

    def is_alert_after(checkpoint: str, delay_s: float) -> bool:
        problem = Problem("it is not used", "start a new run", kind=ProblemKind.UNUSED_CHECKPOINT, subject=checkpoint)
        view.feed(ProblemsLine(view.last_ns + int(delay_s) * S, (problem,)))
        return "warning other" in problems(view)

    assert is_alert_after("step-100", 1)
    assert not is_alert_after("step-100", 2 * EVENT_ALERT_S)
    assert is_alert_after("step-400", 1)


def test_time_left__follows_the_pace_since_an_extension() -> None:
    world = make_world(equal(2, step_ns=S), steps=300)
    view_at(world, 100)
    world.syncer.feed(SettingsRequested("extend", (("steps", 400),)))
    assert status(view_at(world, 120)).left_s == pytest.approx(280, rel=0.1)


def test_a_frozen_shard__is_not_blamed_on_the_sites(tmp_path: Path) -> None:
    world = make_world(equal(2), shards=2, steps=1000)
    view_at(world, 5)
    for agent in world.agents.values():
        agent.bulk.hold()
    world.syncer.feed(ShardSilence(1, is_silent=True))
    assert problems(view_at(world, 30)) == {"critical syncer"}
    pages = MetricsPages(write_tape(tmp_path, tape_of(world)))
    pages.ready = True
    assert pages.readiness().status.startswith("503")
    for agent in world.agents.values():
        agent.bulk.release()
    world.syncer.feed(ShardSilence(1, is_silent=False))
    assert problems(view_at(world, 40)) == set()


def test_a_standby__is_missed_only_if_there_was_one(tmp_path: Path) -> None:
    view = view_at(make_world(equal(2)), 5)

    def read_problems() -> set[str]:
        view.standby = read_standby(tmp_path)
        return problems(view)

    (tmp_path / "terms").mkdir()
    assert read_problems() == set()
    announce_waiting(tmp_path, STANDBY_FILE, is_waiting=True)
    assert read_problems() == set()
    os.utime(tmp_path / "terms" / "standby", (0, 0))
    assert read_problems() == {"warning syncer"}
    announce_takeover(tmp_path)
    assert read_problems() == {"warning syncer"}


@pytest.mark.parametrize("name", ["late@far", ""])
def test_a_refused_site__is_a_problem_through_a_restart__until_it_joins(name: str) -> None:
    world = make_world([*equal(2), LearnerSpec(name="late@far", joins_at_ns=12 * S)], expected=2)
    world.at(3 * S, lambda: world.syncer.die(S))
    for at_s, expected in ((10, {f"critical refused {name}".strip()}), (15, set())):
        view_at(world, at_s)
        first, *lines = tape_of(world)
        assert problems(fold([first, RefusalLine(0, "far", name, "another model; use the run's"), *lines])) == expected


def test_refusals__wait_for_the_tape__and_are_bounded() -> None:
    lines: list[RefusalLine] = []
    log = RefusalLog(ThrottledLog(print))
    log.record("far", "another version")
    assert lines == []
    log.begin(lines.append, lambda: 0)
    for number in range(1000):
        log.record("far", "another model", f"l{number // 2}")
    assert lines[0].text == "another version"
    assert len({line.name for line in lines}) == len(lines) == RECENT_MAX


def test_a_refusal_for_another_reason__is_recorded_at_once() -> None:
    lines: list[RefusalLine] = []
    log = RefusalLog(ThrottledLog(print))
    log.begin(lines.append, lambda: 0)
    for text in ("too short", "too short", "a used folder"):
        log.record("far", text, "a")
    assert [line.text for line in lines] == ["too short", "a used folder"]


def test_missing_data__stays_in_the_summary__if_its_site_is_back_only_for_the_end() -> None:
    world = make_world(equal(2, private=True))
    world.at(5 * S, lambda: world.hang("l1", 25_150 * MS))
    [text] = final_problems(world)
    assert "the data of l1 was missing for 8" in text
