"""docs/quality.sh has the command of every trial, none too many, and docs/QUALITY.md the tables that follow."""

from __future__ import annotations

import importlib
import math
import shlex
import sys
from pathlib import Path
from types import ModuleType

import pytest
import tyro

ROOT = Path(__file__).parent.parent
PAGE = (ROOT / "docs" / "QUALITY.md").read_text()
COMMANDS = (ROOT / "docs" / "quality.sh").read_text()


@pytest.fixture(scope="module")
def quality() -> ModuleType:
    return benchmark("quality")


def benchmark(name: str) -> ModuleType:
    """Import a file of benchmarks/."""
    sys.path.insert(0, str(ROOT / "benchmarks"))
    module = importlib.import_module(name)
    sys.path.remove(str(ROOT / "benchmarks"))
    return module


def commands() -> list[list[str]]:
    """The arguments of each command."""
    lines = COMMANDS.replace("\\\n", " ").splitlines()
    return [shlex.split(line, comments=True)[2:] for line in lines if line.startswith("python ")]


def test_commands__make_the_trials_of_the_file(quality: ModuleType) -> None:
    made = [trial for words in commands() for trial in quality.trials(tyro.cli(quality.Options, args=words))]
    known = [quality.Trial(**line["trial"]) for line in quality.known(quality.RESULTS)]
    assert [trial for trial in made if trial not in known] == []
    assert [trial for trial in known if trial not in made] == []
    assert len(known) == len({str(trial) for trial in known}), "a trial stands in the file once"


def test_page__its_table_is_that_of_the_file(quality: ModuleType) -> None:
    wanted = "\n".join(quality.summary(quality.rows(quality.known(quality.RESULTS))))
    assert f"\n\n{wanted}\n\n" in f"{PAGE}\n"


def test_page__the_published_table_is_that_of_its_command(quality: ModuleType) -> None:
    assert "\n".join(sys.modules["published"].table()) in (ROOT / "docs" / "EXPECT.md").read_text()


def test_page__the_table_and_the_chart_of_the_batches_are_those_of_their_command() -> None:
    batch_size = benchmark("batch_size")
    found = batch_size.critical_batch(), batch_size.gaps()
    assert "\n".join(batch_size.table(*found)) in (ROOT / "docs" / "EXPECT.md").read_text()
    assert batch_size.picture(*found) == batch_size.PICTURE.read_text()


def test_break_even__is_where_more_tokens_make_up_for_the_gap(quality: ModuleType) -> None:
    """By hand: M = 4, gap 3%, s = 0.1: tokens times a^-3 take a^0.3 off the loss."""
    found = quality.break_even(0.03, 4, 0.1)
    assert found**0.3 * 1.03 == pytest.approx(1)
    assert quality.break_even(-0.01, 4, 0.1) == 1, "ahead at any availability"


def test_lag__is_the_tokens_that_make_up_for_the_gap(quality: ModuleType) -> None:
    """Ten times the steps halve the baseline's loss; so who is behind by a tenth needs 10^(log(1.1)/log(2)) as many."""

    def row(steps: int, loss: float, *, synchronous: bool = True):
        return quality.Row(("tiny", steps, 4), "x", synchronous, "muon", 1, 1e-3, {0: loss})

    found = [row(100, 2.0), row(1000, 1.0), (behind := row(1000, 1.1, synchronous=False))]
    assert quality.lag(found, behind) == pytest.approx(10 ** math.log2(1.1) - 1)
    assert quality.lag(found[1:], behind) is None, "one length has no slope"
    found.append(row(10_000, 0.9))
    assert quality.lag(found, behind) == pytest.approx(10 ** math.log2(1.1) - 1), "what comes later is flatter"


def test_gap__is_to_the_best_baseline_over_the_same_seeds(quality: ModuleType) -> None:
    def row(*losses: float, synchronous: bool = False):
        seeds = dict(enumerate(losses))
        return quality.Row(("tiny", 600, 4), "x", synchronous, "muon", 1, 1e-3, seeds)

    baselines = [row(1.0, 2.0, synchronous=True), row(1.1, synchronous=True)]
    assert row(1.2).gap(baselines) == pytest.approx(0.2)
    assert row(1.2, 2.1).gap(baselines) == pytest.approx(0.1)
    assert row(1.2, 2.1, 3.0).gap(baselines) is None
