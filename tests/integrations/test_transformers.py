"""AtollCallback in a real Trainer. The run is a stand-in, except in the last test."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import transformers

import atoll
from atoll.errors import ConfigError
from atoll.integrations.transformers import AtollCallback
from atoll.learner.data.leases import DataChoice
from tests.scripts.tiny_gpt2 import LENGTH, loss_of, rows, tiny_gpt2, trainer_of

WARMUP = "warmup_ratio" if transformers.__version__.startswith("4.") else "warmup_steps"


class FakeRun:
    """A learner of a run that is over after some steps."""

    name, generation, data_seed = "a", 1, 12345

    def __init__(self, steps: int, progress: float = 0.0, tokens: int = 0) -> None:
        self.settings = SimpleNamespace(steps=0 if tokens else steps, tokens=tokens)
        self.length, self.data_choice = steps, DataChoice()
        self.first, self.progress = progress, progress
        self.calls: list[tuple[int, float | None, bool]] = []
        self.metrics: list[dict[str, float]] = []
        self.closed = False
        self.rates: list[float] = []

    def step(self, tokens: int, loss: torch.Tensor | None, skipped: bool, metrics: dict[str, float]) -> bool:
        self.metrics.append(metrics)
        self.calls.append((tokens, None if loss is None else float(loss), skipped))
        self.rates.append(self.optimizer.param_groups[0]["lr"])
        self.progress = min(1.0, self.first + len(self.calls) / self.length)
        return self.progress < 1

    def close(self) -> None:
        self.closed = True


@pytest.fixture
def join(monkeypatch: pytest.MonkeyPatch):
    """join(run): let `atoll.join` return this stand-in."""

    def use(run: FakeRun) -> FakeRun:
        def joined(model, optimizer, **arguments):
            run.optimizer, run.arguments = optimizer, arguments
            return run

        monkeypatch.setattr(atoll, "join", joined)
        return run

    return use


@pytest.mark.parametrize("own", [{"max_steps": 3}, {"max_steps": -1, "num_train_epochs": 1}, {"max_steps": 500}])
def test_the_trainer_ends_with_the_run__not_at_its_own_length(join, tmp_path: Path, own: dict) -> None:
    run = join(FakeRun(steps=40))
    result = trainer_of(tmp_path, AtollCallback(name="berlin"), **own).train()
    assert (result.global_step, len(run.calls), run.closed) == (40, 40, True)
    assert run.arguments["name"] == "berlin"


def test_a_length_that_is_not_that_of_the_run__is_told(join, tmp_path: Path, caplog) -> None:
    join(FakeRun(steps=6))
    trainer_of(tmp_path, AtollCallback(), max_steps=300).train()
    assert "the run decides its length: 6 steps (--steps), not max_steps=300" in caplog.text


def test_tokens_and_loss__of_accumulated_batches__without_evaluations(join, tmp_path: Path) -> None:
    run = join(FakeRun(steps=6))
    trainer = trainer_of(
        tmp_path, AtollCallback(), gradient_accumulation_steps=4, eval_strategy="steps", eval_steps=2, logging_steps=1
    )
    trainer.train()
    assert [tokens for tokens, _, _ in run.calls] == [4 * 4 * LENGTH] * 6
    logged = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    assert [loss for _, loss, _ in run.calls] == pytest.approx(logged, rel=1e-3)
    norms = [entry["grad_norm"] for entry in trainer.state.log_history if "grad_norm" in entry]
    assert [metrics.get("grad_norm") for metrics in run.metrics] == [None, *norms[:-1]]


@pytest.mark.parametrize("kind", ["linear", "cosine", "constant_with_warmup"])
def test_the_learning_rate_follows_the_run(join, tmp_path: Path, kind: str) -> None:
    run = join(FakeRun(steps=40))
    trainer_of(tmp_path, AtollCallback(), lr_scheduler_type=kind, **{WARMUP: 0.25}, max_steps=3).train()
    peak = run.rates.index(max(run.rates))
    assert peak in (10, 11)
    assert run.rates[1] < 0.2 * run.rates[peak]
    assert run.rates[-1] == run.rates[peak] if kind == "constant_with_warmup" else run.rates[-1] < 0.1 * 0.01


def test_with_a_token_budget__the_warmup_covers_as_many_tokens_as_alone(join, tmp_path: Path) -> None:
    """Alone, it would need 80 steps. With a second learner, it makes 40."""
    run = join(FakeRun(steps=40, tokens=80 * 4 * LENGTH))
    trainer_of(tmp_path, AtollCallback(shared=False), lr_scheduler_type="linear", warmup_steps=20).train()
    assert run.rates.index(max(run.rates)) in (10, 11)
    assert run.rates[-1] < 0.1 * max(run.rates)
    assert (len(run.calls), run.arguments["shared"]) == (40, False)


def test_a_learner_that_joins_late__warms_up(join, tmp_path: Path) -> None:
    run = join(FakeRun(steps=100, progress=0.5))
    trainer_of(tmp_path, AtollCallback()).train()
    assert run.rates[0] < 0.25 * run.rates[25]
    assert run.rates[25] == pytest.approx(0.01 * 0.25, rel=0.1)


def test_a_schedule_of_the_user__stays(join, tmp_path: Path) -> None:
    run = join(FakeRun(steps=10))
    model = tiny_gpt2()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    trainer_of(tmp_path, AtollCallback(), model=model, optimizers=(optimizer, schedule)).train()
    assert run.rates[:3] == pytest.approx([0.25, 0.5 / 3, 0.125])


def test_an_overridden_schedule__stays(join, tmp_path: Path) -> None:
    run = join(FakeRun(steps=10))
    trainer = trainer_of(tmp_path, AtollCallback())

    def create_scheduler(num_training_steps: int, optimizer: torch.optim.Optimizer | None = None) -> None:
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer or trainer.optimizer, lambda step: 1 / (1 + step))
        trainer.lr_scheduler = schedule

    trainer.create_scheduler = create_scheduler
    trainer.train()
    assert run.rates[:3] == pytest.approx([0.005, 0.01 / 3, 0.0025])


def test_a_smallest_learning_rate__is_that_of_the_arguments(join, tmp_path: Path) -> None:
    run = join(FakeRun(steps=20))
    smallest = {"lr_scheduler_type": "cosine_with_min_lr", "lr_scheduler_kwargs": {"min_lr": 0.004}}
    trainer_of(tmp_path, AtollCallback(), **smallest).train()
    assert run.rates[-1] == pytest.approx(0.004, rel=0.05)


def test_an_overridden_schedule_of_transformers__stays(join, tmp_path: Path) -> None:
    run = join(FakeRun(steps=10))
    trainer = trainer_of(tmp_path, AtollCallback())

    def create_scheduler(num_training_steps: int, optimizer: torch.optim.Optimizer | None = None) -> None:
        trainer.lr_scheduler = transformers.get_constant_schedule(optimizer or trainer.optimizer)

    trainer.create_scheduler = create_scheduler
    trainer.train()
    assert set(run.rates) == {0.01}


def test_a_schedule_for_an_endless_run__is_reported(join, tmp_path: Path, caplog) -> None:
    join(FakeRun(steps=3))
    trainer = trainer_of(tmp_path, AtollCallback())

    def create_scheduler(num_training_steps: int, optimizer: torch.optim.Optimizer | None = None) -> None:
        trainer.lr_scheduler = torch.optim.lr_scheduler.OneCycleLR(
            optimizer or trainer.optimizer, max_lr=0.1, total_steps=num_training_steps
        )

    trainer.create_scheduler = create_scheduler
    trainer.train()
    assert "the learning rate hardly changes" in caplog.text


# ---------------------------------------------------------------- data and losses of other kinds


def test_a_stream__begins_again(join, tmp_path: Path) -> None:
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter([{"input_ids": row, "labels": row} for row in rows(12)])

    run = join(FakeRun(steps=20))
    trainer = trainer_of(tmp_path, AtollCallback(), max_steps=5)
    trainer.train_dataset = Stream()
    assert trainer.train().global_step == len(run.calls) == 20


def test_a_batch_without_targets__has_no_loss(join, tmp_path: Path) -> None:
    run = join(FakeRun(steps=20))
    trainer = trainer_of(tmp_path, AtollCallback())
    for row in trainer.train_dataset[:40]:
        row["labels"] = torch.full_like(row["labels"], -100)
    trainer.train()
    losses = [loss for _, loss, _ in run.calls]
    assert 0.0 in losses
    assert all(0 <= loss < 10 for loss in losses)
    assert all(parameter.isfinite().all() for parameter in trainer.model.parameters())


def test_a_loss_of_its_own__counts_rows(join, tmp_path: Path) -> None:
    run = join(FakeRun(steps=5))
    trainer = trainer_of(tmp_path, AtollCallback(), gradient_accumulation_steps=2)
    trainer.compute_loss = lambda model, inputs, **_: model.transformer(inputs["input_ids"])[0].square().mean()
    trainer.train()
    assert run.calls == [(8, None, False)] * 5


# ---------------------------------------------------------------- train() more than once, and too late


def test_after_the_run__train_changes_nothing(join, tmp_path: Path, caplog) -> None:
    run = join(FakeRun(steps=5))
    trainer = trainer_of(tmp_path, AtollCallback())
    trainer.train()
    before = [parameter.clone() for parameter in trainer.model.parameters()]
    trainer.train()
    assert len(run.calls) == 5
    assert all(map(torch.equal, before, trainer.model.parameters()))
    assert "this second call of train() trains nothing" in caplog.text


def test_training_that_begins_again__joins_again(join, tmp_path: Path) -> None:
    class OutOfMemory(AtollCallback.__mro__[1]):
        def on_step_end(self, args, state, control, **_):
            if len(runs) == 1:
                runs.append(join(FakeRun(steps=5)))
                raise RuntimeError("CUDA out of memory.")

    runs = [join(FakeRun(steps=5))]
    trainer = trainer_of(tmp_path, AtollCallback(), OutOfMemory(), auto_find_batch_size=True)
    trainer.train()
    assert runs[0].closed
    assert len(runs[1].calls) == 5


def test_a_callback_that_is_added_late__is_refused(join, tmp_path: Path) -> None:
    trainer = trainer_of(tmp_path)
    trainer.add_callback(AtollCallback())
    with pytest.raises(ConfigError, match="callbacks="):
        trainer.train()


def test_learners_read_in_different_orders__and_one_learner_always_in_the_same(join, tmp_path: Path) -> None:
    def order(seed: int) -> list[int]:
        run = join(FakeRun(steps=8))
        run.data_seed = seed
        model, seen = tiny_gpt2(), []
        model.register_forward_pre_hook(
            lambda m, a, kwargs: seen.append(kwargs["input_ids"][0, 0].item()), with_kwargs=True
        )
        trainer_of(tmp_path, AtollCallback(), model=model).train()
        return seen

    assert order(1) == order(1) != order(2)


def test_saved__and_resumed(join, tmp_path: Path) -> None:
    join(FakeRun(steps=20))
    trainer_of(tmp_path, AtollCallback(), save_strategy="steps", save_steps=10).train()
    assert {path.name for path in tmp_path.glob("checkpoint-*")} == {"checkpoint-10", "checkpoint-20"}
    run = join(FakeRun(steps=20, progress=0.5))
    result = trainer_of(tmp_path, AtollCallback()).train(resume_from_checkpoint=str(tmp_path / "checkpoint-10"))
    assert (len(run.calls), result.global_step) == (10, 20)
    run = join(FakeRun(steps=20))  # a new run, from the end of the last one
    result = trainer_of(tmp_path, AtollCallback()).train(resume_from_checkpoint=str(tmp_path / "checkpoint-20"))
    assert (len(run.calls), result.global_step) == (20, 40)


def test_learners_on_one_machine__save_in_their_own_folders(join, tmp_path: Path, monkeypatch) -> None:
    join(FakeRun(steps=4))
    monkeypatch.setenv("ATOLL_NAME", "l2")
    trainer_of(tmp_path, AtollCallback(), save_strategy="steps", save_steps=4).train()
    assert (tmp_path / "l2" / "checkpoint-4").is_dir()
    assert [path.name for path in tmp_path.iterdir()] == ["l2"]


def test_the_merged_model_is_not_replaced_by_the_best_one(join, tmp_path: Path, caplog) -> None:
    join(FakeRun(steps=12))
    best = {"save_strategy": "steps", "save_steps": 4, "eval_strategy": "steps", "eval_steps": 4}
    trainer = trainer_of(tmp_path, AtollCallback(), load_best_model_at_end=True, learning_rate=1.0, **best)
    assert "load_best_model_at_end=True has no effect" in caplog.text
    trainer.train()
    newest = trainer.state.log_history[-2]["eval_loss"]
    assert trainer.evaluate()["eval_loss"] == pytest.approx(newest)


def test_deepspeed__is_refused(tmp_path: Path) -> None:
    args = SimpleNamespace(deepspeed="zero3.json", distributed_state=None)
    with pytest.raises(ConfigError, match=r"DeepSpeed.*fsdp"):
        AtollCallback().on_init_end(args, None, None)


def test_early_stopping__leaves_the_run(join, tmp_path: Path) -> None:
    class Stop(AtollCallback.__mro__[1]):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == 5

    run = join(FakeRun(steps=20))
    assert trainer_of(tmp_path, AtollCallback(), Stop()).train().global_step == 5
    assert run.closed


TORCHRUN = ("--", sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")


@pytest.mark.slow("tests/integrations/test_examples.py::test_fine_tuned__exported__and_continued")
@pytest.mark.parametrize("launcher", [(), TORCHRUN], ids=["alone", "ddp"])
def test_two_trainers_train_one_model(start_atoll, tmp_path: Path, launcher: tuple[str, ...]) -> None:
    script = Path(__file__).parent.parent / "scripts" / "trainer.py"
    words = ("run", "--learners", "2", "--run", "run", "--steps", "120", "--interval", "8", "--fragments", "2")
    process = start_atoll(*words, "--listen", "127.0.0.1:0", *launcher, str(script))
    out = process.communicate(timeout=240)[0]
    assert process.returncode == 0, out
    merged = tiny_gpt2(seed=1)
    before = loss_of(merged, rows()).item()
    atoll.load(merged, tmp_path / "run" / "model" / "model.safetensors")
    assert loss_of(merged, rows()).item() < 0.3 * before
