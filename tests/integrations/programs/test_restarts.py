"""A script's own restart logic works as it does alone, and no checkpoint causes a loop of restarts."""

from __future__ import annotations

from pathlib import Path

import lightning
import pytest
import torch
from torch.utils.data import DataLoader

from atoll.errors import DivergedError, JoinError
from atoll.integrations import transformers
from atoll.integrations.lightning import AtollCallback
from atoll.launcher.environment import with_own_output
from atoll.learner.initial_weights import take_declared_weights
from atoll.plugin.trainers import has_failed, mark_failure
from atoll.protocol.declared_recipe import KEEP_BATCH
from tests.scripts.tiny_gpt2 import trainer_of
from tests.support.lightning_module import BATCH, DATA, IGNORE_TIPS, QUIET, Module
from tests.support.paths import SCRIPTS
from tests.support.trainer_runs import RUN

SCRIPT = str(SCRIPTS / "resumes.py")


@pytest.mark.slow
@pytest.mark.parametrize("way", ["arguments", "option --output_dir out", "helper", "lenient", "half-written", "nan"])
def test_a_script__finds_its_checkpoint(start_atoll, tmp_path: Path, way: str) -> None:
    out = (process := start_atoll(*RUN, SCRIPT, *way.split())).communicate(timeout=400)[0]
    assert process.returncode == 0, out
    assert (tmp_path / "starts").read_text().split() == ["fresh", "resumed"] + ["fresh"] * (way == "nan")
    assert [path.name for path in (tmp_path / "out").iterdir()] == ["l1"]


@pytest.mark.parametrize(
    ("given", "own"),
    [
        ("--output_dir out --data out", "--output_dir out/l1 --data out"),
        ("--output-dir=s3://a/b", "--output-dir=s3://a/b/l1"),
        ("--output_dir out/l1/v0", "--output_dir out/l1/v0"),
        ("--output_dir", "--output_dir"),
    ],
)
def test_the_commands_output_dir__is_the_learners_own(given: str, own: str) -> None:
    assert with_own_output(["train", *given.split()], "l1") == ["train", *own.split()]


@pytest.mark.parametrize("error", [ValueError, DivergedError, JoinError, KeyboardInterrupt, SystemExit])
def test_a_checkpoint__is_not_blamed_for_an_outage_or_a_signal(tmp_path: Path, error: type) -> None:
    (file := tmp_path / "last.ckpt").touch()
    mark_failure(file, None, error("why"))
    assert has_failed(file) == (error in (ValueError, DivergedError))


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize(
    "error",
    [
        torch.distributed.DistBackendError("NCCL error: remote process exited or there was a network error"),
        torch.distributed.DistNetworkError("failed to recv, got 0 bytes"),
        torch.distributed.DistStoreError("wait timeout"),
        RuntimeError("[third_party/gloo/gloo/transport/tcp/pair.cc:537] Read error: Connection reset by peer"),
    ],
)
def test_a_checkpoint__is_not_blamed_for_the_death_of_a_peer(tmp_path: Path, error: Exception, is_wrapped) -> None:
    (file := tmp_path / "last.ckpt").touch()
    wrapper = RuntimeError("a pipeline stage failed to run forward")
    wrapper.__cause__ = error
    mark_failure(file, None, wrapper if is_wrapped else error)
    assert not has_failed(file)


@pytest.mark.slow
@IGNORE_TIPS
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_lightning__finds_its_last_checkpoint__and_skips_it_after_a_failure(run, tmp_path: Path) -> None:
    resumed = []

    class Preempt(lightning.Callback):
        has_loaded = False

        def on_load_checkpoint(self, *_):
            self.has_loaded = True

        def on_train_start(self, trainer, module):
            resumed.append(self.has_loaded)
            self.until = trainer.global_step + 40

        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step == self.until:
                raise TimeoutError

    def fit(error: type) -> None:
        saving = lightning.pytorch.callbacks.ModelCheckpoint(tmp_path, save_last=True, enable_version_counter=False)
        settings = QUIET | {"enable_checkpointing": True, "callbacks": [AtollCallback(), saving, Preempt()]}
        with pytest.raises(error):
            lightning.Trainer(max_epochs=99, **settings).fit(Module(), *[DataLoader(DATA, BATCH)] * 2, ckpt_path="last")

    run()
    fit(TimeoutError)
    fit(TimeoutError)
    torch.save(torch.load(file := tmp_path / "a/last.ckpt") | {"optimizer_states": [{}]}, file)
    for error in (KeyError, TimeoutError, TimeoutError):
        fit(error)
    assert resumed == [False, True, False, True]


def resume_with_lightning(folder: Path) -> None:
    (folder / "last.ckpt").touch()
    saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, save_last=True)
    trainer = lightning.Trainer(max_epochs=1, callbacks=[AtollCallback(name="a"), saving], **QUIET)
    trainer.fit(Module(), *[DataLoader(DATA, BATCH)] * 2, ckpt_path="last")


def resume_with_the_trainer(folder: Path) -> None:
    (folder / "checkpoint-10").mkdir()
    trainer_of(folder, transformers.AtollCallback(name="a")).train(resume_from_checkpoint=True)


@IGNORE_TIPS
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("resume", [resume_with_lightning, resume_with_the_trainer])
def test_a_job_that_would_have_resumed_without_atoll__does_not_offer_random_weights(resume, tmp_path, monkeypatch):
    def join(*args: object, **kwargs: object) -> None:
        raise JoinError(take_declared_weights().origin.name)

    monkeypatch.setattr("atoll.join", join)
    monkeypatch.setattr("atoll.plugin.trainer_recipe.fetch_options", lambda *_: KEEP_BATCH)
    with pytest.raises(JoinError, match="MISSING"):
        resume(tmp_path)


def test_the_arguments_of_swift__are_beside_the_learners_checkpoints(tmp_path: Path) -> None:
    (tmp_path / "args.json").write_text("{}")
    trainer_of(tmp_path, transformers.AtollCallback(name="a"))
    assert (tmp_path / "a/args.json").exists()
