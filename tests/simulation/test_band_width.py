"""Bands are as wide as the syncer's cores allow, and never lengthen the interval (R47)."""

from __future__ import annotations

import re
from itertools import groupby
from typing import Any

import pytest

from atoll.method.bands import estimate_band_cost
from atoll.monitor.analysis.status import status
from atoll.storage.tape.records import SlotLine, TrafficLine
from atoll.tensors.layout import TensorSpec, make_layout
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.helpers import notices
from tests.simulation.world import World
from tests.support.views import fold
from tests.support.world_tapes import tape_of


class Merging(World):
    """A round takes 2.4 s. The widest bands of a round take `widest_s` on one core."""

    def __init__(
        self, widest_s: float, width: int = 4096, cores: int = 1, step_s: float = 0.1, **settings: Any
    ) -> None:
        self.widest_s = widest_s
        self.cores = cores
        layout = make_layout([TensorSpec(f"w{index}", (width, 4 * width), "float32") for index in range(8)], 8)
        settings = {"steps": 480, "stretch_max": 16} | settings
        learners = [LearnerSpec(name=name, step_ns=int(step_s * S)) for name in "ab"]
        super().__init__(seed=1, learners=learners, layout=layout, **settings)

    def bands_ns(self, band_rows: int) -> int:
        share = (
            estimate_band_cost(self.layout, band_rows).span(self.cores)
            / estimate_band_cost(self.layout, 1024).per_merge
        )
        return int(self.widest_s * S / 8 * share)

    def widths(self) -> list[int]:
        self.run()
        return [rows for rows, _ in groupby(line.band_rows for line in self.records(SlotLine) if line.merged)]

    def is_stretched(self) -> bool:
        return any(line.stretch > 1 for line in self.records(TrafficLine))


@pytest.mark.parametrize(("widest_s", "widths"), [(1, [128, 1024]), (2, [128, 512]), (5, [128]), (6.3, [128, 64])])
def test_the_widest_bands_that_fit__are_chosen(widest_s: float, widths: list[int]) -> None:
    world = Merging(widest_s)
    assert world.widths() == widths
    assert not world.is_stretched()
    assert notices(world).count(f"bands of 1,024 rows, so it uses {widths[-1]},") == (widths[-1] < 1024)


@pytest.mark.slow
def test_the_cores_that_it_asks_for__are_enough() -> None:
    (slow := Merging(3.5)).run()
    [cores] = map(int, re.findall(r"about (\d+) cores instead of 1", notices(slow)))
    assert Merging(3.5, cores=cores).widths()[-1] == 1024
    assert Merging(3.5, cores=cores - 1).widths()[-1] < 1024


def test_if_one_band_takes_too_long__it_does_not_try__and_asks_for_no_cores() -> None:
    world = Merging(36, cores=64)
    assert world.widths() == [128, 512]
    assert "more cores would not be enough" in notices(world)


def test_only_when_the_narrowest_bands_are_too_slow__the_interval_grows() -> None:
    world = Merging(10)
    assert max(world.widths()) == 128
    assert world.is_stretched()


def test_a_syncer_that_lengthens_the_interval__says_so_in_the_headline__until_it_recovers() -> None:
    world = Merging(10, steps=2400)
    world.run_until(lambda: world.clock.now_ns > 30 * S, limit_s=60)
    problem = r"Problem: the syncer is so slow that it merges every 48 steps instead of 24; it needs about \d+ cores"
    assert re.search(problem, status(fold(tape_of(world))).headline)
    world.widest_s = 0.5
    world.run_until(lambda: world.clock.now_ns > 70 * S, limit_s=100)
    assert "Problem" not in status(fold(tape_of(world))).headline


@pytest.mark.parametrize(
    ("load", "cores", "remedy"), [(0.1, 1, None), (0.7, 1, "cores instead of 1"), (0.7, 8, "--set shards=")]
)
def test_slow_transfers__are_blamed_on_the_syncer__only_if_it_is_busy(
    load: float, cores: int, remedy: str | None
) -> None:
    kind = type("Loaded", (World,), {"cores": cores, "transfer_load": lambda self: load})
    world = kind(seed=1, learners=[LearnerSpec(name="a", up_bytes_per_s=200_000)], steps=480, stretch_max=16, bits=16)
    world.run()
    assert world.records(TrafficLine)[-1].stretch > 1
    assert "the syncer is so slow" not in notices(world) if remedy is None else remedy in notices(world)


def test_if_a_transfer_thread_is_the_limit__more_cores_alone_are_not_advised() -> None:
    kind = type("Loaded", (World,), {"transfer_load": lambda self: 0.7, "transfer_cpu_load": lambda self: 0.4})
    world = kind(seed=1, learners=[LearnerSpec(name="a", up_bytes_per_s=200_000)], steps=480, stretch_max=16, bits=16)
    world.run()
    assert "--set shards=" in notices(world)
    assert "cores instead of" not in notices(world)


@pytest.mark.parametrize(("step_s", "rows"), [(0.1, 1024), (1, 2048), (2, 4096)])
def test_whole_matrices__need_time__even_if_narrow_bands_take_none(step_s: float, rows: int) -> None:
    assert Merging(0, cores=2, step_s=step_s, steps=96).widths() == [128, rows]


def test_a_new_syncer__continues_with_the_stored_width() -> None:
    world = Merging(1.8, shards=2)
    world.at(20 * S, lambda: world.syncer.die(500 * MS))
    assert len(world.widths()) == 2


def test_a_slower_syncer__gives_up_whole_matrices__after_its_first_merges() -> None:
    world = Merging(0, cores=2, step_s=2, steps=144)
    world.run_until(lambda: world.clock.now_ns > 150 * S, limit_s=200)
    merges_before = len(world.records(SlotLine))
    world.widest_s = 40
    world.syncer.die(S)
    assert world.widths() == [128, 4096, 1024]
    assert sum(line.band_rows == 4096 for line in world.records(SlotLine)[merges_before:]) < 8


def test_a_syncer_that_slows_down__narrows_the_bands__until_it_recovers() -> None:
    world = Merging(1, steps=720)
    world.at(15 * S, lambda: setattr(world, "widest_s", 2))
    world.at(30 * S, lambda: setattr(world, "widest_s", 1))
    assert world.widths() == [128, 1024, 512, 1024]
    assert not world.is_stretched()


@pytest.mark.parametrize(("width", "settings", "widths"), [(128, {}, [128]), (4096, {"band_rows": 32}, [32])])
def test_without_a_choice__nothing_changes(width: int, settings: dict[str, Any], widths: list[int]) -> None:
    world = Merging(3, width, steps=240, **settings)
    assert world.widths() == widths
    assert "bands" not in notices(world)


def test_synchronous_modes__do_not_depend_on_timing() -> None:
    assert Merging(3, mode="streaming", merge="orthogonalize", stretch_max=1, steps=120).widths() == [1024]


def test_a_rule_without_bands__gets_no_notice_about_them__however_slow_the_syncer() -> None:
    world = Merging(0, merge="average", merge_ns=300 * MS, steps=240)
    assert world.widths() == [128]
    assert "bands" not in notices(world)
