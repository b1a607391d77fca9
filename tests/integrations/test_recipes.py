"""Real Trainers follow the recipe that the run has adapted to its fleet."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import fmean

import pytest
import torch
from lightning.pytorch.callbacks import LearningRateMonitor
from lightning.pytorch.loggers import CSVLogger

import atoll
from atoll.integrations.transformers import AtollCallback
from atoll.learner.machine.learner import LearnerMachine
from tests.scripts.tiny_gpt2 import LENGTH, trainer_of
from tests.support.granted_steps import wait_for_last_slot
from tests.support.hf_trainer import logged, train_one_job
from tests.support.lightning_module import BATCHES, IGNORE_TIPS, Module, fit
from tests.support.paths import SCRIPTS

pytestmark = pytest.mark.slow


@pytest.fixture
def rates(run, real_rates: list[float], monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """`real_rates` in a run that expects two learners and doubles the rate."""
    run(learners=2, start_wait_ns=0)
    received = LearnerMachine.run_progress.fget
    monkeypatch.setattr(LearnerMachine, "run_progress", property(lambda own: received(own)._replace(lr_factor=2.0)))
    return real_rates


@pytest.fixture
def real_rates(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The rates that Adam really uses."""
    found = []
    begin = torch.optim.Adam._init_group
    for kind in (torch.optim.AdamW, torch.optim.Adam):  # after any torch.compile, AdamW no longer inherits the method
        monkeypatch.setattr(kind, "_init_group", lambda o, g, *a: found.append(g["lr"]) or begin(o, g, *a))
    return found


def test_trainer__divides_its_batch__keeps_its_places__and_resumes_at_the_same_rate(rates, steps, tmp_path) -> None:
    settings = {"num_train_epochs": 4, "gradient_accumulation_steps": 4, "lr_scheduler_type": "constant"}
    settings |= {"eval_strategy": "steps", "save_strategy": "steps", "eval_steps": 4, "save_steps": 4}
    first = trainer_of(tmp_path, AtollCallback(), **settings)
    train_one_job(first, steps=18)
    assert logged(first, "eval_loss", "epoch") == pytest.approx([1, 2], abs=0.13)
    assert first.args.gradient_accumulation_steps == 4
    (second := trainer_of(tmp_path, AtollCallback(), logging_steps=1, **settings)).train(resume_from_checkpoint=True)
    assert {step.tokens for step in steps} == {2 * 4 * LENGTH}
    assert set(rates) == set(logged(second, "learning_rate")) == {0.02}


@pytest.mark.parametrize("accumulation", [1, 4, 32], ids=["too small", "divided already", "whole"])
def test_trainer__translated__gets_its_share__and_logs_the_real_rate(
    run, real_rates, steps, tmp_path, accumulation: int
) -> None:
    run(learners=8, start_wait_ns=0, recipe_batch_tokens=8 * 4 * 4 * LENGTH)
    settings = {"num_train_epochs": 4, "gradient_accumulation_steps": accumulation, "lr_scheduler_type": "constant"}
    train_one_job(trainer_of(tmp_path, AtollCallback(), save_strategy="steps", save_steps=1, **settings), steps=6)
    (second := trainer_of(tmp_path, AtollCallback(), logging_steps=1, **settings)).train(resume_from_checkpoint=True)
    assert {step.tokens for step in steps} == {4 * 4 * LENGTH}
    assert set(real_rates) == set(logged(second, "learning_rate")) == {0.005}


@pytest.mark.parametrize("padding", ["fixed", "dynamic"])
def test_trainer__with_padding__trains_the_recipes_tokens(run, steps, tmp_path: Path, padding: str) -> None:
    step_tokens = 8 * LENGTH

    def collate(rows: list[dict]) -> dict:
        length = LENGTH // 2 + int(rows[0]["input_ids"][0]) % 3 - 1
        ids = torch.stack([row["input_ids"][: LENGTH if padding == "fixed" else length] for row in rows])
        mask = (torch.arange(ids.shape[1]) < length).long().expand_as(ids)
        tokens = len(steps) * step_tokens if padding == "fixed" else sum(step.tokens for step in steps)
        if tokens >= 60 * step_tokens and len(steps) % 2 == 0:  # The learner reports only every second step.
            wait_for_last_slot(callback.learner)
        return {"input_ids": ids, "labels": ids, "attention_mask": mask}

    run(learners=2, start_wait_ns=0, recipe_batch_tokens=2 * step_tokens)
    callback = AtollCallback()
    trainer = trainer_of(tmp_path, callback, max_steps=30)
    trainer.data_collator = collate
    trainer.train()
    assert len(steps) == pytest.approx(60, abs=6)
    assert fmean(step.tokens for step in steps) == pytest.approx({"fixed": 64, "dynamic": 128}[padding], rel=0.1)


