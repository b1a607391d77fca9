"""Trainers and tools join a run without any change to their code."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

import lightning
import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback

import atoll
from atoll.common.script_events import EVENTS_FILE
from atoll.common.script_state import ATTACH
from atoll.errors import ConfigError, OptimizerError
from atoll.integrations.lightning import AtollCallback as LightningCallback
from atoll.integrations.transformers.callback import AtollCallback, attach
from atoll.learner.api import running_learners
from atoll.monitor.view.reader import fold_run
from atoll.plugin import attach as attaching
from tests.scripts.tiny_gpt2 import trainer_of
from tests.support.lightning_module import BATCH, DATA, IGNORE_TIPS, QUIET, Module
from tests.support.paths import SCRIPTS
from tests.support.trainer_runs import NEEDS_TOOLS, RUN, TEXTS, assert_is_merged

SCRIPT = str(SCRIPTS / "unchanged.py")


@pytest.fixture
def attached(run, monkeypatch: pytest.MonkeyPatch):
    """attached(...): `trainer_of` as in a learner of `atoll run`."""
    run()
    monkeypatch.setenv(ATTACH, "1")
    monkeypatch.setattr(attaching, "_trained_in", set())

    def create(*args, **kwargs) -> Trainer:
        attach(trainer := trainer_of(*args, **kwargs))
        return trainer

    return create


@pytest.fixture
def finish(start_atoll):
    """finish(WORDS, VARIABLE=...): return the output of `atoll run`, which must succeed."""

    def run(*words: str, **environ: str) -> str:
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        out = (process := start_atoll(*RUN, *words, PATH=path, **environ)).communicate(timeout=400)[0]
        assert (process.returncode, "restarting" in out) == (0, False), out
        return out

    return run


def test_trainer__joins_when_it_trains__and_only_once(attached, steps, tmp_path: Path, caplog, monkeypatch) -> None:
    monkeypatch.setenv("WANDB_RUN_ID", "first")
    attached(tmp_path).evaluate()
    assert not steps
    (trainer := attached(tmp_path, max_steps=12, run_name="try")).train()
    assert len(steps) >= 12
    assert (trainer.args.output_dir, trainer.args.run_name) == (str(tmp_path / "a"), "try-a")
    assert os.environ["WANDB_RUN_ID"] == "first-a"
    assert caplog.text.count("attached to Trainer") == 1
    for again in (trainer, attached(tmp_path)):
        with pytest.raises(ConfigError, match="trains a second time"):
            again.train()


class Joins(TrainerCallback):
    def on_train_begin(self, args, state, control, model, optimizer, **_):
        self.learner = atoll.join(model, optimizer, steps=1000)

    def on_train_end(self, *_, **__):
        self.learner.close()


@pytest.mark.slow
def test_a_trainer_with_its_own_callback__is_left_alone(attached, tmp_path: Path, caplog) -> None:
    attached(tmp_path, own := AtollCallback(), max_steps=8).train()
    assert own.learner.name == "a"
    attached(tmp_path, max_steps=1).train()
    assert "attached" not in caplog.text


@pytest.mark.slow
def test_a_callback_that_joins__gets_an_error_whose_remedy_works(attached, steps, tmp_path, monkeypatch) -> None:
    with pytest.raises(ConfigError, match="pass --no-attach"):
        attached(tmp_path, Joins(), max_steps=8).train()
    assert not steps
    monkeypatch.setenv(ATTACH, "")
    attached(tmp_path, own := Joins(), max_steps=8).train()
    assert own.learner.name == "a"


@pytest.mark.slow
@IGNORE_TIPS
@pytest.mark.parametrize("hook", ["on_fit_start", "on_train_start"])
def test_a_lightning_module_that_joins__gets_an_error_with_the_remedy(attached, steps, tmp_path, hook: str) -> None:
    def join(module: Module) -> None:
        atoll.join(module, module.trainer.optimizers, steps=1000)

    module = type("Joining", (Module,), {hook: join})()
    trainer = lightning.Trainer(default_root_dir=tmp_path, max_epochs=1, **QUIET)
    with pytest.raises(ConfigError, match="pass --no-attach"):
        trainer.fit(module, DataLoader(DATA, BATCH), DataLoader(DATA, 100))
    assert not steps
    for learner in running_learners():
        learner.close()


@pytest.mark.slow
@IGNORE_TIPS
def test_a_lightning_module_that_brings_the_callback__is_left_alone(attached, tmp_path: Path, caplog) -> None:
    own = LightningCallback()
    module = Module()
    module.configure_callbacks = lambda: [own]
    trainer = lightning.Trainer(default_root_dir=tmp_path, max_epochs=1, **QUIET)
    trainer.fit(module, DataLoader(DATA, BATCH), DataLoader(DATA, 100))
    assert own.learner.steps > 0
    assert "attached" not in caplog.text


class Unfreezes(TrainerCallback):
    def on_step_end(self, args, state, control, model, optimizer, **_):
        if state.global_step == 2:
            optimizer.add_param_group({"params": model.transformer.wpe.requires_grad_().parameters()})


@pytest.mark.slow
@pytest.mark.parametrize("follows_the_remedy", [False, True])
def test_a_trainer_that_unfreezes__gets_an_error_whose_remedy_works(attached, tmp_path, follows_the_remedy) -> None:
    own = AtollCallback(options=atoll.JoinOptions(exchange_frozen=True))
    callbacks = [Unfreezes(), own] if follows_the_remedy else [Unfreezes()]
    trainer = attached(
        tmp_path, *callbacks, max_steps=24, lr_scheduler_type="reduce_lr_on_plateau", eval_strategy="epoch"
    )
    trainer.model.transformer.wpe.requires_grad_(False)
    if follows_the_remedy:
        trainer.train()
        assert "transformer.wpe.weight" in {spec.name for spec in own.learner._local.specs}
    else:
        with pytest.raises(OptimizerError, match=r"wpe.weight' was unfrozen .*exchange_frozen=True.*AtollCallback"):
            trainer.train()


@pytest.mark.slow
def test_a_script_may_retry_after_an_error(attached, steps, tmp_path: Path) -> None:
    class FailsOnce(TrainerCallback):
        def on_step_end(self, *_, **__):
            if len(steps) == 1:
                raise MemoryError

    with pytest.raises(MemoryError):
        attached(tmp_path, FailsOnce()).train()
    (trainer := attached(tmp_path, FailsOnce())).train()
    assert trainer.state.epoch == 3


@IGNORE_TIPS
def test_lightning__joins_when_it_fits__and_only_once(attached, steps, tmp_path: Path) -> None:
    def trainer(**arguments) -> lightning.Trainer:
        return lightning.Trainer(default_root_dir=tmp_path, max_epochs=1, **QUIET | arguments)

    loaders = DataLoader(DATA, BATCH), DataLoader(DATA, 100)
    trainer().validate(Module(), loaders[1], verbose=False)
    trainer(fast_dev_run=True).fit(Module(), *loaders)
    assert not steps
    (first := trainer(logger=lightning.pytorch.loggers.CSVLogger(tmp_path, version="x"))).fit(Module(), *loaders)
    assert len(steps) >= len(loaders[0])
    assert first.log_dir == str(tmp_path / "lightning_logs/a/x")
    for again in (first, trainer()):
        with pytest.raises(ConfigError, match="trains a second time"):
            again.fit(Module(), *loaders)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        ("torchrun", "--standalone", "--nproc-per-node", "2", SCRIPT, "trainer"),
        ("accelerate", "launch", "--cpu", SCRIPT, "trainer"),
        ("sh", "-c", f"cd . && PYTHONPATH=.:$PYTHONPATH python {SCRIPT} trainer; echo done"),
    ],
    ids=lambda command: command[0],
)
def test_launchers_and_wrappers(finish, command: tuple[str, ...], tmp_path: Path) -> None:
    evaluation = "python -c \"import os; print(len(os.environ.get('ATOLL_ATTACH', '')))\""
    out = finish("--private-data", "--data-weight", "5", "--eval", evaluation, "--", *command)
    assert out.count("attached to Trainer") == 1
    assert "0.0000 held-out at 100% of the run" in out
    assert fold_run(tmp_path / "run").fleet.data == "weighted"
    assert_is_merged(AutoModelForCausalLM.from_pretrained(tmp_path / "final"), tmp_path)


@pytest.mark.slow
def test_a_second_training__fails_with_one_clear_line(start_atoll) -> None:
    last = (process := start_atoll(*RUN, SCRIPT, "twice")).communicate(timeout=400)[0].splitlines()[-1]
    assert re.search("l1 failed .*trains a second time.*--stage N.*model is run/model/model.safetensors", last)
    assert process.returncode == 1


@IGNORE_TIPS
def test_lightnings_fsdp1__is_refused_when_the_trainer_is_created(monkeypatch) -> None:
    monkeypatch.setenv(ATTACH, "1")
    strategy = type(
        "FSDPStrategy", (lightning.pytorch.strategies.SingleDeviceStrategy,), {}
    )()  # the real one needs a GPU
    with pytest.raises(ConfigError, match="use ModelParallelStrategy"):
        lightning.Trainer(strategy=strategy, **QUIET)


@pytest.mark.slow
def test_stage__chooses_a_training__across_the_processes_of_a_shell_script(finish, tmp_path: Path) -> None:
    out = finish("--stage", "3", "--", "sh", "-c", f"python {SCRIPT} trainer && python {SCRIPT} twice")
    assert "atoll run --stage 3" in out
    assert "failed" not in out
    assert 16 <= json.loads((tmp_path / "run/summary.json").read_text())["learner_steps"] < 48


@pytest.mark.slow
@IGNORE_TIPS
def test_stage__lets_a_warm_up_train_by_itself(attached, steps, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv(ATTACH, "2")
    monkeypatch.setenv(EVENTS_FILE, str(tmp_path / "a.events"))
    module = Module()
    trainer = lightning.Trainer(default_root_dir=tmp_path, **QUIET)
    for trainer.fit_loop.max_epochs in (1, 3):
        trainer.fit(module, DataLoader(DATA, BATCH), DataLoader(DATA, 100))
    assert [epoch for epoch, _ in module.validations] == [0, 1, 2]
    assert [step.loss for step in steps] == pytest.approx(module.losses[len(DATA) // BATCH :])


@pytest.mark.slow
def test_early_stopping__ends_the_run__which_says_that_its_file_is_not_the_best(finish, tmp_path: Path) -> None:
    out = finish("--learners", "2", SCRIPT, "early", LEARNERS="2")
    assert "which may not be the best" in out
    assert out.count("attached to Trainer") == 1
    assert {path.name for path in (tmp_path / "out").iterdir()} == {"l1", "l2"}
    AutoModelForCausalLM.from_pretrained(tmp_path / "final")


@pytest.mark.slow
@NEEDS_TOOLS
@pytest.mark.parametrize(("tool", "more"), [("sft", {"dataset_streaming": True}), ("dpo", {})])
def test_trl(finish, base: Path, tool: str, more: dict, tmp_path: Path) -> None:
    rows = [{"text": text} if tool == "sft" else {"prompt": text, "chosen": "YES", "rejected": "NO"} for text in TEXTS]
    (tmp_path / "data").mkdir()
    (tmp_path / "data/train.jsonl").write_text("\n".join(map(json.dumps, rows * 4)))
    settings = {"model_name_or_path": "base", "dataset_name": "data", "output_dir": "out", "learning_rate": 3e-3}
    settings |= {"use_cpu": True, "bf16": False, "report_to": "none", "max_steps": 200}
    (tmp_path / "config.yaml").write_text(json.dumps(settings | more))
    out = finish("--learners", "2", "--", "trl", tool, "--config", "config.yaml")
    assert f"attached to {tool.upper()}Trainer" in out
    assert "l2: saved the merged model to out/l2" in out
    loss = json.loads((tmp_path / "run/summary.json").read_text())["train_loss"]
    assert loss < {"sft": 2.0, "dpo": 0.5}[tool], "guessing gives 4.16 and 0.69"
    for name in ("l1", "l2"):
        assert_is_merged(AutoModelForCausalLM.from_pretrained(tmp_path / "out" / name), tmp_path)


@pytest.mark.slow
@NEEDS_TOOLS
def test_grpo__learners_draw_different_prompts(finish, base: Path, tmp_path: Path) -> None:
    (tmp_path / "grpo.py").write_text(
        "import os, datasets, trl\n"
        "def reward(completions, row, **_):\n"
        "    print(*row, file=open(os.environ['ATOLL_NAME'] + '.rows', 'a'))\n"
        "    return [float(text.count('A')) for text in completions]\n"
        f"data = datasets.Dataset.from_dict({{'prompt': {TEXTS}, 'row': range({len(TEXTS)})}})\n"
        "sizes = dict(num_generations=4, max_completion_length=4, max_steps=120, use_cpu=True, bf16=False)\n"
        "trl.GRPOTrainer('base', reward, trl.GRPOConfig('out', report_to='none', **sizes), data).train()\n"
    )
    finish("--learners", "2", "grpo.py")
    first, second = ((tmp_path / f"{name}.rows").read_text().splitlines() for name in ("l1", "l2"))
    assert not set(first) & set(second)
    assert {len(set(line.split())) for line in first} == {2}, "each prompt still comes four times"


@pytest.mark.slow
@NEEDS_TOOLS
def test_lightning_cli(finish, start_python, tmp_path: Path) -> None:
    out = finish("--learners", "2", SCRIPT, "lightning", "fit", "--trainer.max_epochs", "4", LEARNERS="2")
    assert "attached to Lightning's Trainer of Circle" in out
    assert len(list(tmp_path.glob("lightning_logs/l[12]/version_0/config.yaml"))) == 2
    [checkpoint] = tmp_path.glob("checkpoints/l2/*.ckpt")
    saved = torch.load(checkpoint)["state_dict"]
    torch.testing.assert_close(saved, load_file(tmp_path / "run/model/model.safetensors"), rtol=0.01, atol=1e-3)
    out = start_python(SCRIPT, "lightning", "validate", "--ckpt_path", str(checkpoint)).communicate(timeout=120)[0]
    assert float(re.findall(r"val_loss\W+([\d.]+)", out)[-1]) < 0.5, "guessing gives 0.67"
