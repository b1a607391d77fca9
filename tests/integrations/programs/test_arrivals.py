"""torchtitan and Megatron take smaller shares between two steps when sites arrive."""

from __future__ import annotations

import signal
from collections import Counter
from dataclasses import replace
from itertools import groupby
from pathlib import Path

import pytest

from atoll.testing import witness
from atoll.testing.lab import Lab
from tests.support.programs import TITAN_ON_CPUS, lab_of, requires

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
BATCH_ROWS = 24
RECIPE = {"RECIPE_BATCH_TOKENS": str(BATCH_ROWS * witness.ROW_TOKENS)}


def rows_per_step(lab: Lab, site: str) -> list[int]:
    """Return the rows of a site's complete steps."""
    rows = Counter[int]()
    for batch in lab.events("batch", f"{site}.0"):
        rows[batch["step"]] += len(batch["rows"])
    return list(rows.values())[:-1]


def grow_and_shrink(lab: Lab) -> None:
    lab.set_pace(0.2)
    syncer = lab.syncer()
    sites = []
    for count, name in enumerate("abc", 1):
        sites += lab.site(name)
        share = [BATCH_ROWS // count] * 5
        for site in ("a", name):
            lab.wait_for(lambda site=site, share=share: rows_per_step(lab, site)[-5:] == share, "its share", *sites)
    leaving = sites.pop(1)
    leaving.send_signal(signal.SIGTERM)
    leaving.wait(120)
    steps = len(rows_per_step(lab, "a"))
    lab.wait_for(lambda: len(rows_per_step(lab, "a")) > steps + 10, "further steps", *sites)
    lab.finish(lab.atoll("stop", "run"), *sites, syncer)

    rows = rows_per_step(lab, "a")
    assert [count for count, _ in groupby(rows)] == [24, 12, 8]
    steps_of_adam = lab.events("adam", "a.0")
    assert [adam["count"] for adam in steps_of_adam] == list(range(len(steps_of_adam))), "no step is lost"
    for count, adam, report in zip(rows, steps_of_adam, lab.events("report", "a.0"), strict=False):
        assert report["tokens"] == count * witness.ROW_TOKENS
        assert adam["beta2"] == pytest.approx(witness.BETA2 ** (count / BATCH_ROWS))


@requires("torchtitan")
def test_torchtitan(tmp_path: Path) -> None:
    program = replace(TITAN_ON_CPUS, script=(*TITAN_ON_CPUS.script, "--module", "contract", "--config", "recipe"))
    with Lab(program, tmp_path, 10_000, **RECIPE) as lab:
        grow_and_shrink(lab)


def test_megatron(tmp_path: Path) -> None:
    with lab_of("megatron", tmp_path, 10_000, **RECIPE) as lab:
        grow_and_shrink(lab)
