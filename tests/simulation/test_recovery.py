"""The syncer loses its values, and checkpoints and learners bring them back (R12, R39)."""

from __future__ import annotations

from itertools import pairwise

import pytest

from atoll.monitor.analysis.diagnostics import findings
from atoll.monitor.analysis.status import status
from atoll.storage.tape.records import CheckpointLine, RecoveredLine, ReopenedLine, SessionEndLine, SlotLine
from atoll.syncer.machine.events import PauseRequested
from atoll.syncer.machine.lifecycle.checkpoints import KEPT, wait_ns
from simulator import shard
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.faults import FaultWorld
from tests.simulation.plan import Fault, Plan
from tests.support.views import fold
from tests.support.world_tapes import tape_of

THREE = tuple(LearnerSpec(name=name) for name in "abc")


def ran(
    *faults: Fault, learners: tuple[LearnerSpec, ...] = THREE, steps: int = 240, fragments: int = 4, **plan: int
) -> FaultWorld:
    settings = {"steps": steps, "fragments": fragments, "interval": 2 * fragments, "learners": len(learners)}
    world = FaultWorld(Plan(seed=1, settings=settings, learners=learners, faults=faults, limit_ns=900 * S, **plan))
    world.run_plan()
    assert len(world.struck) == len(faults)
    return world


def at_8_s(kind: str, when: str = "open", for_s: float = 2, **more: object) -> Fault:
    return Fault(kind=kind, at_ns=8 * S, for_ns=int(for_s * S), when=when, **more)


def has_notice(world: FaultWorld, text: str) -> bool:
    return any(text in notice for notice in world.syncer.notices)


def lost_tokens(world: FaultWorld) -> int:
    return sum(sum(line.lost) for line in world.records(SessionEndLine))


@pytest.mark.parametrize("when", ["merging", "committing", "saving", "final"])
@pytest.mark.parametrize("kind", ["machine lost", "second syncer", "shard dies"])
def test_values_are_lost__learners_keep_their_sessions_and_all_their_work(kind: str, when: str) -> None:
    world = ran(at_8_s(kind, when), steps=120, shards=1 + (kind == "shard dies"))
    recovered = world.records(RecoveredLine)
    assert (len(recovered), sum(line.undone_tokens for line in recovered)) == (4, 0)
    assert (len(world.sessions), lost_tokens(world)) == (3, 0)


def test_merge_that_nobody_has_received__is_undone__and_its_work_is_sent_again() -> None:
    world = ran(at_8_s("syncer dies", "committing"))
    [undone] = [line for line in world.records(RecoveredLine) if line.undone_merges]
    assert (undone.undone_merges, len(undone.returned), lost_tokens(world)) == (1, 3, 0)
    assert has_notice(world, "no work is lost (merges undone because no reachable learner had them: 1)")


@pytest.mark.slow
def test_fragments__come_from_several_learners__but_not_over_a_thin_link() -> None:
    rates = {"a": 1.2e5, "b": 1.2e5, "thin": 1e4}
    learners = tuple(LearnerSpec(name=name, up_bytes_per_s=rate) for name, rate in rates.items())
    world = ran(Fault(kind="machine lost", at_ns=44 * S, for_ns=S), learners=learners, steps=500, fragments=12)
    assert {line.learner for line in world.records(RecoveredLine)} - {""} == {"a", "b"}


@pytest.mark.parametrize("how", [1.0, 2.0], ids=["sends nothing", "sends other values"])
@pytest.mark.slow
def test_liar__is_passed_over(how: float) -> None:
    world = ran(at_8_s("lies", for_s=100, learner="a", factor=how), at_8_s("syncer dies", "committing"), steps=1200)
    assert has_notice(world, "learner a uploaded a damaged copy" if how == 2 else "a is not uploading")
    assert not world.records(ReopenedLine)


def test_all_lost__the_run_returns_to_its_checkpoint__and_trains_the_rest_again() -> None:
    world = ran(Fault(kind="all lost", at_ns=9 * S, for_ns=S))
    [line] = world.records(ReopenedLine)
    assert 0 < line.checkpoint < line.slot
    assert has_notice(world, "merged tokens are lost")
    assert len(world.records(SlotLine)) >= 120 + line.slot - line.checkpoint


def test_damaged_checkpoint__is_skipped_for_the_one_before() -> None:
    world = ran(at_8_s("checkpoint damaged"), at_8_s("all lost"))
    assert has_notice(world, "is skipped (a file is missing); the one before is used")


def test_pause__saves_the_published_values_first__and_loses_nothing() -> None:
    world = ran(at_8_s("pause", for_s=5))
    last = [line.checkpoint for line in world.records(CheckpointLine) if line.checkpoint.name < "0000000002"][-2:]
    assert [(each.full, each.slot) for each in last] == [(False, last[0].slot), (True, last[0].slot)]
    assert {(line.learner, line.undone_merges) for line in world.records(RecoveredLine)} == {("", 0)}


def test_pause__during_the_final_checkpoint__does_not_keep_it_from_finishing() -> None:
    world = FaultWorld(Plan(seed=1, settings={"steps": 40, "fragments": 4, "interval": 8}, learners=THREE))
    core = world.syncer.core
    world.run_until(lambda: core.finish.phase == "final" and core.slots.settled, limit_s=20)
    world.syncer.feed(PauseRequested())
    world.run_until(lambda: core.ended, limit_s=20)
    assert core._checkpoints._number < 8


def test_slow_checkpoint__delays_no_merge__and_is_reported_as_overdue(monkeypatch: pytest.MonkeyPatch) -> None:
    world = FaultWorld(Plan(seed=1, settings={"steps": 4000, "fragments": 4, "interval": 8}, learners=THREE[:1]))
    world.run_until(lambda: world.clock.now_ns > 10 * S, limit_s=20)
    assert status(fold(tape_of(world))).checkpoint_age_s < 3
    assert not findings(fold(tape_of(world)))
    monkeypatch.setattr(shard, "SAVE_MERGES", 10**6)
    world.run_until(lambda: world.clock.now_ns > 80 * S, limit_s=90)
    assert max(b.now_ns - a.now_ns for a, b in pairwise(world.records(SlotLine)[4:])) < 300 * MS
    assert [each.kind for each in findings(fold(tape_of(world)))] == ["checkpoint"]


def test_checkpoints__follow_the_write_budget__and_old_files_go() -> None:
    assert [wait_ns(8 * values, 0) / S for values in (10**6, 10**8, 10**9, 10**10)] == [2, 40, 400, 900]
    world = ran()
    assert len(world.records(CheckpointLine)) > 2 * KEPT
    assert len([name for name in world.syncer.disk.names() if name != "tape"]) == KEPT


@pytest.mark.slow
def test_a_distant_learner_that_holds_the_model__is_named_and_awaited_for_minutes() -> None:
    learners = LearnerSpec(name="far"), LearnerSpec(name="new", joins_at_ns=150 * S)
    faults = (
        Fault(kind="machine lost", at_ns=147 * S, for_ns=S),
        Fault(kind="cut control", at_ns=147 * S, for_ns=120 * S, learner="far"),
    )
    world = ran(*faults, learners=learners, steps=2400)
    assert has_notice(world, "holds the newest model (far)")
    assert not world.records(ReopenedLine)


@pytest.mark.parametrize("kind", ["pause", "machine lost", "syncer sleeps"])
def test_one_of_two_standbys__takes_over_once(kind: str) -> None:
    world = ran(at_8_s(kind, for_s=30), learners=THREE[:1], standbys=2)
    assert (world.syncer.standbys.takeovers, lost_tokens(world)) == (1, 0)
