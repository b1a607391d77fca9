"""Steps that a GradScaler skips never count, and a site that skips all its steps is named."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest
import torch

import atoll
from atoll.control.requests import request_stop
from atoll.control.stored_run import StoredRun
from atoll.errors import DivergedError
from atoll.learner.backend import DeviceScalar
from atoll.learner.exchange.driver import SKIPS_MAX, SKIPS_PER_REPORT
from atoll.learner.pytorch.optim.loss_scaling import ScalerSkips
from atoll.learner.step_values import OVERFLOWS_MAX
from atoll.monitor.analysis.diagnostics import summary_findings
from atoll.monitor.analysis.status import status
from atoll.monitor.view.reader import fold_run
from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from tests.support.joining import serving, small_model
from tests.support.marks import needs_deepspeed
from tests.support.paths import ROOT
from tests.support.processes.child import Start

OVERFLOWS = [True, False, True, True, False, False]


class ScaledTraining:
    def __init__(self, *, fused: bool = False) -> None:
        self.model, _ = small_model()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), fused=fused)
        self.scaler = torch.amp.GradScaler("cpu")

    def step(self, *, overflows: bool) -> None:
        self.optimizer.zero_grad()
        self.scaler.scale(self.model(torch.ones(8)).sum()).backward()
        if overflows:
            self.model[0].weight.grad[0, 0] = torch.inf
        self.scaler.step(self.optimizer)
        self.scaler.update()


def detect(training: ScaledTraining, skips: ScalerSkips, *, script_reports: bool = False) -> list[bool]:
    found = []
    for overflows in OVERFLOWS:
        assert not skips.end_batch(is_reported=False), "a batch that only accumulates"
        training.step(overflows=overflows)
        found.append(skips.end_batch(is_reported=script_reports and overflows))
    return found


@pytest.mark.parametrize("fused", [False, True])
def test_skips__are_detected__for_the_watched_optimizer_only(fused: bool) -> None:
    training = ScaledTraining(fused=fused)
    skips = ScalerSkips([training.optimizer], float)
    assert detect(training, skips) == OVERFLOWS
    assert not any(detect(ScaledTraining(), skips))


@pytest.mark.parametrize("script_reports", [False, True])
def test_skips_on_an_accelerator__are_read_one_step_late__and_count_once(script_reports: bool) -> None:
    training = ScaledTraining(fused=True)
    skips = ScalerSkips([training.optimizer], lambda value: DeviceScalar(lambda: False, value.item))
    expected = OVERFLOWS if script_reports else [False, *OVERFLOWS[:-1]]
    assert detect(training, skips, script_reports=script_reports) == expected


@pytest.mark.slow
@needs_deepspeed
def test_skips_of_deepspeed__are_detected__once_per_step() -> None:
    command = [*TORCHRUN, "--nproc-per-node=1", "-m", "tests.scripts.deepspeed_overflows"]
    assert str([False, False, False, True, False, False]) in subprocess.check_output(command, cwd=ROOT, text=True)


def test_a_site_whose_gradients_overflow__counts_no_steps__is_named__and_ends(start: Start, tmp_path: Path) -> None:
    training = ScaledTraining()
    learner = atoll.join(training.model, training.optimizer, address=serving(start), name="b", timeout_s=60.0)

    def train(steps: int, *, overflows: bool) -> None:
        for _ in range(steps):
            training.step(overflows=overflows)
            learner.step(100, 1.0)

    def is_named() -> bool:
        return "b adds nothing" in status(fold_run(tmp_path / "run")).headline

    with learner:
        train(SKIPS_PER_REPORT, overflows=True)
        wait_for(is_named, "the status names the site")
        train(4, overflows=False)
        wait_for(lambda: not is_named(), "the problem ends")
        assert any("b adds nothing" in finding.text for finding in summary_findings(fold_run(tmp_path / "run"), ""))
        train(SKIPS_MAX - 1, overflows=True)
        assert training.scaler.get_scale() == 0
        assert learner.steps == 4
        with pytest.raises(DivergedError, match="were skipped"):
            train(1, overflows=True)


def test_an_infinite_loss__ends_a_site_with_a_scaler_only_if_it_lasts(start: Start) -> None:
    training = ScaledTraining(fused=True)

    def train(losses: list[float]) -> None:
        for loss in losses:
            training.step(overflows=False)  # On a GPU, the skip of a fused optimizer shows only a step later.
            learner.step(100, loss)

    with atoll.join(training.model, training.optimizer, address=serving(start), name="b", timeout_s=60.0) as learner:
        train([torch.inf, 1.0, torch.inf, 1.0])
        with pytest.raises(DivergedError):
            train([torch.inf] * OVERFLOWS_MAX)


def test_a_site_that_skips_its_steps__still_obeys_sigterm(start: Start, request: pytest.FixtureRequest) -> None:
    # An earlier test's learner may have left its handler, which would kill this process eight seconds later.
    previous_handler = signal.signal(signal.SIGTERM, lambda number, frame: None)
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, previous_handler))
    with atoll.join(*small_model(), address=serving(start), name="b", timeout_s=60.0) as learner:
        learner.step(100, 1.0)
        os.kill(os.getpid(), signal.SIGTERM)
        with pytest.raises(SystemExit, match="143"):
            learner.step(100, 1.0, skipped=True)


def test_a_site_that_skips_its_steps__ends_with_the_run(start: Start, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("atoll.learner.exchange.driver.SKIPS_MAX", 10**9)
    with atoll.join(*small_model(), address=serving(start), name="b", timeout_s=60.0) as learner:
        learner.step(100, 1.0)
        request_stop(StoredRun(tmp_path / "run"), print)
        wait_for(lambda: not learner.step(100, 1.0, skipped=True), "the run is over")
    assert fold_run(tmp_path / "run").merges.contributions_by_learner["b"]
