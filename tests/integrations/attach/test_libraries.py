"""Trainers of other libraries on two learners, through to a model that their own loader reads."""

from __future__ import annotations

import json
import math
from importlib.util import find_spec
from pathlib import Path

import pytest
from safetensors.torch import save_model
from transformers import AutoModelForCausalLM

from atoll.cli.main import main
from tests.scripts.tiny_gpt2 import tiny_gpt2
from tests.support.paths import SCRIPTS
from tests.support.trainer_runs import assert_is_merged

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(find_spec, ("trl", "datasets", "sentence_transformers"))),
        reason="needs trl, datasets and sentence-transformers",
    ),
]
SCRIPT = SCRIPTS / "library_trainer.py"
EPOCH_STEPS = 32


@pytest.fixture
def train(two_learners, base: Path, tmp_path: Path):
    """train(KIND, OPTIONS): run the script. Returns a learner's folder, its losses, and the tokens per step."""

    def run(kind: str, *options: str) -> tuple[Path, list[float], float]:
        two_learners(str(SCRIPT), kind, options=options, ATOLL_STEP_LOGS=str(tmp_path / "steps"))
        summary = json.loads((tmp_path / "run/summary.json").read_text())
        assert 2 <= summary["learner_steps"] / EPOCH_STEPS < 2.5
        _, folder = sorted(tmp_path.glob("out/*/"))  # The first name is a prefix of the second one's step log.
        state = json.loads((folder / "trainer_state.json").read_text())
        losses = [entry["loss"] for entry in state["log_history"] if "loss" in entry]
        assert state["epoch"] == 2
        [log] = tmp_path.glob(f"steps/{folder.name}-*.jsonl")
        reported = [json.loads(line)["loss"] for line in log.read_text().splitlines()]
        assert reported == pytest.approx(losses, rel=1e-3, abs=1e-4)
        assert sum(losses[-4:]) < sum(losses[:4])
        return folder, losses, summary["tokens"]["computed"] / summary["learner_steps"]

    return run


def test_sft__for_two_epochs(train, tmp_path: Path) -> None:
    folder, _, tokens = train("sft")
    assert tokens == 8 * 9
    assert_is_merged(AutoModelForCausalLM.from_pretrained(folder), tmp_path)


def test_dpo__has_the_model_of_init_as_its_reference(train, tmp_path: Path) -> None:
    save_model(tiny_gpt2(seed=1), str(tmp_path / "sft.safetensors"))
    folder, losses, _ = train("dpo", "--init", "sft.safetensors")
    assert losses[0] == pytest.approx(math.log(2), abs=1e-3)
    assert_is_merged(AutoModelForCausalLM.from_pretrained(folder), tmp_path)


def test_dpo__with_adapters(train) -> None:
    from peft import PeftModel

    folder, losses, _ = train("dpo-lora")
    assert losses[0] == pytest.approx(math.log(2), abs=1e-3)
    model = PeftModel.from_pretrained(tiny_gpt2(), folder)
    assert all(parameter.any() for name, parameter in model.named_parameters() if "lora_B" in name)


def test_sentence_transformers(train, tmp_path: Path) -> None:
    from sentence_transformers import SentenceTransformer

    folder, _, tokens = train("embeddings")
    assert tokens == 8 * 8
    assert_is_merged(SentenceTransformer(str(folder)), tmp_path)
    SentenceTransformer(str(tmp_path / "base")).save_pretrained(str(tmp_path / "like"))
    assert main(["export", str(tmp_path / "run"), "--like", str(tmp_path / "like"), "--to", str(tmp_path / "to")]) == 0
    assert_is_merged(SentenceTransformer(str(tmp_path / "to")), tmp_path)
