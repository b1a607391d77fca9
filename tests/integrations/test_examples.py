"""The scripts in examples/huggingface train, and the model of a run becomes a folder for `from_pretrained`."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from atoll.cli.main import main
from atoll.storage.models.initial_model import check_model_file
from tests.support.paths import ROOT

EXAMPLES = ROOT / "examples" / "huggingface"
RUN = ("run", "--run", "run", "--set", "interval=8", "--listen", "127.0.0.1:0")


@pytest.mark.slow
def test_accelerate(start_atoll) -> None:
    process = start_atoll(*RUN, "--steps", "80", str(EXAMPLES / "accelerate_loop.py"))
    assert process.wait(120) == 0, process.stdout.read()


@pytest.mark.slow
def test_fine_tuned__exported__and_continued(start_atoll, base: Path, tmp_path: Path, capsys) -> None:
    script = (str(EXAMPLES / "fine_tune.py"), "--model", "base", "--data", "text.txt", "--length", "16", "--lr", "1e-2")
    process = start_atoll(*RUN, "--steps", "80", *script)
    assert process.wait(120) == 0, process.stdout.read()
    export = ["export", str(tmp_path / "run"), "--like", str(base), "--to", str(tmp_path / "tuned")]
    assert main([*export, "--shard-size", "20KB"]) == 0
    assert len(list((tmp_path / "tuned").glob("*.safetensors"))) > 1
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "tuned")
    batch = torch.tensor([tokenizer("THE FERRYMAN SAYS")["input_ids"]])
    before, after = (
        AutoModelForCausalLM.from_pretrained(tmp_path / name)(batch, labels=batch).loss for name in ("base", "tuned")
    )
    assert after < 0.5 * before
    check_model_file(tmp_path / "tuned")  # --init makes the same check
    assert main(export) == 2
    assert "exists; give a new folder" in capsys.readouterr().err


@pytest.mark.slow
def test_adapters(start_atoll, base: Path, tmp_path: Path, capsys, monkeypatch) -> None:
    script = (str(EXAMPLES / "fine_tune.py"), "--model", "base", "--data", "text.txt", "--length", "16", "--lora", "4")
    process = start_atoll(*RUN, "--steps", "80", *script)
    assert process.wait(120) == 0, process.stdout.read()
    assert main(["export", str(tmp_path / "run"), "--like", str(base), "--to", str(tmp_path / "tuned")]) == 2
    assert "give a folder with its adapter_config.json" in capsys.readouterr().err
    assert start_atoll("export", "run", "--like", "checkpoints/l1", "--to", "tuned").wait(120) == 0
    monkeypatch.chdir(tmp_path)
    saved = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), "tuned").state_dict()
    merged = load_file("run/model/model.safetensors")
    torch.testing.assert_close({name: saved[name] for name in merged}, merged)
