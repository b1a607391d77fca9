"""Lightning's built-in callbacks and lengths mean what they mean alone, or Atoll says what differs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from lightning.pytorch import callbacks
from torch import nn
from torch.utils.data import DataLoader

import atoll
from atoll.errors import ConfigError, OptimizerError
from atoll.integrations.lightning import AtollCallback
from tests.support.lightning_module import BATCH, BATCHES, DATA, IGNORE_TIPS, QUIET, Module, fit

pytestmark = [pytest.mark.slow, IGNORE_TIPS]


class Layers(Module):
    """Records the epoch, the rates and the accumulation of each batch."""

    def __init__(self, *, norm: bool = False, scheduled: bool = False, stop_at: int = -1) -> None:
        super().__init__(stop_at=stop_at)
        self.net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4) if norm else nn.Identity(), nn.Linear(4, 4))
        self.lr = 0.01
        self.batch_size = BATCH
        self.scheduled = scheduled
        self.seen = set()

    @property
    def backbone(self) -> nn.Module:
        return self.net[0]

    def training_step(self, batch, index):
        rates = tuple(round(group["lr"], 8) for group in self.trainer.optimizers[0].param_groups)
        self.seen.add((self.current_epoch, rates, self.trainer.accumulate_grad_batches))
        self.log("constant", 1.0)
        return super().training_step(batch, index)

    def train_dataloader(self):
        return DataLoader(DATA, self.batch_size, shuffle=True)

    val_dataloader = train_dataloader

    def configure_optimizers(self):
        optimizer = torch.optim.SGD([each for each in self.parameters() if each.requires_grad], lr=self.lr)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)] * self.scheduled


def exchanged(module: Module) -> set[str]:
    return {spec.name for spec in module.trainer.callbacks[0].learner._local.specs}


def swa() -> Any:
    return callbacks.StochasticWeightAveraging(0.02, swa_epoch_start=2, annealing_epochs=2)


@pytest.mark.parametrize(
    ("callback", "layers"),
    [
        pytest.param(lambda: callbacks.BackboneFinetuning(1), {}, id="finetuning"),
        pytest.param(lambda: callbacks.GradientAccumulationScheduler({0: 3, 2: 1}), {}, id="accumulation"),
        pytest.param(swa, {"scheduled": True}, id="SWA"),
        pytest.param(swa, {"norm": True}, id="SWA with BatchNorm"),
        pytest.param(callbacks.EMAWeightAveraging, {}, id="EMA"),
        pytest.param(lambda: callbacks.EarlyStopping("constant", patience=1), {}, id="early stopping"),
        pytest.param(lambda: callbacks.Timer({"microseconds": 1}, interval="epoch"), {}, id="max_time"),
    ],
)
def test_epochs_rates_and_accumulation__are_those_alone(run, tmp_path: Path, callback, layers: dict) -> None:
    run()
    module = fit(Layers(**layers), tmp_path, callbacks=[callback()], max_epochs=4)
    trainer = lightning.Trainer(default_root_dir=tmp_path, callbacks=[callback()], max_epochs=4, **QUIET)
    trainer.fit(alone := Layers(**layers))
    assert module.seen == alone.seen
    assert "net.0.weight" in exchanged(module)


@pytest.mark.parametrize("norm", [False, True])
def test_averaged_weights__reach_the_learner__and_a_note_says_that_the_run_lacks_them(run, tmp_path, caplog, norm):
    run()
    module = fit(Layers(norm=norm), tmp_path, callbacks=[average := swa()], max_epochs=4)
    assert torch.equal(module.backbone.weight, average._average_model.backbone.weight)
    assert "the run's model file is not averaged" in caplog.text


def test_a_late_learner__unfreezes_what_the_others_have(run, tmp_path: Path) -> None:
    run(awaits_restart=True)
    first, late = (
        fit(Layers(stop_at=stop_at), tmp_path, callbacks=[callbacks.BackboneFinetuning(1)], max_epochs=4)
        for stop_at in (2 * BATCHES + 4, -1)
    )
    assert min(late.seen) == max(first.seen) == (2, (0.01, 0.002), 1)


class Unfreezing(Layers):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.optimizers[0].add_param_group({"params": self.backbone.requires_grad_().parameters()})


class Unfreezer(lightning.Callback):
    def on_train_epoch_start(self, trainer, module):
        Unfreezing.on_train_epoch_start(module)


@pytest.mark.parametrize(("kind", "others"), [(Unfreezing, []), (Layers, [Unfreezer()])], ids=["module", "callback"])
def test_with_exchange_frozen__a_late_learner_runs_the_hooks_that_it_has_missed(run, tmp_path, kind, others) -> None:
    run(awaits_restart=True)
    for stop_at in (2 * BATCHES + 4, -1):
        module = kind(stop_at=stop_at)
        module.backbone.requires_grad_(False)
        own = AtollCallback(options=atoll.JoinOptions(exchange_frozen=True))
        lightning.Trainer(default_root_dir=tmp_path, callbacks=[own, *others], max_epochs=4, **QUIET).fit(module)
    assert min(module.seen) == (2, (0.01, 0.01), 1)


class UnfreezingInStep(Layers):
    def training_step(self, batch, index):
        if self.global_step == 2:
            self.trainer.optimizers[0].add_param_group({"params": self.backbone.requires_grad_().parameters()})
        return super().training_step(batch, index)


@pytest.mark.parametrize("follows_the_remedy", [False, True])
def test_unfreezing_in_own_code__is_an_error_whose_remedy_works(run, tmp_path, follows_the_remedy: bool) -> None:
    run()
    (module := UnfreezingInStep()).backbone.requires_grad_(False)
    if follows_the_remedy:
        callback = AtollCallback(options=atoll.JoinOptions(exchange_frozen=True))
        lightning.Trainer(default_root_dir=tmp_path, callbacks=[callback], max_epochs=3, **QUIET).fit(module)
        assert "net.0.weight" in exchanged(module)
    else:
        with pytest.raises(OptimizerError, match=r"'net.0.weight' was unfrozen .*exchange_frozen=True"):
            fit(module, tmp_path, max_epochs=3)


def test_unfreezing_in_an_epochs_hook__is_an_error_too(run, tmp_path: Path) -> None:
    run()
    module = Unfreezing()
    module.backbone.requires_grad_(False)
    with pytest.raises(OptimizerError, match="exchange_frozen=True"):
        fit(module, tmp_path, max_epochs=4)


@pytest.mark.parametrize(
    "finder",
    [lambda: callbacks.LearningRateFinder(num_training_steps=20), lambda: callbacks.BatchSizeFinder(max_trials=2)],
    ids=["rate", "batch"],
)
def test_finders__search_before_the_run(run, steps, tmp_path: Path, finder) -> None:
    run()
    trainer = lightning.Trainer(default_root_dir=tmp_path, callbacks=[AtollCallback(), finder()], max_epochs=2, **QUIET)
    trainer.fit(module := Layers())
    assert {(step.tokens, step.rate) for step in steps} == {(module.batch_size, module.lr)}
    assert sum(step.tokens for step in steps) >= 2 * len(DATA)


def test_max_steps__counts_the_steps_of_all_optimizers(run, tmp_path: Path) -> None:
    class Two(Layers):
        def training_step(self, batch, index):
            self.manual_backward(super().training_step(batch, index))
            for optimizer in self.optimizers():
                optimizer.step()
                optimizer.zero_grad()

        def configure_optimizers(self):
            return [torch.optim.SGD(layer.parameters(), lr=self.lr) for layer in self.net[::2]]

    run()
    (module := Two()).automatic_optimization = False
    assert fit(module, tmp_path, max_steps=40).trainer.callbacks[0].learner.length.steps == 20


def test_pruning__is_refused_before_training(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("ATOLL_NAME", "a")
    with pytest.raises(ConfigError, match="prune before or after the run"):
        fit(Layers(), tmp_path, callbacks=[callbacks.ModelPruning("l1_unstructured")])


def test_a_checkpoint_of_another_run__is_refused(run, steps, tmp_path: Path) -> None:
    lightning.Trainer(default_root_dir=tmp_path, max_epochs=1, **QUIET).fit(Layers())
    run()
    with pytest.raises(ConfigError, match="is from another run"):
        fit(Layers(), tmp_path, checkpoint=next(tmp_path.glob("checkpoints/*.ckpt")), max_epochs=3)
    assert not steps
