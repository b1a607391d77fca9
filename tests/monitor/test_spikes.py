"""A spike of the training loss raises an alert that names a checkpoint before it. Other changes of the loss do not."""

from __future__ import annotations

import math
import random
import re
from collections.abc import Iterator
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.monitor.analysis.diagnostics import findings, summary_findings
from atoll.monitor.analysis.finding import Finding, FindingKind
from atoll.monitor.analysis.loss_problems import KEPT_FOR_SPIKES, checkpoints_before_spikes
from atoll.monitor.analysis.status import status
from atoll.monitor.display.console_lines import ConsoleLines
from atoll.monitor.view.spikes import ALERT_S, LossSpikes, SpikeState
from atoll.monitor.view.states import ObservedState
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import (
    CheckpointLine,
    LeaseLine,
    NoticeLine,
    Record,
    RecoveredLine,
    ReportLine,
    SettingsLine,
)
from atoll.syncer.machine.events import CheckpointsNamed
from simulator.specs import LearnerSpec, S
from simulator.world import World
from tests.support.spiking_runs import spike_between, train_until, with_losses, world_at
from tests.support.views import fold
from tests.support.world_tapes import equal


def spikes_in(lines: Iterator[Record]) -> list[Finding]:
    return [finding for finding in findings(fold(lines)) if finding.kind is FindingKind.SPIKE]


@pytest.mark.parametrize("names", [("l0",), ("l0", "l1")])
def test_a_spike__names_a_stored_checkpoint_before_it__and_a_rollback_ends_it(names: tuple[str, ...]) -> None:
    world = world_at(40)
    loss = spike_between(20, 40, names)
    [alert] = spikes_in(with_losses(world, loss))
    assert "from 2.8 to 9.9" in alert.text
    assert status(fold(with_losses(world, loss))).headline.endswith("but the training loss has spiked.")
    slot = int(re.search(r"--to (\d+)", alert.text)[1])
    lines = world.records(CheckpointLine)
    removed = {name for line in lines for name in line.removed}
    stored = [line.checkpoint for line in lines if line.checkpoint.name not in removed]
    target = max((checkpoint for checkpoint in stored if checkpoint.now_ns < 19 * S), key=lambda each: each.slot)
    assert slot == target.slot

    assert world.syncer.roll_back(target, ReasonCode.ROLLED_BACK)
    train_until(world, 50)
    assert not [found for found in summary_findings(fold(with_losses(world, loss)), "run") if "spike" in found.text]


def test_a_spike_that_is_over__is_no_alert__but_stays_in_the_summary() -> None:
    view = fold(with_losses(world_at(40), spike_between(20, 25)))
    assert status(view).level == "good"
    [note] = summary_findings(view, "run")
    assert note.text.endswith("and recovered")


def test_a_spike_of_a_killed_learner__ends_if_the_others_are_fine() -> None:
    world = world_at(25)
    world.crash("l0", back_after_ns=None)
    train_until(world, 50)
    assert spikes_in(with_losses(world, spike_between(20, math.inf, ("l0",)))) == []


def test_the_console__shows_a_spike_once() -> None:
    console = ConsoleLines(with_progress=False)
    lines = [text for line in with_losses(world_at(40), spike_between(20, 40)) for text in console.feed(line)]
    assert sum("spiked" in text for text in lines) == 1


def test_a_join_or_a_restart_with_harder_data__is_no_spike() -> None:
    world = world_at(20, [*equal(2), LearnerSpec(name="late", joins_at_ns=20 * S)], expected=2)
    world.crash("l0", back_after_ns=2 * S)
    train_until(world, 40)
    assert spikes_in(with_losses(world, spike_between(20.5, math.inf, ("l0", "late")))) == []


@pytest.mark.parametrize("rows", [0, 10_000])
def test_a_spike_soon_after_a_restart__is_found(rows: int) -> None:
    world = world_at(20, equal(1), dataset_rows=rows)
    world.crash("l0", back_after_ns=2 * S)
    train_until(world, 40)
    new_reports = [line for line in world.records(ReportLine) if line.now_ns > 22 * S and line.steps]
    assert spikes_in(with_losses(world, spike_between(new_reports[3].now_ns / S, math.inf)))


