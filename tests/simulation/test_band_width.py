"""Bands are as wide as the syncer's cores allow, and never lengthen the interval (R47)."""

from __future__ import annotations

import re
from itertools import groupby
from typing import Any

import pytest

from atoll.method.bands import estimate_band_cost
from atoll.storage.tape.records import SlotLine, TrafficLine
from atoll.tensors.layout import TensorSpec, make_layout
from simulator.specs import MS, LearnerSpec, S
from tests.simulation.helpers import notices
from tests.simulation.world import World


class Merging(World):
    """A round takes 2.4 s. The widest bands of a round take `widest_s` on one core."""

    def __init__(self, widest_s: float, width: int = 4096, cores: int = 1, **settings: Any) -> None:
        self.widest_s = widest_s
        self.cores = cores
        layout = make_layout([TensorSpec(f"w{index}", (width, 4 * width), "float32") for index in range(8)], 8)
        settings = {"steps": 480, "stretch_max": 16} | settings
        super().__init__(seed=1, learners=[LearnerSpec(name=name) for name in "ab"], layout=layout, **settings)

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


@pytest.mark.parametrize(("widest_s", "widths"), [(1, [128, 1024]), (2, [128, 512]), (7, [128]), (14, [128, 64])])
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
    world = Merging(12, cores=64)
    assert world.widths() == [128, 512]
    assert "more cores would not be enough" in notices(world)


def test_only_when_the_narrowest_bands_are_too_slow__the_interval_grows() -> None:
    world = Merging(25)
    assert max(world.widths()) == 128
    assert world.is_stretched()


def test_a_new_syncer__continues_with_the_stored_width() -> None:
    world = Merging(2, shards=2)
    world.at(20 * S, lambda: world.syncer.die(500 * MS))
    assert len(world.widths()) == 2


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
