"""`python -m benchmarks.speedup` trains what is missing, and the docs show its stored results."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from benchmarks.speedup import published, study
from benchmarks.speedup.results import Job, stored_trials
from benchmarks.speedup.trial import Outcome
from tests.support.paths import ROOT


@pytest.fixture
def trained(monkeypatch: pytest.MonkeyPatch) -> list[Job]:
    """Replace training by a loss that is lowest at a learning rate of 0.004, and collect the jobs."""
    jobs = []

    def train(job: Job, data: Path) -> Outcome:
        jobs.append(job)
        loss = 2 + math.log(job.lr / 0.004) ** 2
        return Outcome(loss=loss, accuracies=[0.5, 0.5], tokens=1, time=job.steps, curve=[])

    monkeypatch.setattr("benchmarks.speedup.results.train", train)
    return jobs


def test_tuning__finds_the_best_rate__and_continues_from_stored_trials(trained: list[Job], tmp_path: Path) -> None:
    for _ in range(2):
        with stored_trials(tmp_path / "results.jsonl", again=False) as results:
            assert results.tuned(Job("gpt", 768, 0.016)).lr == 0.004
    assert len(trained) == len(set(trained))


@pytest.mark.parametrize(("table", "trials"), [("faults", 8), ("private", 6)])
def test_again__repeats_only_atolls_trials(table: str, trials: int, trained: list[Job], tmp_path: Path) -> None:
    copy = study.RESULTS.copy_into(tmp_path)
    study.main(study.Options(tables=(table,), again=True, results=copy, jobs=1))
    assert [job.atoll for job in trained] == [True] * trials


@pytest.mark.parametrize("name", study.TABLES)
def test_the_docs__show_the_stored_tables(name: str) -> None:
    results = study.Results(study.RESULTS, study.OUT, pool=None, again=False)  # nothing may be left to train
    for table in "\n".join(study.TABLES[name](results)).split("\n\n"):
        assert table + "\n\n" in (ROOT / "docs/reference/quality.md").read_text() + "\n"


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