def test_a_switch_to_harder_data__is_no_spike() -> None:
    world = world_at(40, equal(1), dataset_rows=10_000)
    lines = list(with_losses(world, spike_between(20, math.inf)))
    assert spikes_in(iter(lines))
    lease = world.records(LeaseLine)[0]
    index = next(index for index, line in enumerate(lines) if getattr(line, "now_ns", 0) > 19.9 * S)
    lines.insert(index, replace(lease, leases=((lease.leases[0][0]._replace(source=2),),)))
    assert spikes_in(iter(lines)) == []


def detected(losses: list[float]) -> LossSpikes:
    spikes = LossSpikes()
    for slot, loss in enumerate(losses):
        spikes.add_loss("a", loss, 0, slot)
    return spikes


@given(seed=st.integers(0, 1000), floor=st.sampled_from([-3, 0.01, 0.7, 2.8, 100]), noise=st.floats(0, 0.15))
def test_a_noisy_falling_loss__has_no_spike(seed: int, floor: float, noise: float) -> None:
    chance = random.Random(seed)
    curve = [floor + 8 * 0.97**report for report in range(400)]
    assert detected([loss * chance.gauss(1, noise) for loss in curve]).spikes == []


@pytest.mark.parametrize("easy_reports", [3, 8, 25])
def test_the_end_of_a_stretch_of_easy_data__is_no_spike(easy_reports: int) -> None:
    assert detected([2.8] * 64 + [1.2] * easy_reports + [2.8] * 64).spikes == []


def test_single_bad_batches__are_no_spike() -> None:
    assert detected([20.0 if report % 100 == 99 else 2.8 for report in range(400)]).spikes == []


@pytest.mark.parametrize("ramp_reports", [1, 5, 30])
@pytest.mark.parametrize("begin", [30, 300])
def test_sudden_and_gradual_spikes__are_found_with_their_beginning(begin: int, ramp_reports: int) -> None:
    chance = random.Random(0)
    calm = [2.8 + 8 * 0.9**report for report in range(begin)]
    ramp = [2.8 + 7.1 * min(1, report / ramp_reports) for report in range(1, 60)]
    [spike] = detected([loss + chance.gauss(0, 0.1) for loss in calm + ramp]).spikes
    assert spike.calm_slot <= begin + ramp_reports / 4
    assert not spike.is_over


@pytest.mark.parametrize(
    "precursor",
    [[20.0], [9.9] * 6, [6.0, 2.8, 2.8, 6.0], [0.3, 2.8, 2.8, 0.3]],
    ids=["one bad batch", "a short spike", "two hard batches", "two easy batches"],
)
def test_a_precursor__does_not_hide_the_next_spike(precursor: list[float]) -> None:
    spikes = detected([2.8] * 40 + precursor + [2.8] * 20 + [9.9] * 20).spikes
    assert [spike.calm_slot for spike in spikes if not spike.is_over] == [59 + len(precursor)]


def test_a_loss_that_stays_high__does_not_hide_a_later_spike() -> None:
    spikes = detected([2.0] * 20 + [3.5] * 20)
    for slot, loss in enumerate([3.5] * 20 + [12.0] * 5, start=40):
        spikes.add_loss("a", loss, int(ALERT_S + slot) * S, slot)
    found = [(spike.usual_loss, spike.peak_loss, spike.calm_slot, spike.state) for spike in spikes.spikes]
    assert found == [(2.0, 3.5, 19, SpikeState.STAYED_HIGH), (3.5, 12.0, 59, SpikeState.RECENT)]


