"""A Megatron recipe whose length and schedules are in samples."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.testing import witness
from tests.support.programs import lab_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SCHEDULES = "--lr-warmup-samples 320 --weight-decay-incr-style linear --start-weight-decay 0.01 --end-weight-decay 0.1"


def test_a_recipe_in_samples__costs_its_samples_once__and_its_schedules_follow_them(tmp_path: Path) -> None:
    with lab_of("megatron", tmp_path, 0, SAMPLES="1920", RECIPE_BATCH_TOKENS="128") as lab:
        lab.set_pace(0.1)
        syncer = lab.syncer("--expected-learners", "2")
        words = [*SCHEDULES.split(), "--save-interval", "9999", "--eval-micro-batch-size", "2"]
        [first] = lab.site("a", *words)
        [second] = lab.site("b", *words, "--micro-batch-size", "6")  # This does not divide the recipe's 8 rows.
        lab.finish(first, second, syncer)

        batches = [lab.events("batch", f"{site}.0") for site in "ab"]
        assert [{len(batch["rows"]) for batch in own} for own in batches] == [{2}, {4}]
        assert sum(len(batch["rows"]) for own in batches for batch in own) == pytest.approx(1920, rel=0.02)
        assert "240 steps of 128 tokens; for a site with 64 tokens per step" in lab.output_of(second)
        assert "of the recipe's 30,720" in lab.output_of(syncer)
        for site in "ab":
            steps = list(zip(lab.events("adam", f"{site}.0"), lab.events("report", f"{site}.0"), strict=True))
            for adam, report in steps[10:]:
                progress = report["progress"]
                schedule = min(6 * progress, 1.2 * (1 - progress))
                assert adam["lr"] * 2 ** (1 / 3) / witness.LR == pytest.approx(schedule, abs=0.01)
                assert adam["weight_decay"] / 2 ** (1 / 3) == pytest.approx(0.01 + 0.09 * progress, abs=0.001)
