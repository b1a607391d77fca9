"""Each alert ends when its printed remedy is followed."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from atoll.learner.initial_weights import half_trained, loaded_weights, missing_weights
from atoll.monitor.analysis.diagnostics import findings
from atoll.monitor.analysis.finding import Finding, FindingKind, Severity
from atoll.monitor.analysis.status import status
from atoll.monitor.view.run_view import RunView
from atoll.plan.stages import plan_with_options
from atoll.protocol.config import Length
from atoll.protocol.initial_weights import RANDOM_WEIGHTS, InitialWeights, WeightsOrigin
from atoll.protocol.messages import WASTED, Announce, Draw, LearnerMessage, Report, SiteNetwork
from atoll.protocol.plan import PlanOptions
from atoll.protocol.problems import ProblemKind
from atoll.storage.directory.terms import STANDBY_FILE, announce_takeover, announce_waiting, read_standby
from atoll.syncer.machine.events import SettingsRequested, SiteLockedOut
from simulator import shard
from simulator.specs import MS, LearnerSpec, S
from simulator.world import World
from tests.support.paths import ROOT
from tests.support.views import fold
from tests.support.world_tapes import equal, tape_of

Kind = FindingKind | ProblemKind
LINK_BYTES_PER_S = 400_000 / 2.4
"""The rate that a learner needs to take part in every merge, at an interval of 24 steps."""


def make_world(learners: list[LearnerSpec], kind: type[World] = World, **settings: Any) -> World:
    return kind(seed=1, learners=learners, **{"fragments": 4, "interval": 8, "steps": 100_000, **settings})


def view_of(world: World) -> RunView:
    return fold(tape_of(world))


def alerts(view: RunView) -> list[Finding]:
    return [finding for finding in findings(view) if finding.severity > Severity.NOTE]


def advance(world: World, seconds: float) -> None:
    until_ns = world.clock.now_ns + int(seconds * S)
    world.at(until_ns, lambda: None)
    world.run_until(lambda: world.clock.now_ns >= until_ns, limit_s=seconds + 1)


def await_alert(world: World, kind: Kind, every_s: float = 5) -> str:
    """Train until the status has an alert of this kind, and return its text."""
    for _ in range(12):
        advance(world, every_s)
        for finding in alerts(view_of(world)):
            if finding.kind is kind:
                return finding.text
    raise AssertionError(f"no alert of kind {kind}: {status(view_of(world))}")


def await_health(world: World, every_s: float = 5) -> None:
    """Train until the status is green, and check that it stays so once the learners' new work is measured."""
    for _ in range(12):
        advance(world, every_s)
        if not alerts(view_of(world)):
            break
    advance(world, 3 * every_s)
    view = view_of(world)
    assert alerts(view) == []
    assert status(view).level == "good"


def restart(world: World, name: str, **changes: Any) -> None:
    """End a learner's script, and start it again with these changes."""
    spec = world.agents[name].spec
    world.crash(name)
    world.join(replace(spec, **changes))


def change_plan(world: World, given: PlanOptions) -> None:
    """Simulate `atoll resume RUN --new-recipe` with options. The sites must restart afterward."""
    plan = plan_with_options(world.syncer.core.plan, given)
    newest = world.syncer.snapshot().committed.ancestors()[-1]
    assert world.syncer.reopen(newest, lambda reopening: reopening.change_plan(plan))
    advance(world, 3)


# ------------------------------------------------------------ absent sites


@pytest.mark.parametrize("private", [False, True])
@pytest.mark.parametrize("is_paused", [False, True])
def test_a_failed_site__is_started_again(private: bool, is_paused: bool) -> None:
    world = make_world(equal(2, private=private))
    world.at(3 * S, lambda: world.crash("l1"))
    text = await_alert(world, FindingKind.ABSENT_DATA if private else FindingKind.ABSENT)
    assert "start the same command again" in text
    if is_paused:
        world.syncer.pause()
        advance(world, 10)
    restart(world, "l1")
    world.syncer.resume()
    await_health(world)


def test_a_site_with_private_data__is_replaced_under_its_ticket() -> None:
    world = make_world([*equal(1, private=True), LearnerSpec(name="old@far", private=True)])
    world.at(3 * S, lambda: world.syncer.feed(SiteLockedOut("far", "no ticket", False)))
    assert "a valid ticket" in await_alert(world, FindingKind.ABSENT_DATA)
    world.join(LearnerSpec(name="new@far", private=True))
    await_health(world)