def test_a_far_larger_spike_of_another_site__is_named__with_the_first_beginning() -> None:
    spikes = detected([2.0] * 20 + [3.5] * 5)
    for slot, loss in enumerate([1.0] * 20 + [12.0] * 5, start=25):
        spikes.add_loss("b", loss, 0, slot)
    [spike] = spikes.spikes
    assert (spike.learner, spike.usual_loss, spike.peak_loss, spike.calm_slot) == ("b", 1.0, 12.0, 19)


def test_two_short_spikes__do_not_hide_a_third() -> None:
    assert len(detected([2.8] * 40 + 3 * ([9.9] * 6 + [2.8] * 10)).spikes) == 3


def test_steps_without_a_loss__are_no_baseline() -> None:
    assert spikes_in(with_losses(world_at(40), lambda name, at_s: 0.0 if 2 < at_s < 30 else 2.8)) == []


def test_a_spike_of_one_site__outlasts_its_lost_connection() -> None:
    spikes = detected([2.8] * 20 + [9.9] * 5)
    spikes.on_state("a", ObservedState.AWAY)
    spikes.add_loss("b", 2.8, 0, 25)
    spikes.on_state("a", ObservedState.READY)
    spikes.add_loss("a", 9.9, 0, 26)
    assert not spikes.spikes[-1].is_over
    assert spikes.spikes[-1].calm_slot == 19


def test_a_spike_of_an_excluded_site__ends_if_the_others_are_fine() -> None:
    spikes = detected([2.8] * 20 + [9.9] * 5)
    spikes.on_state("a", ObservedState.EXCLUDED)
    spikes.add_loss("b", 2.8, 0, 25)
    assert spikes.spikes[-1].is_over


@pytest.mark.parametrize("trained_s", [1, 5])
def test_undoing_a_rollback__brings_the_spike_back(trained_s: int) -> None:
    world = world_at(35)
    oldest, *_, newest = world.syncer.snapshot().committed.ancestors()
    assert world.syncer.roll_back(oldest, ReasonCode.ROLLED_BACK)
    train_until(world, 35 + trained_s)
    assert spikes_in(with_losses(world, spike_between(20, 35))) == []
    assert world.syncer.roll_back(newest, ReasonCode.ROLLED_BACK)
    train_until(world, 45)
    is_high = spike_between(20, math.inf)
    [alert] = spikes_in(
        with_losses(world, lambda name, at_s: 2.8 if 35 < at_s < 35 + trained_s else is_high(name, at_s))
    )
    assert "from 2.8 to 9.9" in alert.text


def test_without_a_checkpoint__the_remedy_lowers_the_present_learning_rate() -> None:
    view = fold(with_losses(world_at(30), spike_between(20, 40)))
    view.checkpoints = ()
    for expected in (0.5, 0.25):
        [alert] = [finding for finding in findings(view) if finding.kind is FindingKind.SPIKE]
        assert f"lr-scale={expected}`" in alert.text
        view.feed(SettingsLine(view.last_ns, view.progress.closed_slot, (("lr_scale", expected),), ""))


def test_a_finished_run_without_a_checkpoint__is_offered_no_learning_rate() -> None:
    world = world_at(30)
    world.run()
    view = fold(with_losses(world, spike_between(20, 100)))
    view.checkpoints = ()
    [alert] = [finding for finding in findings(view) if finding.kind is FindingKind.SPIKE]
    assert alert.text.endswith("no checkpoint from before it is left")


def test_frequent_hard_batches__are_no_spike() -> None:
    chance = random.Random(0)
    assert detected([3.0 if chance.random() < 0.05 else 1.0 for _ in range(3000)]).spikes == []


def test_a_lost_checkpoint__is_neither_the_last_one_nor_a_remedy() -> None:
    world = world_at(40)
    view = fold(with_losses(world, spike_between(20, 40)))
    for checkpoint in world.syncer.snapshot().committed.ancestors():
        assert status(view).checkpoint_age_s is not None
        view.feed(NoticeLine(view.last_ns, "a file is missing", skipped_checkpoint=checkpoint.name))
    assert status(view).checkpoint_age_s is None
    assert any("no checkpoint from before it is left" in text for text in status(view).warnings)


