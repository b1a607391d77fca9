"""examples/language_model: its parts, and its scripts as processes of their own."""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path
from subprocess import PIPE

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import save_file

from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples" / "language_model"
sys.path.insert(0, str(EXAMPLE))  # the example's files import each other as siblings

from data import random_batches, read_text  # noqa: E402
from model import LanguageModel  # noqa: E402
from optimizer import MuonAdamW, lr_factor, orthogonalize  # noqa: E402

STEP = r"step +(\d+) +(\d+)%  loss (\d+\.\d+) +[\d,]+ tokens/s  lr \S+"
TINY = ("--batch", "2", "--length", "16", "--log-every", "2")


@pytest.fixture
def text(tmp_path: Path) -> Path:
    path = tmp_path / "text.txt"
    path.write_text("def read_line(file):\n    return file.readline()\n\n\n" * 200)
    return path


def run_script(name: str, *arguments: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> str:
    """Run a script of the example in this process; return what it printed."""
    monkeypatch.setattr(sys, "argv", [name, *arguments])
    runpy.run_path(str(EXAMPLE / name), run_name="__main__")
    return capsys.readouterr().out


def test_training__lowers_the_loss(text: Path) -> None:
    torch.manual_seed(0)
    model = LanguageModel(layers=1, channels=32)
    optimizer = MuonAdamW(model, lr=0.02)
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    batches = random_batches(read_text([text])[0], 4, 32, "seed")
    losses = []
    for step in range(30):
        optimizer.param_groups[0]["lr"] = 0.02 * lr_factor(step / 30, step)
        inputs, targets = next(batches)
        loss = F.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[0] == pytest.approx(5.545, abs=0.01)  # an untrained model has a loss of ln 256
    assert losses[-1] < 3.0
    assert [name for name, tensor in model.state_dict().items() if tensor.equal(before[name])] == []


def test_model__does_not_see_later_bytes() -> None:
    model = LanguageModel(layers=2, channels=32)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.2)
    text = torch.randint(256, (1, 12))
    changed = text.clone()
    changed[0, 7] += 1 if text[0, 7] < 255 else -1
    same = (model(text) - model(changed)).abs().amax(dim=(0, 2)) < 1e-5
    assert same.tolist() == [True] * 7 + [False] * 5


@pytest.mark.parametrize("shape", [(32, 32), (64, 16), (16, 64)])
def test_orthogonalize__brings_all_singular_values_near_1(shape: tuple[int, int]) -> None:
    values = torch.linalg.svdvals(orthogonalize(torch.randn(shape, generator=torch.Generator().manual_seed(0))))
    assert 0.5 < values.min() < values.max() < 1.5


def test_batches__differ_between_learners_sessions_and_ranks(text: Path) -> None:
    training = torch.arange(4096) % 251
    seeds = ["0 berlin 1 0", "0 tokyo 1 0", "0 berlin 2 0", "0 berlin 1 1", "1 berlin 1 0"]
    first = {seed: next(random_batches(training, 4, 16, seed))[0] for seed in seeds}
    again = next(random_batches(training, 4, 16, seeds[0]))[0]
    assert again.equal(first[seeds[0]])
    assert not any(first[a].equal(first[b]) for a in seeds for b in seeds if a != b)


def test_text__is_python_by_default_and_split_without_overlap(text: Path) -> None:
    training, heldout = read_text([])
    assert training.numpy().tobytes().count(b"\ndef ") > 100
    training, heldout = read_text([text, text])
    half = text.read_bytes()
    cut = len(half) * 95 // 100
    assert training.numpy().tobytes() == half[:cut] * 2
    assert heldout.numpy().tobytes() == half[cut:] * 2


def test_learning_rate__follows_progress_and_warms_up_late_learners() -> None:
    assert lr_factor(0.0, 1000) == 1
    assert lr_factor(1.0, 1000) == pytest.approx(0.1)
    late = [lr_factor(0.5, step) for step in range(30)]
    assert late == sorted(late)
    assert late[0] < late[-1] / 10
    assert late[-1] == lr_factor(0.5, 1000)


@pytest.mark.slow
def test_evaluate_and_sample__read_a_model_file(
    text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(tmp_path / "model.safetensors")
    save_file(LanguageModel(layers=3, channels=64).state_dict(), file)
    out = run_script("evaluate.py", file, "--data", str(text), monkeypatch=monkeypatch, capsys=capsys)
    assert float(out.splitlines()[-1]) == pytest.approx(5.545, abs=0.001)
    out = run_script(
        "sample.py", file, "--prompt", "def read_", "--length", "20", monkeypatch=monkeypatch, capsys=capsys
    )
    assert out.startswith("def read_")


@pytest.mark.slow
def test_train__with_a_syncer(
    start_python, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = ("--steps", "8", "--set", "fragments=1", "--set", "interval=2", "--listen", "127.0.0.1:0")
    syncer = start_python("-m", "atoll", "syncer", "--run", "run", *settings, stderr=PIPE)
    assert " listens at " in syncer.stdout.readline()
    words = (str(EXAMPLE / "train.py"), "--data", str(text), *TINY)
    learner = start_python(*words, stderr=PIPE, ATOLL_JOIN="run")
    out, errors = learner.communicate(timeout=120)
    assert learner.returncode == 0, errors
    lines = [re.fullmatch(STEP, line) for line in out.splitlines()]
    assert all(lines), out
    assert lines[-1][2] == "100"
    _, errors = syncer.communicate(timeout=120)
    assert syncer.returncode == 0, errors
    assert not (tmp_path / "model.safetensors").exists()
    merged = str(tmp_path / "run" / "model" / "model.safetensors")
    out = run_script("evaluate.py", merged, "--data", str(text), monkeypatch=monkeypatch, capsys=capsys)
    assert float(out) < 5.5


@pytest.mark.slow
def test_train__data_parallel(start_python, text: Path, tmp_path: Path) -> None:
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    words = (str(EXAMPLE / "train.py"), "--steps", "5", "--data", str(text), *TINY)
    ranks = start_python(*torchrun, *words, stderr=PIPE)
    out, errors = ranks.communicate(timeout=120)
    assert ranks.returncode == 0, errors
    assert [re.fullmatch(STEP, line)[1] for line in out.splitlines()] == ["2", "4", "5"]  # only one rank prints
    assert (tmp_path / "model.safetensors").exists()
