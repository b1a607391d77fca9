"""The comparison on one GPU, with tiny models on a CPU and a clock that advances by one second per reading."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from xml.etree import ElementTree

import pytest
import torch

from benchmarks.recipe.data import Corpus
from benchmarks.recipe.model import build_model
from benchmarks.speedup import trial as trials
from benchmarks.speedup.gpu import CPU_STUDY, DATA_PARALLEL, State, Trainer, draw, main, summary
from benchmarks.speedup.lockstep import Learner, Plan, train
from benchmarks.speedup.tasks import Text

STUDY = replace(CPU_STUDY, step_tokens=(128, 256), learners=(2, 1))
METHODS = {"1 learner", "2 learners", DATA_PARALLEL}


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def call(folder: Path, corpus: Corpus, seconds: float) -> State:
    """One call of the command, up to its report."""
    trainer = Trainer(STUDY, State.read(folder), corpus, torch.device("cpu"))
    trainer.run(seconds, clock=count().__next__)
    return State.read(folder)


@pytest.mark.slow
def test_second_call__trains_only_what_is_left__on_equal_tokens(
    tmp_path: Path, corpus: Corpus, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens: list[int] = []
    step = Learner.step

    def counted(learner: Learner, number: int) -> None:
        tokens.append(learner._starts.shape[1] * STUDY.length)
        step(learner, number)

    first = call(tmp_path, corpus, seconds=20)
    assert 0 < len(first.results) < 6
    assert " left, about " in summary(STUDY, first, minutes=1)
    monkeypatch.setattr(Learner, "step", counted)
    second = call(tmp_path, corpus, seconds=1000)
    assert second.results[: len(first.results)] == first.results
    assert second.finished() == set(STUDY.arms())
    assert len(second.results) == 6, "no arm has two results"
    assert len({row["tokens"] for row in second.results}) == 1
    assert sum(tokens) == second.results[0]["tokens"] * (6 - len(first.results))
    tokens.clear()
    assert call(tmp_path, corpus, seconds=1000).results == second.results
    assert not tokens, "nothing was left to train"

    (file,) = draw(second)
    chart = ElementTree.parse(file).getroot()
    labels = [element.text or "" for element in chart.iter("{http://www.w3.org/2000/svg}text")]
    assert all(sum(label.endswith(method) for label in labels) == 2 for method in METHODS)


@pytest.mark.parametrize("decoupled", [True, False])
def test_lockstep__has_the_loss_of_the_real_state_machines(decoupled: bool, corpus: Corpus) -> None:
    trial = trials.Trial(machines=(trials.Machine(),) * 2, steps=12, settings={"merge": "average", "fragments": 8})
    outcome = (trials.decoupled if decoupled else trials.data_parallel)(trial, Text("mini", corpus, inner="muon"))
    plan = Plan(learners=2, decoupled=decoupled, windows=8, length=64, steps=12, points=1)
    (loss,) = train(plan, build_model("mini", 0), corpus)
    assert loss == pytest.approx(outcome.loss, rel=0.01 if decoupled else 1e-4)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--minutes", "0"], "minutes=0 must be"),
        (["--device", "tpu"], "device='tpu' is unknown"),
        (["--draw"], "has no results"),
    ],
)
def test_bad_input__is_one_line(
    options: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--state", str(tmp_path), *options]) == 2
    said = capsys.readouterr().err
    assert message in said
    assert said.count("\n") == 1


def test_damaged_state__is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "results.jsonl").write_text('{"model": "14M"}\n')
    assert main(["--state", str(tmp_path)]) == 2
    assert "is damaged" in capsys.readouterr().err