@IGNORE_TIPS
def test_with_the_run_off__the_callbacks_do_nothing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("ATOLL_JOIN", "off")
    plain, off = (trainer_of(tmp_path, *callbacks, max_steps=5) for callbacks in ((), (AtollCallback(),)))
    assert plain.train().training_loss == off.train().training_loss
    assert len(fit(Module(), tmp_path, max_epochs=2).losses) == 2 * BATCHES


@pytest.mark.parametrize("case", ["steps", "grpo"])
def test_other_runs__keep_batch_and_rate(rates, steps, tmp_path: Path, case: str) -> None:
    settings = {
        "gradient_accumulation_steps": 4,
        "lr_scheduler_type": "constant",
        "max_steps": 8 if case == "steps" else -1,
    }
    trainer = trainer_of(tmp_path, AtollCallback(), **settings)
    if case == "grpo":
        trainer.args.num_generations = 4
    trainer.train()
    assert (steps[0].tokens, set(rates)) == (4 * 4 * LENGTH, {0.01})


@pytest.mark.parametrize(("shared", "accumulation", "rate"), [(True, 1, 0.02), (False, 4, 0.01)])
def test_private_data__keeps_batch_and_rate(
    run, real_rates, steps, tmp_path: Path, shared: bool, accumulation: int, rate: float
) -> None:
    run(learners=8, start_wait_ns=0)
    settings = {"gradient_accumulation_steps": 4, "lr_scheduler_type": "constant"}
    trainer_of(tmp_path, AtollCallback(shared=shared), **settings).train()
    assert (steps[0].tokens, set(real_rates)) == (accumulation * 4 * LENGTH, {rate})


@IGNORE_TIPS
def test_lightning__divides_its_batch__and_logs_the_real_rate(rates, tmp_path: Path) -> None:
    class WithAdam(Module):
        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    logs = {
        "callbacks": [monitor := LearningRateMonitor("step")],
        "logger": CSVLogger(tmp_path),
        "log_every_n_steps": 1,
    }
    module = fit(WithAdam(), tmp_path, max_epochs=3, accumulate_grad_batches=4, **logs)
    assert module.validations[0] == (0, BATCHES // 2)
    assert set(rates) == set(monitor.lrs["lr-Adam"]) == {0.02}


@pytest.mark.alone  # a syncer without CPU time lengthens the interval
@pytest.mark.parametrize(("merge", "pause_s"), [("rda", 0), ("orthogonalize", 0), ("orthogonalize", 0.15)])
def test_pretrained_classifier__is_as_good_on_two_learners_as_alone(
    start_atoll, start_python, tmp_path, merge, pause_s
) -> None:
    script = str(SCRIPTS / "classifier.py")
    assert start_python(script).communicate(timeout=400)
    options = "--listen", "127.0.0.1:0", "--learners", "2", "--set", f"merge={merge}"
    print(out := start_atoll("run", *options, script, PAUSE_S=str(pause_s)).communicate(timeout=400)[0])
    alone, *ours = (
        json.loads((tmp_path / "out" / name / "eval_results.json").read_text()) for name in ("", "l1", "l2")
    )
    assert out.count("To match your recipe's result") == 1
    loss = max(each["eval_loss"] for each in ours)
    limit = 1.25 * alone["eval_loss"]
    if loss >= limit and (merge, pause_s) == ("orthogonalize", 0) and "interval 24 (the syncer needs" in out:
        pytest.xfail(f"loss {loss:.2f}: the learners left the syncer too little CPU time")
    assert loss < limit


def test_plain_loop__that_joins_late_with_a_scheduler__applies_the_factor_once(rates, monkeypatch) -> None:
    monkeypatch.setattr(LearnerMachine, "progress", 0.5)
    optimizer = torch.optim.Adam((model := torch.nn.Linear(4, 4)).parameters(), 0.01)
    with atoll.join(model, optimizer, epochs=2, scheduler=torch.optim.lr_scheduler.StepLR(optimizer, 9)) as learner:
        for inputs in learner.batches([torch.ones(4)] * 6):
            model(inputs).sum().backward()
            optimizer.step()
            learner.step(1)
    assert rates == pytest.approx([0, 0, 0.006, 0.008, 0.01, 0.012]), "held at 0, then warming up toward 0.02"
    assert optimizer.param_groups[0]["lr"] == 0.01


@pytest.mark.parametrize(
    ("rate", "bf16", "bits", "payload"),
    [(1e-6, False, 0, "fp32"), (1e-6, True, 0, "bf16"), (1e-6, False, 4, "bf16"), (1e-4, False, 0, "bf16")],
)
@pytest.mark.parametrize("shared", [True, False])
def test_tiny_steps__travel_in_fp32__if_the_script_would_notice_them(
    run, tmp_path, rate, bf16, bits, payload, shared
) -> None:
    run(bits=bits)
    trainer_of(tmp_path, callback := AtollCallback(shared=shared), max_steps=24, learning_rate=rate, bf16=bf16).train()
    assert callback.learner.settings.payload == payload
