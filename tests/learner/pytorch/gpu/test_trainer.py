"""The real Trainer, and `atoll doctor --train`, on the stand-in GPU."""

from __future__ import annotations

import gc
import math
import os
import sys
import time
from pathlib import Path

import pytest
import torch

from tests.support.devices import stand_in
from tests.support.devices.stand_in import state
from tests.support.forked import run_forked
from tests.support.real_runs import address_of

pytestmark = pytest.mark.slow


def train(case: str, folder: Path) -> int:
    from accelerate import cpu_offload
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from atoll import JoinOptions
    from atoll.integrations.transformers import AtollCallback
    from atoll.testing.trial_script import Counter

    class Faults(TrainerCallback):
        def on_step_end(self, args, progress, control, **_):
            time.sleep(0.02)
            model.factor = math.inf if case == "overflow" and progress.global_step == 9 else 1.0

    def trainer_of(*callbacks, **settings) -> Trainer:
        settings |= {"learning_rate": 0.01, "per_device_train_batch_size": 2048, "logging_steps": 1, "max_grad_norm": 0}
        arguments = TrainingArguments(folder, save_strategy="no", dataloader_pin_memory=False, report_to=[], **settings)
        return Trainer(
            model, arguments, train_dataset=[{"inputs": n % 64} for n in range(20_480)], callbacks=[*callbacks]
        )

    device = stand_in.install("gpu")
    model = Counter()
    if case == "nearly full":  # there is room for one more batch, but then not for a fragment
        trainer_of(max_steps=3).train()
        gc.collect()
        state.limit = state.peak + 20_480
        state.peak = state.used
    options = JoinOptions(local_frozen=("embed.*",) if case == "offloaded" else ())  # no other one can be compared
    trainer = trainer_of(AtollCallback(options=options), Faults(), max_steps=48)
    if case == "offloaded":  # this is what device_map="auto" does with layers that do not fit
        cpu_offload(model.embed.requires_grad_(False).cpu(), device)
        trainer.accelerator.device_placement = False
        assert model.embed.weight.is_meta
    if case == "overflow":
        trainer.accelerator.scaler = scaler = torch.amp.GradScaler(device.type, 1024.0)
    trainer.train()
    assert case != "overflow" or scaler.get_scale() == 512
    assert trainer.state.log_history[-2]["loss"] < 1
    assert state.pinned
    return 0


@pytest.mark.parametrize("case", ["overflow", "nearly full", "offloaded"])
def test_trainer(start, tmp_path: Path, case: str) -> None:
    syncer = start("syncer", settings={"interval": 6, "fragments": 3})
    output = run_forked(train, case, tmp_path / "out", ATOLL_JOIN=address_of(syncer))
    assert "gpu:0, background copies" in output
    assert "failed" not in output
    assert syncer.wait() == 0


ON_GPU = (
    "import torch._dynamo, transformers.trainer; from tests.support.devices import stand_in; stand_in.install('gpu')"
)
NO_TRAINER = "import atoll.errors; atoll.errors.is_installed = lambda name: name == 'torch'"
BROKEN = "from atoll.tensors import kernels; kernels.capture = lambda theta, anchor, sent: sent.fill(0)"


@pytest.mark.parametrize(
    ("setup", "problems"),
    [("pass", 0), (ON_GPU, 0), (NO_TRAINER, 0), (f"{NO_TRAINER}; {BROKEN}", 3)],
    ids=["cpu", "stand-in", "plain loop", "broken copy"],
)
def test_doctor_train(start_atoll, tmp_path: Path, setup: str, problems: int) -> None:
    modules = ["atoll.testing.trial_script", "atoll.learner.pytorch.doctor"]
    (tmp_path / "sitecustomize.py").write_text(f"import sys\nif set(sys.orig_argv[:4]) & set({modules}):\n    {setup}")
    doctor = start_atoll("doctor", "--train", PYTHONPATH=os.pathsep.join([str(tmp_path), *sys.path]))
    print(out := doctor.communicate(timeout=800)[0])
    assert (out.count("FAILED"), out.count("equal models")) == (problems, 3 - problems), out
    assert out.count("should have fallen") == problems
    assert doctor.returncode == ("PROBLEM" in out)
    assert ("stand-in: pins" in out) == (setup == ON_GPU)
