"""A trial is the whole method in one process: real state machines, real tensors, virtual time."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn

from benchmarks.recipe.data import Corpus
from benchmarks.speedup.results import Job, train
from benchmarks.speedup.tasks import Batch, Classification, Languages, Text
from benchmarks.speedup.trial import Machine, Trial, data_parallel, decoupled

ONE = Machine()


class Points(Classification):
    """Eight classes that overlap a little."""

    rows = 64

    def __init__(self, *, batch_norm: bool = False) -> None:
        generator = torch.Generator().manual_seed(99)
        centers = torch.randn(8, 16, generator=generator)
        self._batch_norm = batch_norm

        def points(count: int) -> Batch:
            labels = torch.randint(8, (count,), generator=generator)
            return centers[labels] + torch.randn(count, 16, generator=generator), labels

        super().__init__(points(8000), points(2000))

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        norm = nn.BatchNorm1d(64) if self._batch_norm else nn.Identity()
        return nn.Sequential(nn.Linear(16, 64), norm, nn.ReLU(), nn.Linear(64, 8))


class Circle(Classification):
    """The task of examples/huggingface/lightning_module.py."""

    rows = 32

    def __init__(self) -> None:
        points = torch.rand(18_000, 2, generator=torch.Generator().manual_seed(0)) * 2 - 1
        labels = (points.norm(dim=1) < 0.7).long()
        super().__init__((points[:16_000], labels[:16_000]), (points[16_000:], labels[16_000:]))

    def build(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 2))


@pytest.mark.slow
@pytest.mark.parametrize("speed", [1.0, 0.25])
def test_two_learners_that_divide_their_epochs__reach_a_low_loss(speed: float) -> None:
    trial = Trial(machines=(ONE, Machine(speed=speed)), steps=2000, by_epochs=True, lr=1e-2, settings={"interval": 8})
    assert decoupled(trial, Circle()).loss < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("inner", ["adamw", "muon"])
def test_both_methods_learn__from_about_the_same_tokens(inner: str, corpus: Corpus) -> None:
    task = Text("micro", corpus, inner)
    trial = Trial(machines=(ONE, Machine(speed=0.5)), steps=12, lr=0.01, settings={"fragments": 2, "interval": 4})
    ours = decoupled(trial, task)
    parallel = data_parallel(trial, task)
    assert max(ours.loss, parallel.loss) < 0.9 * math.log(256), "an untrained model guesses among 256 bytes"
    assert parallel.tokens == 18 * 256 <= ours.tokens <= 20 * 256


def test_one_learner_with_a_plain_outer_step__is_that_machine_alone() -> None:
    """The outer step has the right sign and size, also for BatchNorm's statistics."""
    plain = {"outer_lr": 1.0, "outer_momentum": 0.0, "payload": "fp32", "merge": "rda"}
    trial = Trial(machines=(ONE,), steps=96, settings=plain)
    task = Points(batch_norm=True)
    assert decoupled(trial, task).loss == pytest.approx(data_parallel(trial, task).loss, rel=0.01)


def test_trials_repeat_exactly__and_four_bits_change_little() -> None:
    trial = Trial(machines=(ONE, ONE), steps=48)
    first = decoupled(trial, Points())
    packed = decoupled(replace(trial, settings={"bits": 4}), Points())
    assert first == decoupled(trial, Points())
    assert 0 < abs(packed.loss / first.loss - 1) < 0.01


@pytest.mark.slow
def test_a_run_that_its_learning_rate_limits__loses_little_by_orthogonalization() -> None:
    trial = Trial(machines=(ONE, ONE), steps=192)
    orthogonalized, plain = (
        decoupled(replace(trial, settings={"merge": rule}), Points()) for rule in ("orthogonalize", "rda")
    )
    assert orthogonalized.loss < 1.08 * plain.loss


@pytest.mark.parametrize("fault", ["noise", "reversed", "labels", "rate", "device"])
@pytest.mark.slow
def test_a_faulty_site__is_named__and_does_little_harm(fault: str) -> None:
    sound = Trial(machines=(ONE,) * 3, steps=144, lr=3e-4, settings={"interval": 8})
    faulty = decoupled(replace(sound, machines=(*sound.machines, Machine(fault=fault))), Points())
    assert (list(faulty.named), faulty.excluded) == (["l3"], [] if fault == "rate" else ["l3"])
    assert faulty.loss < 1.06 * decoupled(sound, Points()).loss


@pytest.mark.parametrize(
    "trial",
    [
        Trial(machines=(*[Machine(batch=1 / 16)] * 3, ONE), steps=120, lr=3e-4),
        Trial(machines=(*[ONE] * 3, Machine(speed=0.25)), steps=400, lr=1e-2, settings={"interval": 8}),
    ],
    ids=["a large batch among small ones", "a slow learner near convergence"],
)
@pytest.mark.slow
def test_a_sound_learner_that_differs__is_not_named(trial: Trial) -> None:
    assert not decoupled(trial, Points()).named


@pytest.mark.parametrize(
    ("recipe", "fleet", "seed"),
    [("tutorial", "two-arrive", 3), ("tutorial", "one-arrives", 2), ("wide-output", "replaced", 1)],
)
@pytest.mark.slow
def test_an_arrival__gets_nobody_named__and_repeats_no_rows(recipe: str, fleet: str, seed: int, tmp_path: Path) -> None:
    outcome = train(Job(recipe, 400, 0.01, seed, fleet, atoll=True, batches=400, translated=True), tmp_path)
    assert (outcome.named, outcome.excluded) == ({}, [])
    assert outcome.repeats < 0.01


@pytest.mark.slow
def test_slow_machines__do_no_harm__as_they_do_with_the_papers_weights() -> None:
    trial = Trial(machines=(ONE, *[Machine(speed=0.25)] * 3), steps=288)
    papers = {"merge": "orthogonalize", "weighting": "paper", "outer_lr": 0.7, "outer_momentum": 0.5}
    paper = decoupled(replace(trial, settings=papers), Points())
    orthogonalized = decoupled(replace(trial, settings={"merge": "orthogonalize"}), Points())
    alone = data_parallel(replace(trial, machines=(ONE,)), Points())
    assert orthogonalized.loss < alone.loss < paper.loss
    assert decoupled(trial, Points()).loss == pytest.approx(alone.loss, rel=0.05), "catch-up reproduces the recipe"


@pytest.mark.slow
@pytest.mark.parametrize("weak", [Machine(site=1, batch=0.25), Machine(site=1, speed=0.25)])
def test_private_data__of_a_weak_site_is_learned(weak: Machine) -> None:
    trial = Trial(machines=(Machine(site=0), weak), steps=480, lr=4e-3)
    assert min(decoupled(trial, Points()).accuracies) > 0.93
    assert decoupled(replace(trial, settings={"weighting": "paper"}), Points()).accuracies[1] < 0.8


def test_borrowed_machines__train_half_of_the_tokens__and_shorten_the_run() -> None:
    trial = Trial(machines=(ONE, Machine(borrowed=True)), steps=0, batches=480, lr=0.01)
    ours = decoupled(trial, Points())
    assert (ours.time, ours.steps) == pytest.approx((360, 480), rel=0.1)


@pytest.mark.slow
def test_a_private_site_with_its_own_language__is_learned__and_not_blamed() -> None:
    trial = Trial(machines=(Machine(site=0), Machine(site=0), Machine(site=1)), steps=300)
    task = Languages()
    ours = decoupled(trial, task)
    pooled = data_parallel(trial, task)
    assert not ours.named
    assert ours.loss < 1.03 * pooled.loss
    assert ours.other_loss < 1.1 * pooled.other_loss
