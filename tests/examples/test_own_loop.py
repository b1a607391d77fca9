"""examples/language_model/pretrain.py: the guide's loop, with and without a run; and the README's."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from tests.support.fake_gpu import gpu_environ, needs_fake_gpu, python_path
from tests.support.paths import ROOT, SCRIPTS

EXAMPLE = ROOT / "examples/language_model"
SCRIPT = (EXAMPLE / "pretrain.py").read_text()
[DIFF] = re.findall(r"```diff\n(.*?)```", (EXAMPLE / "README.md").read_text(), flags=re.DOTALL)
ROW_TOKENS = 128
FILE_ROWS = 8
FILES = 100
STEPS = 250
BATCH_ROWS = 4
RECIPE = ("data", "--steps", str(STEPS), "--batch-tokens", str(BATCH_ROWS * ROW_TOKENS), "--micro-rows", "1")


def without_atoll() -> str:
    """Return the script before the diff."""
    script = SCRIPT
    for hunk in DIFF.split("\n\n"):
        lines = hunk.splitlines()
        after = "\n".join(line[1:] for line in lines if not line.startswith("-"))
        before = "\n".join(line[1:] for line in lines if not line.startswith("+"))
        assert script.count(after) == 1, after
        script = script.replace(after, before)
    return script.replace("import os\n", "import itertools\nimport os\n")


@pytest.fixture(autouse=True)
def data(tmp_path: Path) -> None:
    """Write files whose rows begin with their own numbers. The recipe needs a quarter more rows than they have."""
    (tmp_path / "data").mkdir()
    for file in range(FILES):
        rows = (bytes([file, row]).ljust(ROW_TOKENS + 1, b"a") for row in range(FILE_ROWS))
        (tmp_path / f"data/shard_{file:04}.bin").write_bytes(b"".join(rows))


def test_it_changes_at_most_nine_lines__and_its_page_shows_them() -> None:
    assert sum(line.startswith("+") for line in DIFF.splitlines()) <= 9
    assert "learner" not in without_atoll().split('"""', 2)[2]


def test_the_readmes_loop__is_complete__and_learns_on_two_sites(start_atoll, tmp_path: Path) -> None:
    readme = (ROOT / "README.md").read_text()
    [loop] = re.findall(r"```python\n(.*?)```", readme, flags=re.DOTALL)
    (tmp_path / "train.py").write_text(loop)
    process = start_atoll("run", "--run", "run", "--listen", "127.0.0.1:0", "--learners", "2", "train.py")
    output = process.communicate()[0]
    assert process.returncode == 0, output
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["recipe"]["trained_tokens"] == pytest.approx(400 * 1024, rel=0.1)
    assert summary["train_loss"] < 2


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_with_the_run_off__it_equals_the_plain_script__also_after_a_resume(tmp_path: Path, ranks: int) -> None:
    launcher = [sys.executable] if ranks == 1 else [*TORCHRUN, "--nproc-per-node", str(ranks)]
    environ = os.environ | {"ATOLL_JOIN": "off", "PYTHONPATH": str(EXAMPLE)}
    # Unlike the plain script, a resumed `atoll.files` does not read its first files again.
    cycle = "itertools.cycle(args.paths[rank::ranks])"
    continued = f"itertools.islice({cycle}, len(args.paths[rank::ranks]) * step // steps, None)"
    for name, script in (("plain", without_atoll().replace(cycle, continued)), ("off", SCRIPT)):
        (tmp_path / f"{name}.py").write_text(script)
        for steps in ("4", "9"):
            words = [*launcher, f"{name}.py", *RECIPE, "--steps", steps, "--save-every", "3", "--out", name]
            subprocess.run(words, cwd=tmp_path, env=environ, check=True)
    plain, off = (sorted((tmp_path / name).glob("*.safetensors")) for name in ("plain", "off"))
    assert [file.stem for file in off] == [f"step_00000{step}" for step in (3, 4, 6, 9)]
    assert [file.read_bytes() for file in off] == [file.read_bytes() for file in plain]


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=[pytest.mark.slow, needs_fake_gpu])])
def test_two_sites_of_two_ranks__with_a_kill__train_the_recipe__and_skip_no_data(
    start_atoll, tmp_path: Path, device: str
) -> None:
    def rows() -> list[dict]:
        *lines, _ = (tmp_path / "rows.jsonl").read_text().split("\n")
        return [json.loads(line) for line in lines]

    def has_trained(site: str, count: int, first_pid: int = 0) -> bool:
        return sum(row["site"] == site and row["pid"] != first_pid for row in rows() if row["rank"] == 0) >= count

    (tmp_path / "rows.jsonl").touch()
    command = (*TORCHRUN, "--nproc-per-node", "2", str(SCRIPTS / "watched_pretrain.py"), *RECIPE, "--save-every", "10")
    environ = gpu_environ(4) | {"PYTHONPATH": python_path()} if device == "cuda" else {}
    run = start_atoll("run", "--run", "run", "--listen", "127.0.0.1:0", "--learners", "2", "--", *command, **environ)
    wait_for(lambda: has_trained("l2", 45), "the first steps", of=run, deadline_s=200)
    (tmp_path / "slow").touch()
    victim = next(row["pid"] for row in rows() if (row["site"], row["rank"]) == ("l2", 0))
    os.kill(victim, signal.SIGKILL)
    wait_for(lambda: has_trained("l2", 1, victim), "the restart", of=run, deadline_s=200)
    (tmp_path / "slow").unlink()
    output, _ = run.communicate(timeout=200)
    assert run.returncode == 0, output
    assert "4-bit" not in output, "these sites are not remote, however busy their cores are"

    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["recipe"]["trained_tokens"] == pytest.approx(STEPS * BATCH_ROWS * ROW_TOKENS, rel=0.02)
    read = [tuple(row["row"]) for row in rows()]
    lost_rows_max = 2 * 2 * 6  # A kill loses the unmerged steps of two ranks: under two intervals.
    assert 0.98 * STEPS * BATCH_ROWS <= len(read) <= 1.02 * STEPS * BATCH_ROWS + lost_rows_max
    assert len(set(read)) == FILES * FILE_ROWS
    first_pass = Counter(read[: int(0.9 * FILES * FILE_ROWS)])
    repeated_files = {file for (file, _), count in first_pass.items() if count > 1}
    killed_pids = {next(row["pid"] for row in rows() if (row["site"], row["rank"]) == ("l2", rank)) for rank in (0, 1)}
    killed_files = [[row["row"][0] for row in rows() if row["pid"] == pid] for pid in killed_pids]
    last_files = {file for files in killed_files for file in files[-2 * FILE_ROWS :]}
    assert repeated_files <= last_files, "only the files that the killed ranks had open are read again"

    merged = load_file(tmp_path / "run/model/model.safetensors")
    for site in ("l1", "l2"):
        folder = f"checkpoints/{site}/{summary['run_id']}"
        newest = load_file(max((tmp_path / folder).glob("step_*.safetensors")))
        assert all(torch.equal(newest[name], merged[name]) for name in merged)
        log = (tmp_path / f"run/logs/{site}.log").read_text()
        numbers = [int(number) for number in re.findall(rf"saved {folder}/step_(\d+)", log)]
        assert len(numbers) > 5
        assert numbers == sorted(numbers)
        assert "Exception ignored" not in log
        assert ("background copies" in log) == (device == "cuda")
