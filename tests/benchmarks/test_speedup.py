"""`python -m benchmarks.speedup` computes speedup correctly, and the pages show its stored results."""

from __future__ import annotations

import json
import math
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from benchmarks.paper import fleets
from benchmarks.speedup import published, short_runs, study
from benchmarks.speedup.trial import Outcome
from tests.support.paths import ROOT


@pytest.mark.parametrize(("loss", "expected"), [(3.0, 1), (2.5, 2**0.5), (1.75, 8**0.5), (4.0, 0.5), (1.0, 8)])
def test_speedup__interpolates_in_the_logarithm_of_the_length(loss: float, expected: float) -> None:
    assert study.speedup(loss, {1: 3.0, 2: 2.0, 4: 1.5}) == pytest.approx(expected)


def test_speedup__is_unknown_if_the_machine_alone_overfits() -> None:
    assert math.isnan(study.speedup(1.0, {1: 2.0, 2: 2.1}))


def test_a_table__tunes_the_rate__and_continues_from_stored_trials(tmp_path: Path, monkeypatch) -> None:
    jobs = []

    def train(job, data: Path) -> Outcome:
        jobs.append(job)
        loss = 20 + math.log(job.lr / 0.004) ** 2 - math.log(job.steps * (1.5 if job.atoll else 1))
        return Outcome(loss=loss, accuracies=[], tokens=1, time=job.steps, curve=[loss] * 4)

    monkeypatch.setattr("benchmarks.speedup.results.train", train)
    for seeds in (1, 2):
        options = study.Options(fleets=("2",), seeds=seeds, results=tmp_path / "results.jsonl")
        with ThreadPoolExecutor(1) as pool:
            table = "\n".join(
                study.Study("gpt", options, study.Results(options.results, options.data, pool, again=False)).table()
            )
    assert "at rate 0.004" in table
    assert "| 2 equal | 1.50 ± 0.00 |  | 1.00 ± 0.00 | 1.00 ± 0.00 |" in table
    assert len(jobs) == len(set(jobs))


def test_pages__show_the_stored_results() -> None:
    options = study.Options()
    results = study.Results(options.results, options.data, pool=None, again=False)  # nothing may be left to train
    tables = {name: list(study.Study(name, options, results).table()) for name in options.recipes}
    for name, seeds in (("fine-tune", 3), ("lora", 3), ("distilgpt2", 1), ("faults", 1)):
        tables[name] = list(study.Study(name, study.Options(seeds=seeds), results).table())
    page = (ROOT / "benchmarks/trials.md").read_text()
    assert [line for table in tables.values() for line in table if line not in page] == []
    assert "| 4, and 16 by day | 0.607 ± 0.002 |" in "\n".join(fleets.scavenging(results, 3))
    assert "| quorum 1, with grace | 1668 | 100% |" in "\n".join(fleets.unequal(results, 3))
    rows = [line for line in (*fleets.scavenging(results, 3), *fleets.unequal(results, 3)) if "|" in line]
    assert [line for line in rows if line not in (ROOT / "benchmarks/paper/README.md").read_text()] == []
    for table in "\n".join(short_runs.tables(results, 3)).split("\n\n"):
        assert table + "\n\n" in (ROOT / "docs/reference/quality.md").read_text()


def test_stored_trials__name_and_exclude_only_faulty_learners() -> None:
    for line in map(json.loads, study.RESULTS.read_text().splitlines()):
        faulty = {"l3"} if line["job"]["fleet"] in study.FAULTS else set()
        assert set(line["outcome"].get("named", ())) == faulty >= set(line["outcome"].get("excluded", ())), line["job"]


def test_page__the_published_table_is_that_of_its_command() -> None:
    assert "\n".join(published.table()) in (ROOT / "docs/reference/quality.md").read_text()


def test_break_even__is_where_more_tokens_make_up_for_the_gap() -> None:
    """By hand: M = 4, gap 3%, s = 0.1: tokens times a^-3 take a^0.3 off the loss."""
    assert published.break_even(0.03, 4, 0.1) ** 0.3 * 1.03 == pytest.approx(1)
    assert published.break_even(-0.01, 4, 0.1) == 1, "ahead at any availability"
