"""A spike of the training loss raises an alert that names a checkpoint before it. Other changes of the loss do not."""

from __future__ import annotations

import math
import random
import re
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.monitor.analysis.diagnostics import findings, summary_findings
from atoll.monitor.analysis.finding import Finding, FindingKind
from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import fold
from atoll.monitor.display.console_lines import ConsoleLines
from atoll.monitor.view.spikes import LossSpikes
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import CheckpointLine, LeaseLine, Record, ReportLine, SessionEndLine
from simulator.specs import LearnerSpec, S
from simulator.world import World
from tests.support.world_tapes import equal, tape_of

Loss = Callable[[str, float], float]
"""The loss of a learner at a time in seconds."""


def world_at(at_s: int, learners: list[LearnerSpec] | None = None, **settings: int) -> World:
    world = World(seed=1, learners=learners or equal(2), fragments=4, interval=8, steps=600, **settings)
    train_until(world, at_s)
    return world


def train_until(world: World, at_s: int) -> None:
    world.run_until(lambda: world.clock.now_ns >= at_s * S, limit_s=at_s + 60)


def with_losses(world: World, loss: Loss) -> Iterator[Record]:
    totals: dict[object, tuple[int, float]] = {}
    for line in tape_of(world):
        if isinstance(line, ReportLine | SessionEndLine):
            tokens, loss_sum = totals.get(line.session, (0, 0.0))
            loss_sum += (line.tokens - tokens) * loss(line.session.name, line.now_ns / S)
            totals[line.session] = (line.tokens, loss_sum)
            yield replace(line, loss_sum=loss_sum)
        else:
            yield line


def spikes_in(lines: Iterator[Record]) -> list[Finding]:
    return [finding for finding in findings(fold(lines)) if finding.kind is FindingKind.SPIKE]


def spike_between(begin_s: float, end_s: float, names: tuple[str, ...] = ("l0", "l1")) -> Loss:
    return lambda name, at_s: 9.9 if begin_s < at_s < end_s and name in names else 2.8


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
