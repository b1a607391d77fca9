"""Diagnostics never end training, and unusual tensors and systems do not stop a learner."""

from __future__ import annotations

import os
from unittest import mock

import pytest
import torch
from torch import nn

import atoll
from atoll.errors import RunError
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.checks import diagnostics
from atoll.protocol.messages import Counters, Report
from atoll.tensors.layout import make_layout
from tests.support.real_runs import address_of

METHODS = (
    "diagnostics.ModelMonitor.__init__",
    "diagnostics.ModelMonitor.after_step",
    "diagnostics.OptimizerWeights.__init__",
    "diagnostics.OptimizerWeights.after_step",
    "undone_updates.UndoneUpdates.before_update",
    "undone_updates.UndoneUpdates.after_update",
)


@pytest.mark.parametrize("method", METHODS)
def test_check_that_crashes__is_switched_off_with_one_warning(method: str, caplog) -> None:
    backend = TorchBackend(nn.Linear(2, 2))
    write = mock.Mock()
    with mock.patch(f"{diagnostics.__package__}.{method}", side_effect=NotImplementedError("aten::view\nmore")):
        checks = diagnostics.Diagnostics(backend, make_layout(backend.specs(), 1), [], leads=True)
        for step in range(3):
            checks.after_batch()
            checks.after_optimizer_step(step, 0.0)
            checks.watch_update(0, write)
            checks.add_to(Report(Counters()))
        checks.close()
    [warning] = caplog.messages
    assert "training continues (NotImplementedError: aten::view" in warning
    assert write.call_count == 3
    assert not backend.model._forward_pre_hooks


def test_join__reads_the_first_parameters_back__and_needs_no_calls_of_linux(start, monkeypatch) -> None:
    address = address_of(start("syncer", settings={"steps": 8, "interval": 4, "fragments": 1}))
    for name in ("posix_fallocate", "sched_getaffinity", "pidfd_open"):
        monkeypatch.delattr(os, name, raising=False)
    model = nn.Linear(4, 4)
    broken = nn.Linear(4, 4)
    learner = atoll.join(model, torch.optim.SGD(model.parameters()), address, name="a")
    with mock.patch.object(TorchBackend, "write"), pytest.raises(RunError, match="does not hold the run's values"):
        atoll.join(broken, torch.optim.SGD(broken.parameters()), address, name="b")
    for _ in learner.batches([1] * 1000):  # the loop ends with the run, without a `break`
        learner.step(1)
    assert learner.progress == 1
