"""The campaign: its counts, its published result, and its short version with real processes."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from atoll.errors import ConfigError
from benchmarks.campaign.command import check_machine
from benchmarks.campaign.plan import Branch
from benchmarks.campaign.records import PREEMPTIONS, EventKind, Repeats, Result, final_loss
from benchmarks.campaign.report import table
from benchmarks.campaign.steps import Step, count_repeats
from benchmarks.campaign.workspace import Device
from tests.support.paths import ROOT

PUBLISHED = msgspec.json.decode((ROOT / "benchmarks/campaign/result.json").read_bytes(), type=Result)


def test_the_pages__show_the_stored_campaign() -> None:
    assert table(PUBLISHED) in (ROOT / "benchmarks/campaign/README.md").read_text()


def test_the_stored_campaign__repeats_under_one_percent() -> None:
    repeats = PUBLISHED.history.counts[Branch.MAIN].repeats
    assert repeats.others < 0.01 * repeats.documents


def test_a_repeat__is_the_cost_of_a_kill__only_if_it_was_read_shortly_before_and_again_after() -> None:
    killed = [Step(0, 1, ["long before"], 500), Step(490, 1, ["lost", "shared", "once"], 500)]
    survivor = [Step(495, 1, ["shared"]), Step(510, 1, ["lost", "long before"]), Step(520, 1, ["lost"])]
    assert count_repeats(survivor + killed) == Repeats(documents=8, after_kills=1, others=3)


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1500)
def test_the_short_campaign__needs_no_help__and_trains_both_recipes(start_python, tmp_path: Path) -> None:
    try:
        check_machine(Device.CPU)
    except ConfigError as error:
        pytest.skip(str(error))
    campaign = start_python("-m", "benchmarks.campaign", "--short", "--out", ".")
    output, _ = campaign.communicate()
    assert campaign.returncode == 0, output
    print(output)

    result = msgspec.json.decode((tmp_path / "campaign-short-cpu/result.json").read_bytes(), type=Result)
    kinds = {event.kind for event in result.history.events}
    assert kinds > set(EventKind) - set(PREEMPTIONS)
    for branch in Branch:
        counts = result.history.counts[branch]
        assert counts.trained_tokens == pytest.approx(counts.recipe_tokens, rel=0.02)
        assert counts.repeats.others < 0.01 * counts.repeats.documents
        assert final_loss(result.atoll, branch) < 1.1 * final_loss(result.plain, branch)
