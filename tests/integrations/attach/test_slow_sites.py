"""The guide's `trl sft` at the pace of a large model."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from peft import AutoPeftModelForCausalLM

from atoll.testing.waiting import wait_for
from tests.support.trainer_runs import NEEDS_TOOLS, TEXTS, assert_is_merged

SLOW = """
import os, sys, time

if any(word.endswith("sft.py") for word in sys.orig_argv):
    from transformers import Trainer

    def delay(name, seconds):
        inner = getattr(Trainer, name)
        setattr(Trainer, name, lambda self, *a, **k: time.sleep(seconds(self)) or inner(self, *a, **k))

    delay("get_train_dataloader", lambda trainer: 90)
    delay("training_step", lambda trainer: float(os.environ["STEP_S"]))
    delay("evaluate", lambda trainer: 90)
    delay("_save", lambda trainer: 90)
"""


@pytest.mark.slow
@NEEDS_TOOLS
def test_start_evaluation_and_save_of_90_seconds__leave_the_merged_model_on_both_sites(
    start_atoll, base: Path, tmp_path: Path
) -> None:
    """The slow site begins an evaluation after 20 steps, and the fast one ends the run meanwhile."""
    (tmp_path / "sitecustomize.py").write_text(SLOW)
    (tmp_path / "data").mkdir()
    for split, texts in {"train": TEXTS * 3, "test": TEXTS[:8]}.items():
        (tmp_path / f"data/{split}.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    settings = {"model_name_or_path": str(base), "dataset_name": "data", "output_dir": "out", "num_train_epochs": 1}
    settings |= {"learning_rate": 0.002, "use_peft": True, "lora_target_modules": "all-linear", "use_cpu": True}
    settings |= {"bf16": False, "eval_strategy": "steps", "save_strategy": "no"}
    (tmp_path / "sft.yaml").write_text(json.dumps(settings))
    environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environ["PYTHONPATH"] = os.pathsep.join([str(tmp_path), *sys.path])
    command = "--", "trl", "sft", "--config", "sft.yaml", "--eval_steps"
    sites = [start_atoll("run", "--run", "run", "--listen", "127.0.0.1:0", *command, "999", STEP_S="0.25", **environ)]
    wait_for((tmp_path / "run/ticket").exists, "the ticket")
    sites += [start_atoll("run", *command, "20", ATOLL_JOIN="run", ATOLL_NAME="far", STEP_S="0.5", **environ)]
    for site, name in zip(sites, ("l1", "far"), strict=True):
        print(out := site.communicate(timeout=800)[0])
        assert (site.returncode, "restarting" in out, "frozen" in out) == (0, False, False), out
        assert_is_merged(AutoPeftModelForCausalLM.from_pretrained(tmp_path / "out" / name, is_trainable=True), tmp_path)