def test_a_site_that_hangs__is_restarted() -> None:
    world = make_world(equal(2))
    world.at(3 * S, lambda: world.hang("l1", 10_000 * S))
    assert "check its log" in await_alert(world, FindingKind.ABSENT)
    restart(world, "l1")
    await_health(world)


@pytest.mark.parametrize("starts_one", [False, True])
def test_a_run_without_learners__gets_one_or_is_paused(starts_one: bool) -> None:
    world = make_world(equal(1))
    world.at(3 * S, lambda: world.agents["l0"].learner.terminate(yielding=False))
    advance(world, 5)
    view = view_of(world)
    view.silent_s = 1000
    [alert] = alerts(view)
    assert alert.text.endswith("start one, or use `atoll pause RUN`")
    if starts_one:
        restart(world, "l0")
        await_health(world)
    else:
        view.lifecycle.suspend(is_tape_closed=True)
        assert alerts(view) == []


# ------------------------------------------------------------ slow sites


@pytest.mark.parametrize(
    ("weak", "remedy", "repaired"),
    [
        ({"up_bytes_per_s": LINK_BYTES_PER_S / 50}, "a faster link", {"up_bytes_per_s": 0}),
        ({"down_bytes_per_s": LINK_BYTES_PER_S / 4}, "a faster link", {"down_bytes_per_s": 0}),
        ({"step_ns": 4 * S}, "faster or more GPUs", {"step_ns": 400 * MS}),
    ],
)
def test_a_site_that_misses_merges__is_upgraded(weak: dict[str, Any], remedy: str, repaired: dict[str, Any]) -> None:
    world = make_world([*equal(1), LearnerSpec(name="weak", **weak)], interval=24)
    assert remedy in await_alert(world, FindingKind.BOTTLENECK, every_s=10)
    restart(world, "weak", **repaired)
    await_health(world, every_s=10)


