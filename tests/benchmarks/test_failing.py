"""Training while learners fail: the same failures for all, and what each way makes of them."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from atoll.errors import ConfigError
from benchmarks.charts import Dot, dots
from benchmarks.paper import train
from benchmarks.paper.absences import CHANGE_STEPS, RESTART_STEPS, Law, elastic, failures, synchronous
from benchmarks.paper.failing import compare, quorums
from benchmarks.paper.train import main
from benchmarks.speedup.tasks import Task
from benchmarks.speedup.trial import Machine, Trial

LAW = Law(every=30, away=10)
INPUTS = torch.randn(4096, 8, generator=torch.Generator().manual_seed(0))


class Halves(Task):
    """Which half of the inputs is larger: a task that costs nothing."""

    rows = 16

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2), nn.Unflatten(1, (1, 2)))

    def row_ids(self, site: int | None) -> range:
        return range(self.rows, len(INPUTS))

    def batch(self, row_ids: np.ndarray) -> tuple[Tensor, Tensor]:
        inputs = INPUTS[row_ids]
        return inputs, (inputs[:, :4].sum(1) > inputs[:, 4:].sum(1)).long()

    def loss(self, model: nn.Module) -> float:
        inputs, targets = self.batch(np.arange(self.rows))
        with torch.no_grad():
            return float(nn.functional.cross_entropy(model(inputs).flatten(0, 1), targets))


def test_somebody_always_holds_the_model() -> None:
    for seed in range(50):
        befell = failures(LAW, 3, 500, seed)
        assert befell
        for step in range(500):
            assert len({learner for at, learner in befell if at <= step < at + LAW.away}) < 3


def test_an_elastic_job_goes_on_with_fewer_and_a_synchronous_one_waits() -> None:
    going_on, waiting = (dict(job([(5.5, 1)], LAW, 2, 40)) for job in (elastic, synchronous))
    assert (going_on[4], going_on[5 + CHANGE_STEPS], going_on[15 + CHANGE_STEPS]) == ((0, 1), (0,), (0, 1))
    assert [step for step in range(40) if step not in going_on] == [5, 6, 15, 16]
    assert [step for step in range(40) if step not in waiting] == list(range(5, 15 + RESTART_STEPS))


@pytest.mark.parametrize(("every", "away"), [(0, 1), (float("inf"), 1), (10, 0)])
def test_laws_that_cannot_be(every: float, away: int) -> None:
    with pytest.raises(ConfigError):
        Law(every=every, away=away)


@pytest.mark.slow
def test_all_ways_train() -> None:
    """Few steps: that each way runs, counts its tokens and learns something."""
    task = Halves()
    trial = Trial(machines=(Machine(),) * 2, steps=96, lr=0.05, settings={"interval": 8, "fragments": 2})
    rows = {row.name: row for row in compare(trial, Law(every=40, away=4), task)}
    assert len(rows) == 8
    calm, failing = rows["decoupled, no failures"], rows["decoupled, equal time"]
    assert calm.tokens == pytest.approx(1, abs=0.1)
    assert failing.tokens < 0.98
    assert rows["data-parallel synchronous, equal time"].tokens < failing.tokens
    for name in ("data-parallel elastic, equal tokens", "data-parallel synchronous, equal tokens"):
        assert rows[name].tokens == pytest.approx(1, abs=0.1)
        assert rows[name].time > 1
    assert calm.loss < 0.6, "guessing gives 0.69"


@pytest.mark.slow
def test_every_quorum_is_tried__with_and_without_grace__under_the_same_failures() -> None:
    trial = Trial(machines=(Machine(),) * 2, steps=48, lr=0.05, settings={"interval": 8, "fragments": 2})
    rows = list(quorums(trial, Law(every=20, away=4), Halves()))
    assert [row.name for row in rows] == ["K=1", "K=1 without grace", "K=2", "K=2 without grace"]
    assert all(0.8 < row.tokens <= 1 for row in rows)
    [axes] = dots("Loss", [Dot(row.name, row.loss, 0.01) for row in rows]).axes
    assert [label.get_text() for label in axes.get_yticklabels()] == [row.name for row in rows]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--learners 1", "learners=1 must be between 2 and 64"),
        ("--steps 0", "steps=0 must be between 24 and"),
        ("--seeds 0", "seeds=0 must be between 1 and 100"),
        ("--quorum 5", "quorum=5 must be between 1 and learners=4"),
        ("--every 0", "every=0 must be at least 1 step"),
        ("--away -3", "away=-3 must be at least 1 step"),
        ("--sweep --quorum 2", "sweep tries every quorum, with and without grace; omit"),
        ("--model large", "model='large' is unknown"),
    ],
)
def test_command__bad_input_is_one_line(words: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words.split()) == 2
    said = capsys.readouterr().err
    assert message in said
    assert said.count("\n") == 1


def test_command__a_picture_that_cannot_be_written__does_not_cost_the_figures(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """They may have taken half an hour."""
    row = {"name": "K=1", "loss": 2.345, "deviation": 0.01, "time": 1.0, "tokens": 0.9}
    monkeypatch.setattr(train, "_rows", lambda options: [row])
    assert main(["--picture", "/nowhere/at/all.svg"]) == 2
    said = capsys.readouterr()
    assert "2.345" in said.out
    assert "/nowhere/at/all.svg" in said.err