def test_a_checkpoint_that_a_recovery_has_abandoned__is_no_remedy() -> None:
    world = world_at(40)
    view = fold(with_losses(world, spike_between(33, 40)))
    oldest, *later = world.syncer.snapshot().committed.ancestors()
    [named] = checkpoints_before_spikes(view)
    assert named in [checkpoint.name for checkpoint in later]
    restored = oldest.fragments[0]
    view.feed(RecoveredLine(view.last_ns, 0, restored, restored.version, undone_merges=1))
    assert checkpoints_before_spikes(view) == {oldest.name}


def test_sites_that_recover_one_by_one__have_one_spike() -> None:
    ends_s = {"l0": 24, "l1": 27}
    begins_s = {"l0": 20, "l1": 21}
    lines = with_losses(world_at(35), lambda name, at_s: 9.9 if begins_s[name] < at_s < ends_s[name] else 2.8)
    [note] = summary_findings(fold(lines), "run")
    assert note.text.endswith("and recovered")


def stored_names(world: World) -> set[str]:
    return {checkpoint.name for checkpoint in world.syncer.snapshot().committed.checkpoints}


def test_the_checkpoint_that_an_alert_names__stays_until_a_day_after_the_recovery() -> None:
    world = World(seed=1, learners=equal(2), fragments=4, interval=8, steps=60_000)
    train_until(world, 25)
    loss = spike_between(20, 100)
    [name] = checkpoints_before_spikes(fold(with_losses(world, loss)))
    world.syncer.feed(CheckpointsNamed(frozenset({name})))
    train_until(world, 200)
    assert name in stored_names(world)
    view = fold(with_losses(world, loss))
    assert view.spikes.spikes[0].is_over
    view.silent_s = ALERT_S - 200
    assert checkpoints_before_spikes(view) == {name}
    view.silent_s = ALERT_S
    world.syncer.feed(CheckpointsNamed(checkpoints_before_spikes(view)))
    train_until(world, 260)
    assert name not in stored_names(world)


def test_a_loss_that_stays_high__keeps_its_checkpoint__until_a_rollback() -> None:
    world = world_at(40)
    loss = spike_between(20, 40)
    view = fold(with_losses(world, loss))
    view.silent_s = 7 * ALERT_S
    [name] = checkpoints_before_spikes(view)
    [target] = [each for each in world.syncer.snapshot().committed.checkpoints if each.name == name]
    assert world.syncer.roll_back(target, ReasonCode.ROLLED_BACK)
    train_until(world, 50)
    assert not checkpoints_before_spikes(fold(with_losses(world, loss)))


def test_many_spikes__keep_a_bounded_number_of_checkpoints() -> None:
    world = World(seed=1, learners=equal(2), fragments=4, interval=8, steps=60_000)
    train_until(world, 160)
    view = fold(with_losses(world, lambda _, at_s: 9.9 if at_s % 20 > 16 else 2.8))
    slots = range(view.progress.closed_slot)
    view.checkpoints = tuple(replace(view.checkpoints[-1], name=f"{slot:05d}", slot=slot) for slot in slots)
    assert len(view.spikes.spikes) > KEPT_FOR_SPIKES == len(checkpoints_before_spikes(view))


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize(("damage", "is_over"), [(0.0, True), (0.14, False)])
def test_recovered__means_back_on_the_earlier_trend(damage: float, is_over: bool, seed: int) -> None:
    """With damage, the loss still falls below its level before the spike."""
    chance = random.Random(seed)
    spikes = LossSpikes()
    for slot in range(1, 200):
        loss = 1.2 + 6 * slot**-0.3 + chance.gauss(0, 0.02)
        if slot > 80:
            loss = loss * (1 + damage) + 12 * 0.8 ** (slot - 81)
        spikes.add_loss("a", loss, slot * S, slot)
    [spike] = spikes.spikes
    assert spike.is_over == is_over
    assert loss < spike.usual_loss + 0.03 + damage / 2