@pytest.mark.parametrize("fragments", [1, 4])
def test_steps_that_outrun_the_syncer__get_a_longer_interval(fragments: int) -> None:
    learners = equal(2, step_ns=MS // 3)
    world = make_world(learners, fragments=fragments, interval=24, merge_ns=10 * MS)
    text = await_alert(world, FindingKind.BOTTLENECK, every_s=0.4)
    settings = {name: int(value) for name, value in re.findall(r"--set (\w+)=(\d+)", text)}
    world = make_world(learners, fragments=fragments, merge_ns=10 * MS, **settings)
    await_health(world, every_s=2)
    assert status(view_of(world)).participation > 0.9


def test_fixed_bits__are_left_out_of_the_next_run() -> None:
    learners = [*equal(1), LearnerSpec(name="weak", up_bytes_per_s=LINK_BYTES_PER_S / 3)]
    world = make_world(learners, interval=24, bits=16)
    assert "the next run without --set bits" in await_alert(world, FindingKind.BOTTLENECK, every_s=10)
    await_health(make_world(learners, interval=24), every_s=10)


# ------------------------------------------------------------ faulty sites


class FaultyWorld(World):
    """A learner with 1,001 tokens per step has the fault."""

    fault = (True, True, 1.0)

    def fault_of(self, announce: Announce) -> tuple[bool, bool, float]:
        return self.fault if announce.c_tokens % 1000 else super().fault_of(announce)


@pytest.mark.parametrize(
    ("fault", "kind", "remedy"),
    [
        ((True, True, 0.0), FindingKind.EMPTY_WORK, "check its learning rate"),
        ((False, True, 1.0), FindingKind.REFUSED, "check that machine and its link"),
        ((True, False, 1.0), FindingKind.REFUSED, "lower its learning rate"),
        ((True, True, 1e4), FindingKind.REFUSED, "clip them"),
    ],
)
def test_a_faulty_site__is_repaired(fault: tuple[bool, bool, float], kind: Kind, remedy: str) -> None:
    world = make_world(equal(3), FaultyWorld)
    world.fault = fault
    advance(world, 5)
    restart(world, "l2", tokens=1001)
    assert remedy in await_alert(world, kind, every_s=1)
    restart(world, "l2", tokens=1000)
    await_health(world)


def test_a_fragment_that_is_rarely_merged__recovers_long_before_its_mean() -> None:
    class DamagingWorld(World):
        is_repaired = False

        def fault_of(self, announce: Announce) -> tuple[bool, bool, float]:
            _, is_finite, norm = super().fault_of(announce)
            return self.is_repaired or announce.fragment != 0, is_finite, norm

    world = make_world(equal(2), DamagingWorld)
    assert "check that machine and its link" in await_alert(world, FindingKind.STARVED_FRAGMENT, every_s=60)
    world.is_repaired = True
    await_health(world, every_s=1)


def test_a_site_that_is_never_merged__gets_a_working_link() -> None:
    world = make_world(equal(2))
    world.at(300 * MS, lambda: world.agents["l1"].bulk.hold())  # Later, it would first count as a bottleneck.
    assert "link" in await_alert(world, FindingKind.UNMERGED, every_s=0.3)
    world.agents["l1"].bulk.release()
    await_health(world)


# ------------------------------------------------------------ batches


@pytest.mark.parametrize("wrong_name", ["l0", "l1"])
@pytest.mark.parametrize("wrong_tokens", [4, 200_000])
def test_a_site_with_another_unit__is_corrected(wrong_name: str, wrong_tokens: int) -> None:
    learners = [replace(spec, tokens=wrong_tokens) if spec.name == wrong_name else spec for spec in equal(2)]
    world = make_world([learners[0], replace(learners[1], joins_at_ns=3 * S)], expected=1)
    text = await_alert(world, FindingKind.OTHER_UNITS)
    assert "the same unit" in text
    if wrong_name == "l0":  # The first site has set the run's batch.
        assert "`atoll resume RUN --new-recipe`" in text
        change_plan(world, PlanOptions())
        restart(world, "l1")
    restart(world, wrong_name, tokens=1000)
    await_health(world, every_s=2)


def test_a_strong_site_with_a_small_batch__gets_a_length_in_tokens() -> None:
    world = make_world(
        [*equal(1), LearnerSpec(name="quick", tokens=250, step_ns=20 * MS, joins_at_ns=3 * S)], expected=1
    )
    assert "--new-recipe --tokens TOTAL" in await_alert(world, FindingKind.WRONG_PACE)
    change_plan(world, PlanOptions(Length(tokens=10**8)))
    for name in ("l0", "quick"):
        restart(world, name)
    await_health(world, every_s=2)


def test_expected_sites_whose_batches_are_too_large__get_smaller_ones() -> None:
    world = make_world(equal(2, tokens=2000), steps=0, tokens=10**9, recipe_batch_tokens=2000)
    assert "a smaller microbatch" in await_alert(world, ProblemKind.BATCH)
    for name in ("l0", "l1"):
        restart(world, name, tokens=1000)
    await_health(world)


# ------------------------------------------------------------ what sites report about themselves


class ReportingWorld(World):
    """Adds fields to the learners' reports."""

    def __init__(self, **settings: Any) -> None:
        self.fields: dict[str, dict[str, Any]] = {}
        """The additional fields, by learner."""
        super().__init__(**settings)

    def as_sent(self, agent: Any, message: LearnerMessage) -> LearnerMessage:
        if not isinstance(message, Report):
            return message
        return replace(message, passes=message.counters.steps / 500, **self.fields.get(agent.name, {}))


@pytest.mark.parametrize(
    ("wrong", "right", "kind", "remedy"),
    [
        ({"skipped_steps": 100}, {}, ProblemKind.SKIPPED_STEPS, "use bf16"),
        (
            {"site_network": SiteNetwork(bytes_per_s=10**8, round_bytes=10**9)},
            {"site_network": SiteNetwork(bytes_per_s=10**10, round_bytes=10**9)},
            ProblemKind.SITE_NETWORK,
            "NCCL_SOCKET_IFNAME",
        ),
        ({"notes": ((WASTED, "restart this site"),)}, {}, FindingKind.WASTED, "restart this site"),
        ({"draw": Draw(2000, order=2)}, {"draw": Draw(2000, order=1)}, ProblemKind.REPEATS, "the same batch size"),
    ],
)
def test_a_site_with_a_wrong_setup__is_restarted_with_the_right_one(
    wrong: dict[str, Any], right: dict[str, Any], kind: Kind, remedy: str
) -> None:
    world = make_world(equal(2), ReportingWorld)
    world.fields = {"l0": right, "l1": wrong}
    assert remedy in await_alert(world, kind)
    world.fields["l1"] = right
    restart(world, "l1")
    await_health(world)


# ------------------------------------------------------------ the first model

RESUMED = half_trained(loaded_weights("step-400"), 400, 100_000, "")


def test_a_stalled_first_upload__is_replaced_by_another_site() -> None:
    world = make_world(equal(1))
    world.at(MS, lambda: world.agents["l0"].bulk.hold())
    assert "or start another" in await_alert(world, ProblemKind.OTHER)
    world.join(LearnerSpec(name="other"))
    advance(world, 60)
    assert world.syncer.core.fragments.seeded
    world.agents["l0"].bulk.release()
    await_health(world)


def test_a_missing_checkpoint__comes_with_another_site() -> None:
    world = make_world(equal(1, weights=missing_weights("base", "copy it")))
    assert "start a site that has loaded it" in await_alert(world, ProblemKind.OTHER)
    world.join(LearnerSpec(name="other", weights=loaded_weights("base")))
    await_health(world)


def test_an_adopting_run__gets_its_other_sites() -> None:
    world = make_world(equal(1, weights=RESUMED), expected=2, adopt=1)
    assert "start the other sites" in await_alert(world, ProblemKind.OTHER)
    world.join(LearnerSpec(name="other"))
    await_health(world)


def test_an_adopting_run__gets_a_site_with_its_checkpoint() -> None:
    world = make_world(equal(2), adopt=1)
    assert "restart the site that has it" in await_alert(world, ProblemKind.OTHER)
    restart(world, "l1", weights=RESUMED)
    await_health(world)


def test_an_unused_checkpoint__begins_a_new_run() -> None:
    fresh = LearnerSpec(name="fresh", weights=RANDOM_WEIGHTS)
    loaded = LearnerSpec(name="loaded", weights=InitialWeights(WeightsOrigin.LOADED, "base"))
    world = make_world([fresh, replace(loaded, joins_at_ns=3 * S)], expected=1)
    assert "start a new run, and let that learner join first" in await_alert(world, ProblemKind.UNUSED_CHECKPOINT)
    await_health(make_world([loaded, replace(fresh, joins_at_ns=3 * S)], expected=1))


# ------------------------------------------------------------ the syncer


def test_an_outage__is_made_up_for_with_the_printed_length() -> None:
    world = make_world(equal(2, step_ns=S), shards=2, steps=1000)
    world.at(20 * S, lambda: world.syncer.shards[0].die(150 * S))
    text = await_alert(world, FindingKind.HARM, every_s=100)
    unit, length = re.search(r"`atoll set RUN (\w+)=(\d+)`", text).groups()
    world.syncer.feed(SettingsRequested("extend", ((unit, int(length)),)))
    await_health(world)


def test_a_syncer_without_enough_memory__is_restarted_with_more() -> None:
    world = make_world(equal(3), merge_ns=300 * MS, overlap=4, memory=4)
    assert "--memory" in await_alert(world, FindingKind.MEMORY)
    world.syncer.memory_bytes = None
    assert world.syncer.die(S)
    advance(world, 40)
    assert FindingKind.MEMORY not in {alert.kind for alert in alerts(view_of(world))}


def test_a_slow_store__is_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    world = make_world(equal(1, step_ns=S))
    advance(world, 20)
    monkeypatch.setattr(shard, "SAVE_MERGES", 10**5)
    assert "store may be full or slow" in await_alert(world, FindingKind.OVERDUE_CHECKPOINT, every_s=20)
    monkeypatch.undo()
    await_health(world, every_s=20)


def test_a_silent_tape__grows_again() -> None:
    world = make_world(equal(2))
    advance(world, 5)
    view = view_of(world)
    view.silent_s = 30
    assert [alert.kind for alert in alerts(view)] == [FindingKind.SILENT_TAPE]
    await_health(world, every_s=1)


@pytest.mark.parametrize("starts_again", [False, True])
def test_a_lost_standby__is_started_again_or_forgotten(starts_again: bool, tmp_path: Path) -> None:
    world = make_world(equal(2))
    advance(world, 3)
    view = view_of(world)
    (tmp_path / "terms").mkdir()
    announce_waiting(tmp_path, STANDBY_FILE, is_waiting=True)
    announce_takeover(tmp_path)
    view.standby = read_standby(tmp_path)
    [alert] = alerts(view)
    if starts_again:
        announce_waiting(tmp_path, STANDBY_FILE, is_waiting=True)
    else:
        (tmp_path / re.search(r"delete RUN/(\S+)", alert.text)[1]).unlink()
    view.standby = read_standby(tmp_path)
    assert alerts(view) == []


# ------------------------------------------------------------ no kind is forgotten

NOTES = {
    FindingKind.MISSED_ROUND,
    FindingKind.LOST_WORK,
    FindingKind.LOW_YIELD,
    FindingKind.EARLIER,
    FindingKind.TOO_EARLY,
    FindingKind.ALL_GOOD,
}
"""Kinds that never alert."""
ONLY_STORED = {ProblemKind.LEARNING_RATE, ProblemKind.OPTIMIZER}
FOLLOWED_BY: dict[Kind, str] = {
    FindingKind.EVALUATION: "test_spike__is_reported__and_the_run_continues_from_the_best_model",
    FindingKind.SPIKE: "test_a_spike__names_a_stored_checkpoint_before_it__and_a_rollback_ends_it",
    FindingKind.OVERDUE_CHECKPOINT: "test_a_slow_store__is_repaired",
    FindingKind.SILENT_TAPE: "test_a_silent_tape__grows_again",
    FindingKind.NO_MERGES: "test_a_run_without_learners__gets_one_or_is_paused",
    FindingKind.LOST_STANDBY: "test_a_lost_standby__is_started_again_or_forgotten",
    FindingKind.ABSENT: "test_a_failed_site__is_started_again",
    FindingKind.ABSENT_DATA: "test_a_site_with_private_data__is_replaced_under_its_ticket",
    FindingKind.REFUSED_SITE: "test_a_refused_site__is_a_problem_through_a_restart__until_it_joins",
    FindingKind.EMPTY_WORK: "test_a_faulty_site__is_repaired",
    FindingKind.BOTTLENECK: "test_a_site_that_misses_merges__is_upgraded",
    FindingKind.DISAGREEMENT: "test_it_is_excluded_after_three_rounds__and_taken_back_when_it_recovers",
    FindingKind.REFUSED: "test_a_faulty_site__is_repaired",
    FindingKind.WASTED: "test_a_site_with_a_wrong_setup__is_restarted_with_the_right_one",
    FindingKind.HARM: "test_an_outage__is_made_up_for_with_the_printed_length",
    FindingKind.OTHER_UNITS: "test_a_site_with_another_unit__is_corrected",
    FindingKind.WRONG_PACE: "test_a_strong_site_with_a_small_batch__gets_a_length_in_tokens",
    FindingKind.MEMORY: "test_a_syncer_without_enough_memory__is_restarted_with_more",
    FindingKind.UNMERGED: "test_a_site_that_is_never_merged__gets_a_working_link",
    FindingKind.STARVED_FRAGMENT: "test_a_fragment_that_is_rarely_merged__recovers_long_before_its_mean",
    ProblemKind.SKIPPED_STEPS: "test_a_site_with_a_wrong_setup__is_restarted_with_the_right_one",
    ProblemKind.SITE_NETWORK: "test_a_site_with_a_wrong_setup__is_restarted_with_the_right_one",
    ProblemKind.INTERVAL: "test_a_syncer_that_lengthens_the_interval__says_so_in_the_headline__until_it_recovers",
    ProblemKind.REPEATS: "test_a_site_with_a_wrong_setup__is_restarted_with_the_right_one",
    ProblemKind.UNUSED_CHECKPOINT: "test_an_unused_checkpoint__begins_a_new_run",
    ProblemKind.OTHER: "test_a_final_checkpoint_that_cannot_be_saved",
    ProblemKind.SHARD: "test_a_frozen_shard__is_not_blamed_on_the_sites",
    ProblemKind.TICKET: "test_expiry__is_announced__and_an_extension_keeps_the_job",
    ProblemKind.FILES: "test_a_damaged_file__is_named_and_skipped__until_it_is_repaired",
    ProblemKind.BATCH: "test_expected_sites_whose_batches_are_too_large__get_smaller_ones",
}
"""For each kind that can alert, a test that follows its remedy."""


def test_every_kind_of_alert__has_a_test_that_follows_its_remedy() -> None:
    assert {*FindingKind, *ProblemKind} - NOTES - ONLY_STORED == set(FOLLOWED_BY)
    sources = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    assert set(FOLLOWED_BY.values()) - set(re.findall(r"^def (test_\w+)", sources, re.MULTILINE)) == set()
