"""Bits and interval follow the links (R36), in virtual time."""

from __future__ import annotations

import random
from typing import Any

import pytest

from atoll.learner.machine.events import ShutdownRequested
from atoll.learner.machine.link import LinkEstimate
from atoll.monitor.analysis.status import status
from atoll.monitor.display.console_lines import ConsoleLines
from atoll.policy.link_fit import LinkFit
from atoll.protocol.messages import LinkSpeed
from atoll.storage.tape.records import OutcomeLine, PhaseLine, QuorumLine, SlotLine, TrafficLine
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.syncer.machine.events import PauseRequested
from atoll.syncer.machine.slots.hysteresis import Hysteresis
from simulator.specs import MS, LearnerSpec, S, Site
from simulator.world import Unchecked
from tests.simulation.world import World
from tests.support.world_tapes import tape_of

VALUES = 50_000
BIT = 8 * VALUES / 8 / 2.4
"""Bytes per second that carry one bit per parameter in a round of the default length."""


def line(name: str, up: float = 0, down: float = 0, **more: Any) -> LearnerSpec:
    """Return a learner whose link carries this many bits per parameter and round; 0: any number."""
    return LearnerSpec(name=name, up_bytes_per_s=up * BIT, down_bytes_per_s=down * BIT, **more)


def world_of(*learners: LearnerSpec, **settings: Any) -> World:
    return World(seed=1, learners=learners, **{"steps": 960, "stretch_max": 16, **settings})


def ran(*learners: LearnerSpec, **settings: Any) -> World:
    world = world_of(*learners, **settings)
    world.run()
    return world


def changes(world: World) -> list[tuple[int, int]]:
    """Return (bits, interval) after each change."""
    return [(each.bits, 24 * each.stretch) for each in world.records(TrafficLine)]


