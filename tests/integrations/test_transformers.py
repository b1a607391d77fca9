"""AtollCallback in a real Trainer, with a real syncer."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import sys
from pathlib import Path

import pytest
import torch
from torch.optim import lr_scheduler
from transformers import AutoTokenizer, Trainer, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

import atoll
from atoll.errors import ConfigError, JoinError
from atoll.integrations.transformers import AtollCallback
from atoll.protocol.ticket import Ticket
from tests.scripts.tiny_gpt2 import LENGTH, loss_of, rows, tiny_gpt2, trainer_of
from tests.support.hf_trainer import logged, train_one_job
from tests.support.marks import needs_deepspeed
from tests.support.paths import SCRIPTS

EPOCH_STEPS = 16
SCRIPT = SCRIPTS / "trainer.py"
RUN = ("run", "--run", "run", "--set", "interval=8", "--set", "fragments=2", "--listen", "127.0.0.1:0")
TORCHRUN = ("--", sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")


def test_epochs__end_with_those_of_the_run(run, steps, tmp_path: Path, caplog) -> None:
    run()
    each_epoch = {"eval_strategy": "epoch", "save_strategy": "epoch", "logging_steps": 1}
    arguments = {"num_train_epochs": 3, "warmup_steps": 0.25, "lr_scheduler_type": "cosine", **each_epoch}
    (trainer := trainer_of(tmp_path, AtollCallback(), **arguments)).train()
    assert logged(trainer, "eval_loss", "epoch") == [1, 2, 3]
    assert logged(trainer, "eval_loss", "step")[:2] == [EPOCH_STEPS, 2 * EPOCH_STEPS]
    assert len(list(tmp_path.glob("a/checkpoint-*"))) == 3
    assert [record.message for record in caplog.records if record.name == "atoll"] == []
    (unchanged := trainer_of(tmp_path, **arguments)).train()
    assert [step.rate for step in steps[: 3 * EPOCH_STEPS]] == pytest.approx(logged(unchanged, "learning_rate"))

    count = len(steps)
    before = [parameter.clone() for parameter in trainer.model.parameters()]
    trainer.train()
    assert len(steps) == count
    assert all(map(torch.equal, before, trainer.model.parameters(), strict=True))
    assert "this second call of train() trains nothing" in caplog.text


@pytest.mark.slow
def test_subclass__reports_its_own_loss(run, steps, tmp_path: Path, caplog) -> None:
    """The command line sets the length here, and the schedule of the subclass follows it."""

    class Custom(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, **_):
            loss = model.transformer(inputs.pop("input_ids"))[0].square().mean()
            return (loss, {}) if return_outputs else loss

        def create_scheduler(self, num_training_steps, optimizer=None):
            self.lr_scheduler = lr_scheduler.OneCycleLR(self.optimizer, 0.1, total_steps=num_training_steps)

    run(steps=24)
    arguments = {"gradient_accumulation_steps": 3, "eval_strategy": "steps", "eval_steps": 5, "logging_steps": 1}
    (trainer := trainer_of(tmp_path, AtollCallback(), kind=Custom, max_steps=3, **arguments)).train()
    assert "this run lasts 24 steps, not the 3 steps" in caplog.text
    assert len(steps) >= 24
    assert {step.tokens for step in steps} == {3 * 4 * LENGTH}
    assert [step.loss for step in steps] == pytest.approx(logged(trainer, "loss"), rel=1e-3)
    assert [step.metrics.get("grad_norm") for step in steps] == [None, *logged(trainer, "grad_norm")[:-1]]
    assert max(step.rate for step in steps) > 0.09
    assert steps[-1].rate < 0.005


@pytest.mark.slow
def test_learner_that_returns__skips_a_broken_checkpoint__and_joins_the_current_epoch(run, steps, tmp_path: Path):
    run()
    arguments = {"num_train_epochs": 4, "save_strategy": "steps", "save_steps": 12, "eval_strategy": "epoch"}
    callback = AtollCallback()
    train_one_job(trainer_of(tmp_path, callback, **arguments), steps=36, resume_from_checkpoint=True)
    assert not callback.learner.running
    (tmp_path / "a/checkpoint-36/trainer_state.json").unlink()
    (tmp_path / "a/checkpoint-24/optimizer.pt").write_bytes(b"PK")
    trainer = trainer_of(tmp_path, AtollCallback(), **arguments)
    assert get_last_checkpoint(trainer.args.output_dir) == str(tmp_path / "a/checkpoint-12")
    trainer.train(resume_from_checkpoint=True)
    assert logged(trainer, "eval_loss", "epoch") == [3, 4]
    assert steps[36].rate == pytest.approx(steps[35].rate, abs=0.001)


def test_learner_of_a_fork__resumes_its_own_folder__and_leaves_its_parents_alone(run, steps, tmp_path, monkeypatch):
    run(first_run_id="parent")
    arguments = {"num_train_epochs": 2, "save_strategy": "steps", "save_steps": 10, "logging_steps": 1}
    train_one_job(trainer_of(tmp_path, AtollCallback(), **arguments), steps=12)
    run_id = (tmp_path / "a/atoll_run").read_text()
    monkeypatch.setattr("atoll.integrations.transformers.callback.expected_run", lambda _: run_id)
    shutil.copytree(tmp_path / "a/checkpoint-10", tmp_path / "parent/a/checkpoint-70")
    (tmp_path / "parent/a/checkpoint-70/atoll_run").write_text("parent")  # The folder itself has lost its mark.
    before = sorted((tmp_path / "parent").rglob("*"))
    with pytest.raises(ConfigError, match="a fork must not write there"):
        trainer_of(tmp_path / "parent", AtollCallback(), num_train_epochs=2).train()
    assert sorted((tmp_path / "parent").rglob("*")) == before
    (tmp_path / "a/atoll_run").unlink()  # As on a new disk, which has only the checkpoints.
    trainer = trainer_of(tmp_path, AtollCallback(), **arguments)
    trainer.train(resume_from_checkpoint=True)
    assert logged(trainer, "loss", "step")[:10] == list(range(1, 11)), "the first job's log is in its checkpoint"
    assert len(steps) >= 2 * EPOCH_STEPS


def test_learner_of_a_fork__starts_with_its_parents_optimizer__and_saves_in_a_subfolder(run, tmp_path: Path) -> None:
    def adam_steps(trainer: Trainer) -> set[int]:
        return {int(state["step"]) for state in trainer.optimizer.state.values()}

    def new_trainer(callback: AtollCallback) -> Trainer:
        return trainer_of(tmp_path, callback, num_train_epochs=2, save_strategy="steps", save_steps=10)

    run()
    train_one_job(new_trainer(AtollCallback()), steps=12)
    (tmp_path / "a/checkpoint-70").mkdir()  # The parent is still writing this one.
    parents_files = {path: path.stat().st_mtime_ns for path in (tmp_path / "a").rglob("*")}
    run("fork", first_run_id="first", parent_run_id=(tmp_path / "a/atoll_run").read_text())
    first = new_trainer(AtollCallback())
    train_one_job(first, steps=12, resume_from_checkpoint=str(tmp_path / "a/checkpoint-10"))
    assert adam_steps(first) == {10 + 12}
    callback = AtollCallback()
    second = new_trainer(callback)
    second.train(resume_from_checkpoint=True)
    assert adam_steps(second) == {10 + 10 + callback.learner.steps}
    own_folder = tmp_path / "a" / callback.learner.settings.run_id
    assert (own_folder / "checkpoint-10").exists()
    others = [path for path in (tmp_path / "a").rglob("*") if not path.is_relative_to(own_folder)]
    assert {path: path.stat().st_mtime_ns for path in others} == parents_files


@pytest.mark.slow
def test_learner_with_other_data__is_refused(run, tmp_path: Path) -> None:
    class Intruder(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            other = trainer_of(tmp_path, AtollCallback(name="b"))
            other.train_dataset.reverse()
            with pytest.raises(ConfigError, match=r"b has other data than the run .* fixed seed .* --private-data"):
                other.train()
            control.should_training_stop = True

    run()
    trainer_of(tmp_path, AtollCallback(), Intruder()).train()


@pytest.mark.slow
def test_stream__with_a_given_scheduler__and_batches_without_targets(run, steps, tmp_path: Path) -> None:
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ({"input_ids": row, "labels": row if n >= 4 else row * 0 - 100} for n, row in enumerate(rows(12)))

    run(steps=20)
    optimizer = torch.optim.SGD((model := tiny_gpt2()).parameters(), lr=0.5)
    optimizers = optimizer, lr_scheduler.StepLR(optimizer, 100, 0.1)
    trainer = trainer_of(tmp_path, AtollCallback(), model=model, optimizers=optimizers, max_steps=200)
    trainer.train_dataset = Stream()
    assert trainer.train().global_step == len(steps) >= 20
    assert [steps[0].rate, steps[-1].rate] == pytest.approx([0.5, 0.05])
    assert [step.loss == 0 for step in steps[:4]] == [True, False, False, True]


@pytest.mark.slow
def test_progress_bar__ends_with_the_run(run, tmp_path: Path, capsys) -> None:
    run(steps=12)
    done = trainer_of(tmp_path, AtollCallback(), max_steps=200, disable_tqdm=False).train().global_step
    assert f" {done}/{done} " in capsys.readouterr().err


@pytest.mark.slow
def test_best_model__is_loaded_at_the_end(run, tmp_path: Path) -> None:
    run()
    best = {"save_strategy": "epoch", "eval_strategy": "epoch", "load_best_model_at_end": True}
    (trainer := trainer_of(tmp_path, AtollCallback(), greater_is_better=True, **best)).train()
    first, _, last = logged(trainer, "eval_loss")
    assert trainer.evaluate()["eval_loss"] == pytest.approx(first) != last


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        {"train_sampling_strategy": "group_by_length"},
        {"dataloader_num_workers": 1, "dataloader_persistent_workers": True},
        {"lr_scheduler_type": "reduce_lr_on_plateau", "metric_for_best_model": "loss"},
        {"gradient_accumulation_steps": 3},
    ],
    ids=lambda arguments: next(iter(arguments)),
)
@pytest.mark.parametrize("shared", [True, False])
def test_other_arguments__keep_the_epochs(run, tmp_path: Path, arguments: dict, shared: bool) -> None:
    run()
    (trainer := trainer_of(tmp_path, AtollCallback(shared=shared), eval_strategy="epoch", **arguments)).train()
    assert logged(trainer, "eval_loss", "epoch") == pytest.approx([1, 2, 3], abs=0.2)


@pytest.mark.slow
def test_data_parallel__reports_the_whole_batch_and_the_mean_loss(run, steps, tmp_path: Path) -> None:
    class TwoReplicas(Trainer):
        def compute_loss(self, model, inputs, **_):
            return torch.stack([loss_of(model, half) for half in inputs["input_ids"].chunk(2)])

    run()
    trainer = trainer_of(tmp_path, AtollCallback(), kind=TwoReplicas, max_steps=8, logging_steps=1)
    trainer.args._n_gpu = 2
    trainer._wrap_model = lambda model, **_: model
    trainer.train()
    assert {step.tokens for step in steps} == {4 * LENGTH}
    assert [step.loss for step in steps] == pytest.approx(logged(trainer, "loss"), rel=1e-3)


@pytest.mark.slow
def test_training_that_begins_again__joins_again(run, steps, tmp_path: Path) -> None:
    class OutOfMemory(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if len(steps) == 1:
                raise RuntimeError("CUDA out of memory.")

    run()
    trainer_of(tmp_path, callback := AtollCallback(), OutOfMemory(), auto_find_batch_size=True).train()
    assert (callback.learner.steps, callback.learner.progress) == (len(steps) - 1, 1)
    assert steps[1].tokens < steps[0].tokens


def test_a_callback_that_is_added_late__is_refused(tmp_path: Path) -> None:
    trainer = trainer_of(tmp_path)
    trainer.add_callback(AtollCallback())
    with pytest.raises(ConfigError, match="callbacks="):
        trainer.train()


@pytest.mark.slow
@needs_deepspeed
@pytest.mark.parametrize(("stage", "scheduler"), [("2", "deepspeed"), ("3", "trainer")])
def test_deepspeed__trains_without_a_change(start_atoll, tmp_path: Path, stage: str, scheduler: str) -> None:
    process = start_atoll(*RUN, "--learners", "2", *TORCHRUN, str(SCRIPT.with_name("zero.py")), stage, scheduler)
    out = process.communicate(timeout=280)[0]
    assert process.returncode == 0, out
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["tokens"]["computed"] == summary["learner_steps"] * 2 * 4 * LENGTH
    merged = tiny_gpt2(seed=1)
    before = loss_of(merged, rows()).item()
    atoll.load(merged, tmp_path / "run" / "model")
    assert loss_of(merged, rows()).item() < 0.3 * before
    folders = [file.parent for file in tmp_path.glob("out/*/trainer_state.json")]
    assert len(folders) == 2
    for folder in folders:
        saved = type(merged).from_pretrained(folder, dtype=torch.bfloat16)
        assert all(map(torch.equal, saved.parameters(), merged.to(torch.bfloat16).parameters(), strict=True))
        history = json.loads((folder / "trainer_state.json").read_text())["log_history"]
        rates = [entry["learning_rate"] for entry in history if "learning_rate" in entry]
        assert rates[-1] < 0.1 * max(rates), "the schedule ends with the run, after half of the script's steps"


def assert_trained_one_model(folder: Path, ranks: int) -> None:
    summary = json.loads((folder / "run/summary.json").read_text())
    assert summary["tokens"]["computed"] == summary["learner_steps"] * ranks * 4 * LENGTH
    assert summary["learner_steps"] * ranks / EPOCH_STEPS == pytest.approx(24, rel=0.15)
    merged = tiny_gpt2(seed=1)
    before = loss_of(merged, rows()).item()
    atoll.load(merged, folder / "run" / "model" / "model.safetensors")
    assert loss_of(merged, rows()).item() < 0.3 * before


@pytest.mark.slow
def test_two_trainers_train_one_model(start_atoll, tmp_path: Path) -> None:
    process = start_atoll(*RUN, "--learners", "2", *TORCHRUN, str(SCRIPT))
    out = process.communicate(timeout=240)[0]
    assert process.returncode == 0, out
    assert_trained_one_model(tmp_path, ranks=2)


@pytest.mark.slow
def test_learners_of_the_pasted_line__have_their_own_folders(two_learners, tmp_path: Path) -> None:
    output = two_learners(str(SCRIPT))
    names = [checkpoint.parent.name for checkpoint in tmp_path.glob("out/*/checkpoint-*")]
    assert len(names) == len(set(names)) == 2
    assert all(f"as {name!r}" in output for name in names)
    assert_trained_one_model(tmp_path, ranks=1)


@pytest.mark.slow
def test_learner_that_is_killed_while_it_saves__returns(start_atoll, tmp_path: Path) -> None:
    process = start_atoll(*RUN, str(SCRIPT), "--die")
    out = process.communicate(timeout=240)[0]
    assert (process.returncode, out.count("restarting it")) == (0, 1), out
    assert len(list(tmp_path.glob("out/*/incomplete/model.safetensors"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize("resume", [True, "a/checkpoint-16"])
def test_checkpoint_of_another_run__is_never_resumed(run, steps, tmp_path: Path, caplog, monkeypatch, resume) -> None:
    monkeypatch.chdir(tmp_path)
    trainer_of(tmp_path / "a", num_train_epochs=1, save_strategy="epoch").train()
    (tmp_path / "a/checkpoint-16/atoll_run").write_text("earlier")
    run()
    with pytest.raises(ConfigError, match="checkpoint-16 is from another run"):  # only the syncer has the run's id
        trainer_of(tmp_path, first := AtollCallback()).train(resume)
    monkeypatch.setenv("ATOLL_JOIN", str(Ticket(os.environ["ATOLL_JOIN"], first.learner.settings.run_id)))
    with pytest.raises(ConfigError, match="from another run"):
        trainer_of(tmp_path / "elsewhere", AtollCallback()).train("a/checkpoint-16")
    trainer_of(tmp_path, AtollCallback(), learning_rate=1e-4).train(resume_from_checkpoint=resume)
    assert max(step.rate for step in steps) == pytest.approx(1e-4)
    assert "are from another run, so none is resumed" in caplog.text


@pytest.mark.slow
def test_settings_that_change_what_weights_mean__are_refused_by_name(run, base: Path, tmp_path: Path) -> None:
    peft = pytest.importorskip("peft")

    class Interrupt(TrainerCallback):
        def on_step_end(self, *_, **__):
            raise KeyboardInterrupt  # the run waits for this learner, instead of ending

    def train(config: dict, tokens: tuple[str, ...] = (), **lora) -> None:
        (model := tiny_gpt2()).config.update(config)
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True, **lora))
        trainer = trainer_of(tmp_path, AtollCallback(), Interrupt(), model=model)
        trainer.processing_class = AutoTokenizer.from_pretrained(base)
        trainer.processing_class.add_tokens(list(tokens))
        with contextlib.suppress(KeyboardInterrupt):
            trainer.train()

    run()
    train({})
    for config in ({"activation_function": "relu"}, {"n_head": 4}, {"id2label": {0: "LABEL_1", 1: "LABEL_0"}}):
        with pytest.raises(JoinError, match=f"config.{next(iter(config))} is"):
            train(config)
    for name, value in {"lora_alpha": 64, "use_rslora": True, "alpha_pattern": {"c_attn": 1}}.items():
        with pytest.raises(JoinError, match=f"{name} is .* in the run and .* in the learner"):
            train({}, **{name: value})
    with pytest.raises(JoinError, match="the tokenizer's vocabulary is"):
        train({}, ("new",))
    train({"attn_pdrop": 0.5, "_name_or_path": "elsewhere", "newer_scale": 2}, lora_alpha=8.0, lora_dropout=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        {"num_train_epochs": 1.5, "warmup_steps": 5},
        {"num_train_epochs": 2, "gradient_accumulation_steps": 2, "train_sampling_strategy": "group_by_length"},
        {"num_train_epochs": 2, "gradient_accumulation_steps": 2, "train_sampling_strategy": "batch_rebalance"},
        {"max_steps": 20, "num_train_epochs": 9, "lr_scheduler_type": "constant"},
        {"lr_scheduler_type": "warmup_stable_decay", "lr_scheduler_kwargs": {"num_decay_steps": 10}},
        {"lr_scheduler_type": "reduce_lr_on_plateau", "eval_strategy": "epoch"},
    ],
    ids=lambda arguments: str(list(arguments.values())[-1]),
)
def test_lengths_and_rates__are_those_of_the_script_alone(run, steps, tmp_path: Path, arguments: dict) -> None:
    run()
    trainer_of(tmp_path, AtollCallback(), **arguments).train()
    (alone := trainer_of(tmp_path, logging_steps=1, **arguments)).train()
    rates = logged(alone, "learning_rate")
    assert [step.rate for step in steps[: len(rates)]] == pytest.approx(rates)
