"""The table of gaps compares with the best baseline, and the docs show what is stored."""

from __future__ import annotations

import re

from benchmarks.common import OUT, ROOT
from benchmarks.faults.peers import compare
from benchmarks.paper import gap
from benchmarks.speedup.results import RESULTS, Job, Results
from benchmarks.speedup.trial import Outcome


def test_atoll__is_compared_at_the_baselines_best_recipe(tmp_path) -> None:
    results = Results(tmp_path / "none", OUT, None, again=False)
    for lr, losses in {0.008: (3.0, 2.0, 2.0), 0.004: (2.5, 2.6, 2.55)}.items():
        baseline = Job("pretrain", 1536, lr)
        ours = baseline._replace(fleet="8", atoll=True, batch=1 / 8, settings="interval=24")
        for job, loss in zip((baseline, ours, ours._replace(translated=True)), losses, strict=True):
            results.stored[job] = Outcome(loss=loss, accuracies=[], tokens=1, time=1, curve=[])
    lines = list(gap.table(gap.Options(), results))
    assert "| GPT, 8 learners | +2.0% (1 seed) | +4.0% (1 seed) | 2.500 | 2 |" in lines
    assert "not measured" in lines[1]


def test_a_baseline_that_is_unstable_on_one_seed__is_not_the_best(tmp_path) -> None:
    results = Results(tmp_path / "none", OUT, None, again=False)
    for lr, losses in {0.016: (2.0, 2.0, 3.0), 0.008: (2.1, 2.1, 2.1), 0.032: (1.9,)}.items():
        for seed, loss in enumerate(losses):
            results.stored[Job("pretrain", 1536, lr, seed)] = Outcome(
                loss=loss, accuracies=[], tokens=1, time=1, curve=[]
            )
    assert "| GPT, 8 learners | not measured | not measured | 2.100 | 3 |" in gap.table(gap.Options(), results)


def test_the_papers_rule__gets_its_best_outer_step(tmp_path) -> None:
    results = Results(tmp_path / "none", OUT, None, again=False)
    baseline = Job("pretrain", 1536, 0.008)
    fleet = baseline._replace(fleet="8", atoll=True, batch=1 / 8)
    swept = [fleet._replace(settings=f"interval=24 {gap.PAPER} {each}") for each in gap.PAPER_OUTER[:3]]
    for job, loss in zip([baseline, *swept], (2.0, 2.4, 2.2, 2.3), strict=True):
        results.stored[job] = Outcome(loss=loss, accuracies=[], tokens=1, time=1, curve=[])
    assert "the paper's rule |  | +10.0% (1 seed) |" in "".join(gap.table(gap.Options(), results))


def test_the_docs__show_the_stored_table() -> None:
    table = "\n".join(gap.table(gap.Options(), Results(RESULTS, OUT, None, again=False)))
    assert table in (ROOT / "benchmarks/trials.md").read_text()
    rows = re.findall(r"^\| (?:GPT|Llama).*%.*", (ROOT / "docs/reference/quality.md").read_text(), re.MULTILINE)
    assert (len(rows), [row for row in rows if row not in table]) == (27, [])


def test_the_docs__show_the_stored_gaps_of_late_updates() -> None:
    page = (ROOT / "docs/reference/quality.md").read_text()
    rows = re.findall(r"^\| (near|far) (\| [^|]+ )\| \d+ (\| .*)", page, re.MULTILINE)
    assert len(rows) == 3
    for condition, title, cell in rows:
        table = gap.table(gap.Options(condition=condition), Results(RESULTS, OUT, None, again=False))
        assert any(line.startswith(title + cell) for line in table)


def test_the_readme__shows_stored_gaps() -> None:
    overview = "\n".join(gap.overview(gap.Options(), Results(RESULTS, OUT, None, again=False)))
    readme = (ROOT / "README.md").read_text()
    assert overview in readme
    assert "seed" not in overview, "every cell has three seeds"
    assert len(readme.split()) < 1000


def test_four_sites__the_page_shows_the_stored_runs() -> None:
    runs = compare.Runs(compare.Options())
    page = (ROOT / "benchmarks/faults/peers/README.md").read_text()
    assert "\n".join(compare.table(runs)) + "\n\n" in page
    _, with_overlap, without_overlap = compare.equal_tokens_table(runs)
    assert f"{without_overlap}\n{with_overlap}\n" in page


def test_again__repeats_the_trials_of_the_table__once_each(tmp_path, monkeypatch) -> None:
    stored = Results(RESULTS, OUT, None, again=False).stored
    trained = []
    monkeypatch.setattr("benchmarks.speedup.results.train", lambda job, _: trained.append(job) or stored[job])
    monkeypatch.setattr(gap, "draw", lambda *_: None)
    (copy := tmp_path / "results.jsonl").write_bytes(RESULTS.read_bytes())
    gap.main(gap.Options(rows=("paper", "8", "kills"), again=True, results=copy))
    assert trained[0].settings.endswith("outer_lr=0.4 outer_momentum=0.8")
    plain = [(job.kills, job.seed) for job in trained[1:] if not job.translated]
    assert plain == [(kills, seed) for kills in (0, 64) for seed in range(3)]
    assert len(plain) + 1 < len(trained) == len(set(trained))