def late_slots(world: World) -> list[SlotLine]:
    regular = [each for each in world.records(SlotLine) if each.slot <= world.syncer.core.slots.last]
    return regular[len(regular) // 2 :]


def share(world: World, name: str) -> float:
    slots = late_slots(world)
    return sum(m.id.session.name == name for each in slots for m in each.merged) / len(slots)


def upload_bits(world: World, name: str) -> set[int]:
    return {8 * m.wire_bytes // VALUES for each in late_slots(world) for m in each.merged if m.id.session.name == name}


def test_each_learner__uploads_the_bits_that_its_link_carries() -> None:
    world = ran(line("fast"), line("a", 8), line("b", 4), line("c", 2.2), steps=240)
    assert [upload_bits(world, name) for name in ("fast", "a", "b", "c")] == [{16}, {4}, {2}, {1}]
    assert min(share(world, name) for name in "abc") > 0.95
    assert not changes(world)


@pytest.mark.parametrize(
    ("settings", "far_bits"),
    [({"saves_traffic": 1}, 4), ({}, 16), ({"saves_traffic": 1, "bits": 16}, 16)],
    ids=["pretraining", "fine-tuning", "explicit bits"],
)
def test_remote_sites__pretrain_with_4_bits__even_on_fast_links(settings: dict[str, int], far_bits: int) -> None:
    world = ran(line("near"), line("far", 900, 900, latency_ns=10 * MS), steps=192, **settings)
    assert [upload_bits(world, name) for name in ("near", "far")] == [{16}, {far_bits}]
    reasons = [(each.bits, each.bits_reason) for each in world.records(TrafficLine)]
    assert reasons == ([(4, "to save traffic to far")] if far_bits == 4 else [])


def test_saving_traffic__lets_slow_links_go_lower__and_yields_to_short_rounds() -> None:
    world = world_of(line("a"), saves_traffic=1, fragment_values=10**7)
    fit = LinkFit.of(world.config, world.layout)
    assert fit.upload_bits(LinkSpeed(10**7, is_remote=True), round_ns=4 * S) == 2
    fast = LinkSpeed(10**10, is_remote=True)
    assert [fit.upload_bits(fast, round_ns) for round_ns in (4 * S, S)] == [4, 16]


@pytest.mark.parametrize(("down", "last"), [(8, (4, 24)), (3.5, (2, 24)), (1.8, (2, 48))])
def test_bits_fall_first__and_only_then_the_interval_grows(down: float, last: tuple[int, int]) -> None:
    world = ran(line("a", 0, down), line("b", 0, down), steps=480)
    assert changes(world)[-1] == last
    assert share(world, "a") > 0.95
    assert 3 * sum(each.stretch for each in world.records(QuorumLine)) == 480


def test_round_trips__lengthen_the_interval() -> None:
    world = ran(*(line(name, step_ns=15 * MS, latency_ns=80 * MS) for name in "ab"))
    assert changes(world) == [(16, 48)]
    assert "round trip of 160 ms" in world.records(TrafficLine)[0].stretch_reason
    assert share(world, "a") > 0.95


@pytest.mark.parametrize(
    ("up", "down"),
    [(0.3, 0), (0, 2), (0.07, 0), (0, 0.8)],
)
@pytest.mark.slow
def test_one_weak_link__does_not_degrade_the_others__and_is_still_merged(up: float, down: float) -> None:
    world = ran(line("a"), line("weak", up, down), steps=1440)
    assert changes(world) == ([(4, 24)] if down else [])
    assert share(world, "a") > 0.95
    assert len({s.fragment for s in world.records(SlotLine) for m in s.merged if m.id.session.name == "weak"}) == 8
    assert share(world, "weak") > 0.5 * (up / 1.3 or down / 16)


@pytest.mark.parametrize(("up", "down"), [(0.7, 0), pytest.param(0, 1.2, marks=pytest.mark.slow)])
def test_private_site__keeps_its_share_of_the_weight(up: float, down: float) -> None:
    world = ran(line("a", private=True), line("b", private=True), line("weak", up, down, private=True))
    assert changes(world)[-1][1] == 72
    assert share(world, "weak") > 0.95
    assert {m.weight for each in late_slots(world) for m in each.merged} == {1.0}


@pytest.mark.slow
def test_syncer_on_a_home_line() -> None:
    home = Site(name="home", up_bytes_per_s=20 * BIT, down_bytes_per_s=4 * BIT)
    world = ran(*(line(name, site="home") for name in "abcd"), sites=[home], steps=1920)
    assert changes(world)[-1] in [(2, 72), (2, 96)]
    assert len(changes(world)) <= 4
    assert min(share(world, name) for name in "abcd") > 0.95


def test_link_that_drops_to_a_tenth_and_recovers__is_followed_both_ways__also_by_the_next_syncer() -> None:
    world = world_of(line("a", 8, 150), steps=1440)

    def slow_down(factor: float) -> None:
        world.agents["a"].transfers.up_rate.factor = world.agents["a"].transfers.down_rate.factor = factor

    world.at(20 * S, lambda: slow_down(10))
    world.at(55 * S, lambda: world.syncer.die(S))
    world.at(80 * S, lambda: slow_down(1))
    world.run()
    before = [each for each in world.records(TrafficLine) if each.now_ns < 80 * S]
    assert (before[-1].bits, before[-1].stretch) == (4, 3)
    assert changes(world)[-1] == (16, 24)
    assert len(changes(world)) <= 6


@pytest.mark.parametrize("bits", [16, 2, 1])
@pytest.mark.slow
def test_explicit_settings_win(bits: int) -> None:
    world = ran(line("fast"), line("a", 1, 2), line("b", 1, 2), bits=bits, stretch_max=1, steps=240)
    assert not changes(world)
    assert upload_bits(world, "fast") == {bits}
    assert {each.bits for each in late_slots(world)} == {max(2, bits)}


@pytest.mark.slow
def test_final_round__waits_for_a_weak_learner_no_longer_than_its_work_is_worth() -> None:
    world = ran(line("a"), line("weak", 0.1, step_ns=2 * S), steps=2400)
    times = {each.phase: each.now_ns for each in world.records(PhaseLine)}
    assert times["finished"] - times["final"] < world.config.liveness_timeout_ns + S


def test_console_and_status__explain_the_traffic() -> None:
    world = ran(line("a", 0, 1.8), steps=480)
    console = ConsoleLines(with_progress=False)
    lines = [text for record in tape_of(world) for text in console.feed(record)]
    assert any(
        "exchange: 2-bit downloads (a has a downlink of 0.3 Mbit/s), interval 48 (a has" in text for text in lines
    )
    now = status(console.view)
    assert now.upload_bits == 16
    assert now.slot == now.slots < 100
    assert now.sent_gb_per_hour == pytest.approx(2.25 / 2 * BIT * 3600 / 1e9, rel=0.05)
    assert now.received_gb_per_hour == pytest.approx(16 / 2 * BIT * 3600 / 1e9, rel=0.05)


def test_need_that_keeps_changing__is_followed_less_and_less_often() -> None:
    steady = Hysteresis(8)
    chance = random.Random(0)
    values = [1]
    for turn in range(200):
        need = 1 + turn % 2
        for _ in range(chance.randint(8, 100)):
            values.append(steady.next(values[-1], need, need))
    assert set(values[len(values) // 4 :]) == {2}
    for _ in range(64 * 8):
        values.append(steady.next(values[-1], 1, 1))
    assert values[-1] == 1


def test_sparse_changes__are_not_mistaken_for_a_slow_link() -> None:
    """A code of 100 bytes that takes 5 ms says nothing about the time that a usual one would take."""
    world = world_of(line("a"))
    fit = LinkFit.of(world.config, world.layout)
    for dense in (0, 1):
        link = LinkEstimate(fit)
        for fragment in 2 * [*range(8)]:
            link.up.add_size_ratio(fragment, 1.0 if fragment < dense else 0.004)
            link.up.add_rate(fragment, 1e6 if fragment < dense else 2e4)
        link.choose_bits(S, is_remote=False)
        assert (link.bits, link.up.bytes_per_s) == (4, 1e6 if dense else 2e4)
        assert fit.shortest_round(link.speed(0, 0, is_remote=False))[0] < S


@pytest.mark.parametrize("length", [{"steps": 480}, {"steps": 0, "tokens": 480_000}])
def test_short_run__keeps_eight_rounds(length: dict[str, int]) -> None:
    assert changes(ran(line("a", 0.3), **length)) == [(16, 48)]


def test_pause__skips_no_more_steps_than_usual__and_keeps_the_norms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "checkers_type", Unchecked)  # the checkers do not model the slots of a pause
    world = world_of(line("a", 0.3), steps=2400)
    world.run_until(lambda: world.syncer.core.slots.closed >= 60, limit_s=3600)
    world.agents["a"].learner.push(ShutdownRequested(world.clock.now_ns + 60 * S))
    world.run_until(lambda: not world.agents["a"].alive, limit_s=100)
    world.syncer.feed(PauseRequested())
    assert changes(world)[-1][1] > 4 * 24
    assert {each.stretch for each in world.records(QuorumLine) if not each.needed} == {1}
    snapshot = RunSnapshot(world.config.norm_steps_max)
    for record in world.syncer.tape:
        snapshot.feed(record)
    assert min(len(each.norms) for each in snapshot.run_state().seen) >= 4


def test_lock_modes__quantize_only_uploads() -> None:
    world = ran(line("a"), mode="streaming", bits=2, stretch_max=1, steps=48)
    assert (upload_bits(world, "a"), {each.bits for each in late_slots(world)}) == ({2}, {16})


@pytest.mark.parametrize("merge_ms", [900, 4000], ids=["the interval suffices", "it cannot grow enough"])
def test_a_slow_syncer__lengthens_the_interval__but_not_the_run(merge_ms: int) -> None:
    world = ran(line("a"), line("b"), merge_ns=merge_ms * MS)
    assert [each.machine.ledger.steps for each in world.sessions] == pytest.approx([960] * 2, rel=0.05)
    assert world.records(TrafficLine)[-1].stretch_reason.startswith("the syncer needs")


def test_an_outage_of_the_store__does_not_lengthen_the_interval() -> None:
    """Every fragment has a commit that waits for it, so these could outvote all other timed commits."""
    world = world_of(line("a", 8, 8), line("b", 8, 8), fragments=6, merge_ns=100 * MS)
    world.at(15 * S, lambda: setattr(world.syncer.disk, "full", True))
    world.at(35 * S, lambda: setattr(world.syncer.disk, "full", False))
    world.run()
    assert changes(world) == [(4, 24)]


def test_a_slow_syncer__with_a_fixed_interval__does_not_lengthen_the_run_either() -> None:
    world = ran(line("a"), merge_ns=900 * MS, stretch_max=1, steps=240)
    assert world.sessions[0].machine.ledger.steps == pytest.approx(240, rel=0.05)


def test_short_run_across_an_ocean__misses_neither_its_first_slots_nor_its_last() -> None:
    link = {"latency_ns": 80 * MS, "up_bytes_per_s": 12e6, "down_bytes_per_s": 9e6}
    learner = LearnerSpec(name="a", step_ns=120 * MS, holds_version_0=True, **link)
    world = ran(learner, steps=239, fragments=6, interval=6, stretch_max=64, fragment_values=4_000_000)
    last_slot = world.syncer.core.slots.last
    empty_slots = [line.slot for line in world.records(SlotLine) if not line.merged]
    assert empty_slots == [last_slot], "the learner keeps the work of its last step for the final round"
    assert not world.records(OutcomeLine)
