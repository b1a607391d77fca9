"""The table of gaps compares with the best baseline, and the docs show what is stored."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from benchmarks.common import OUT, ROOT
from benchmarks.conditions import CONDITIONS
from benchmarks.faults.peers import compare, train
from benchmarks.paper import gap
from benchmarks.speedup.results import PRETRAINING, RECIPES, RESULTS, Job, Results
from benchmarks.speedup.trial import Machine, Outcome, Reader, Trainee, Trial


def outcome_with(loss: float, tokens: int = 1) -> Outcome:
    return Outcome(loss=loss, accuracies=[], tokens=tokens, time=1, curve=[], delay_steps=5.0, missed=0.01)


@pytest.fixture
def no_results(tmp_path) -> Results:
    return Results(tmp_path / "none", OUT, None, again=False)


@pytest.fixture(scope="module")
def stored() -> Results:
    return Results(RESULTS, OUT, None, again=False)


def test_atoll__is_compared_at_the_baselines_best_recipe(no_results: Results) -> None:
    for lr, loss in {0.008: 3.0, 0.004: 2.5}.items():
        no_results.stored[Job("llama", 1536, lr)] = outcome_with(loss)
    comparison = gap.comparison_of(gap.ROWS["far-8"], gap.Options(), no_results)
    assert {job.lr for job in comparison} == {0.004}
    no_results.stored[comparison.atoll] = outcome_with(2.55)
    no_results.stored[comparison.slope_baseline] = outcome_with(2.4, tokens=2)
    _, row = gap.table(gap.Options(), no_results)
    assert row == "| 8 sites | far | 5.0 | 1.0% | +2.0% (1 seed) | 41% |", "the gap is half of what a doubling gains"


def test_a_baseline_that_is_unstable_on_one_seed__is_not_the_best(no_results: Results) -> None:
    for lr, losses in {0.016: (2.0, 2.0, 3.0), 0.008: (2.1, 2.1, 2.1), 0.032: (1.9,)}.items():
        for seed, loss in enumerate(losses):
            no_results.stored[Job("llama", 1536, lr, seed)] = outcome_with(loss)
    assert gap.stored_baselines(gap.ROWS["far-8"], no_results)[0].lr == 0.008


def test_every_row__has_a_named_condition() -> None:
    assert {row.condition for row in gap.ROWS.values()} <= set(CONDITIONS)


@pytest.mark.parametrize("lines_of", [gap.table, gap.yardstick])
def test_the_docs__show_the_stored_table(stored: Results, lines_of) -> None:
    table = "\n".join(lines_of(gap.Options(), stored))
    assert table + "\n\n" in (ROOT / "docs/reference/quality.md").read_text()
    assert "seed" not in table, "every cell has three seeds"


def test_the_readme__shows_stored_gaps(stored: Results) -> None:
    readme = (ROOT / "README.md").read_text()
    assert "\n".join(gap.overview(stored)) in readme
    assert len(readme.split()) < 1000


def test_four_sites__the_page_shows_the_stored_runs() -> None:
    runs = compare.Runs(compare.Options())
    page = (ROOT / "benchmarks/faults/peers/README.md").read_text()
    assert "\n".join(compare.table(runs)) + "\n\n" in page
    _, with_overlap, without_overlap = compare.equal_tokens_table(runs)
    assert f"{without_overlap}\n{with_overlap}\n" in page


def test_four_sites__train_the_pretraining_recipe(tmp_path, monkeypatch) -> None:
    tokens = np.random.default_rng(0).integers(train.VOCABULARY, size=200_000, dtype=np.int16)
    monkeypatch.setattr("benchmarks.speedup.pretraining_task._tokens", lambda *_: tokens)
    task = RECIPES[PRETRAINING.recipe].task(tmp_path)
    compare.write_rows(task, tmp_path)
    ours = train.Training(train.Site("atoll", 0, seed=1, folder=str(tmp_path), number=2))
    recipe = {name: getattr(PRETRAINING, name) for name in ("steps", "lr", "decay_factor")}
    trial = Trial(machines=(Machine(),) * train.SITES, seed=1, **recipe)
    theirs = Trainee(trial, task)
    reader = Reader(trial, task, 2)
    for progress in (0.0, 0.02, 0.5):
        ours.backward()
        ours.update(progress)
        theirs.train(progress, reader.draw(task.rows // train.SITES))
    assert ours.site.steps == trial.steps
    torch.testing.assert_close(ours.model.state_dict(), theirs.model.state_dict(), rtol=0, atol=0)


def test_again__repeats_atolls_trials_once_each__and_no_baseline(stored: Results, tmp_path, monkeypatch) -> None:
    trained = []
    monkeypatch.setattr("benchmarks.speedup.results.train", lambda job, _: trained.append(job) or stored.stored[job])
    copy = tmp_path / "results.jsonl"
    copy.write_bytes(RESULTS.read_bytes())
    gap.main(gap.Options(rows=("far-8", "kills", "far-8"), again=True, results=copy))
    assert [(job.atoll, job.kills, job.seed) for job in trained] == [
        (True, kills, seed) for kills in (0, 64) for seed in range(3)
    ]
