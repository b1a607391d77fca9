"""Green means healthy, and red means act: the headline, the metric and the summary show the same problems."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from atoll.cli.run_end import close_run, closing_lines
from atoll.monitor.analysis.attendance import EXPECTED_BACK_S
from atoll.monitor.analysis.diagnostics import summary_findings
from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import fold
from atoll.monitor.display.metrics import MetricsPages, RunCollector
from atoll.monitor.view.run_view import RunView
from atoll.protocol.messages import Announce
from atoll.storage.directory.terms import announce_standby, announce_takeover, read_standby
from atoll.storage.tape.records import LeaseLine, NoticeLine, RefusalLine
from atoll.syncer.machine.events import SettingsRequested, ShardSilence, SiteLockedOut
from atoll.syncer.serving.refusal_log import RECENT_MAX, RefusalLog
from atoll.syncer.serving.throttled_log import ThrottledLog
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World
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
    assert problems(view) == ({"warning absent data l1"} if private else set())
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
    assert problems(view) == {"warning absent data l1"}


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


@pytest.mark.parametrize(("tokens", "ratio"), [(4000, "4.0"), (250, "0.25")])
def test_a_far_batch__is_a_problem_from_the_start__through_a_restart__and_in_the_summary(
    tokens: int, ratio: str, tmp_path: Path
) -> None:
    world = make_world(equal(2, tokens=tokens), **RECIPE | {"tokens": 200 * tokens})
    world.at(4 * S, lambda: world.syncer.die(S))
    for at_s in (1, 5.01, 8):
        assert "warning batch" in problems(view_at(world, at_s))
    world.run()
    view = fold(tape_of(world))
    summary = close_run(write_tape(tmp_path, tape_of(world)), view, is_paused=False)
    [problem] = summary["problems"]
    assert float(problem["text"].split(" times")[0].split()[-1]) == pytest.approx(float(ratio), rel=0.2)
    assert "restart" not in problem["text"]
    assert f"problem    {problem['text']}" in closing_lines(tmp_path, summary, view)


def test_the_remedy_for_a_large_batch__ends_the_problem() -> None:
    world = make_world(equal(2, tokens=2000), **RECIPE)
    assert problems(view_at(world, 3)) == {"warning batch"}
    world.agents["l1"].learner.terminate(yielding=False)
    assert problems(view_at(world, 6)) == set()


def test_steps_that_change_nothing() -> None:
    class Frozen(World):
        def fault_of(self, announce: Announce) -> tuple[bool, bool, float]:
            return True, True, 0.0 if announce.c_tokens % 1000 else 1.0

    world = make_world([*equal(2), LearnerSpec(name="idle", tokens=1001)], Frozen, steps=80)
    assert problems(view_at(world, 5)) == {"critical empty work idle"}
    assert ["idle adds nothing" in text for text in final_problems(world)] == [True]


def test_a_stuck_syncer__is_noticed_by_time__and_its_outage_stays_until_the_run_is_extended() -> None:
    world = make_world(equal(2, step_ns=S), shards=2, steps=1000)
    assert problems(view_at(world, 20)) == set()
    world.syncer.shards[0].die(150 * S)
    view = view_at(world, 21)
    view.alerts.problems = ()  # A syncer that is starved reports nothing.
    view.feed(NoticeLine(100 * S, ""))
    assert problems(view) == {"critical no merges"}
    view.lifecycle.suspend(is_tape_closed=False)
    assert problems(view) == {"critical interrupted"}
    view.lifecycle.suspend(is_tape_closed=True)
    assert problems(view) == set()
    assert problems(view_at(world, 260)) == {"warning harm"}
    world.syncer.feed(SettingsRequested("extend", (("steps", 1200),)))
    view = view_at(world, 270)
    assert problems(view) == set()
    assert ["steps without merges" in finding.text for finding in summary_findings(view, "run")] == [True]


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
    assert problems(view_at(world, 30)) == {"critical shard"}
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
    announce_standby(tmp_path, is_waiting=True)
    assert read_problems() == set()
    os.utime(tmp_path / "terms" / "standby", (0, 0))
    assert read_problems() == {"warning standby"}
    announce_takeover(tmp_path)
    assert read_problems() == {"warning standby"}


@pytest.mark.parametrize("name", ["late@far", ""])
def test_a_refused_site__is_a_problem_through_a_restart__until_it_joins(name: str) -> None:
    world = make_world([*equal(2), LearnerSpec(name="late@far", joins_at_ns=12 * S)], expected=2)
    world.at(3 * S, lambda: world.syncer.die(S))
    for at_s, expected in ((10, {f"critical refused site {name}".strip()}), (15, set())):
        view_at(world, at_s)
        first, *lines = tape_of(world)
        assert problems(fold([first, RefusalLine(0, "far", name, "another model; use the run's"), *lines])) == expected


def test_refusals__wait_for_the_tape__and_are_bounded() -> None:
    lines: list[RefusalLine] = []
    log = RefusalLog(lines.append, lambda: 0, ThrottledLog(print))
    log.record("far", "another version")
    assert lines == []
    log.begin()
    for number in range(1000):
        log.record("far", "another model", f"l{number // 2}")
    assert lines[0].text == "another version"
    assert len({line.name for line in lines}) == len(lines) == RECENT_MAX


def test_a_refusal_for_another_reason__is_recorded_at_once() -> None:
    lines: list[RefusalLine] = []
    log = RefusalLog(lines.append, lambda: 0, ThrottledLog(print))
    log.begin()
    for text in ("too short", "too short", "a used folder"):
        log.record("far", text, "a")
    assert [line.text for line in lines] == ["too short", "a used folder"]
