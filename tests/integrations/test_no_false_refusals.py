"""Every example and guide script meets all comparisons between sites: beside another site, and after a restart.

Each is refused by none. `Contract` tells the same story of every integration.
"""

import os
import re
import signal
import sys
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.storage.tape.records import RefusalLine, SessionEndLine, SlotLine
from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import pid_of
from tests.support.paths import ROOT
from tests.support.real_runs import lines_of

EXAMPLES = ROOT / "examples"
PYTHON_BLOCK = re.compile(r"```python\n(.*?)```", re.DOTALL)
[README_LOOP] = PYTHON_BLOCK.findall((ROOT / "README.md").read_text())
TASK, _, WHOLE = PYTHON_BLOCK.findall((ROOT / "docs/guide/tutorial.md").read_text())
FINE_TUNE = ("--model", "base", "--data", "text.txt", "--length", "16")
SCRIPTS = {
    "README": ("readme.py",),
    "tutorial": ("tutorial.py",),
    "minimal": (EXAMPLES / "minimal.py",),
    "flax": (EXAMPLES / "flax_optax.py",),
    "FSDP2": (EXAMPLES / "fsdp.py",),
    "Accelerate": (EXAMPLES / "huggingface/accelerate_loop.py",),
    "Lightning": (EXAMPLES / "huggingface/lightning_module.py",),
    "Trainer": (EXAMPLES / "huggingface/fine_tune.py", *FINE_TUNE),
    "LoRA": (EXAMPLES / "huggingface/fine_tune.py", *FINE_TUNE, "--lora", "2"),
    "own batches": (EXAMPLES / "language_model/train.py", "--data", "long.txt", "--batch", "2", "--length", "16"),
    "own files": (EXAMPLES / "language_model/pretrain.py", "data", "--batch-tokens", "512", "--micro-rows", "1"),
}
WITH_CONTRACT = ("olmo_core", "pretraining", "clusters")
"""Folders of examples that only start an integration, or another of these scripts."""


def test_every_example_that_trains__is_listed() -> None:
    scripts = (path for path in EXAMPLES.rglob("*.py") if path.relative_to(EXAMPLES).parts[0] not in WITH_CONTRACT)
    training = {path for path in scripts if re.search(r"atoll\.[\w.]*join\(|Trainer\(|\.backward\(", path.read_text())}
    assert training == {script for script, *_ in SCRIPTS.values() if isinstance(script, Path)}


@pytest.mark.slow
@pytest.mark.usefixtures("base")
@pytest.mark.parametrize("name", SCRIPTS)
def test_two_sites_and_a_restart__get_no_refusal(name: str, start_atoll, tmp_path: Path) -> None:
    for file, text in {"readme.py": README_LOOP, "tutorial.py": WHOLE, "task.py": TASK}.items():
        (tmp_path / file).write_text(text)
    (tmp_path / "long.txt").write_text((ROOT / "README.md").read_text())
    (tmp_path / "data").mkdir()
    for number in range(40):
        (tmp_path / f"data/shard_{number:04}.bin").write_bytes(bytes(range(number, number + 129)) * 200)
    python = (*TORCHRUN, "--nproc-per-node", "2") if name == "FSDP2" else (sys.executable,)
    options = "--run", "run", "--listen", "127.0.0.1:0", "--learners", "2", "--steps", "1000000", "--set", "interval=6"
    launcher = start_atoll("run", *options, "--", *python, *map(str, SCRIPTS[name]))
    run = tmp_path / "run"

    def merged_sessions() -> int:
        merges = lines_of(run, SlotLine) if (run / "tape").exists() else []
        assert not merges or not lines_of(run, RefusalLine)
        return len({work.id.session for line in merges for work in line.merged})

    wait_for(lambda: merged_sessions() >= 2, "work of both sites", of=launcher)
    os.kill(pid_of(run, "l2"), signal.SIGKILL)
    wait_for(lambda: merged_sessions() >= 3, "work of the restarted site", of=launcher)
    assert main(["stop", str(run)]) == 0
    output = launcher.communicate()[0]
    assert launcher.returncode == 0, output
    assert len(lines_of(run, SessionEndLine)) == 3, output
