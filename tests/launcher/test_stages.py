"""A real run adopts a loop's plain training, doubles its batch, and forks a cooldown (R53 to R55)."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from statistics import fmean

import pytest
import safetensors.torch
import torch

from atoll.control.stored_run import StoredRun
from atoll.learner.pytorch.optim.schedules import OBSERVED_STEPS
from atoll.storage.models.weight_files import open_weights
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST
from tests.support.staged_runs import LOOP, configured_loop, output_of, steps_in

LISTEN = ("--listen", "127.0.0.1:0")
TOKENS = 800 * 8
"""A run ends up to five steps late, so 2% of the cooldown must be more than that."""


def lasting_problems(summary: dict) -> list[dict]:
    """Return all problems but a stretched interval, which follows from the load of this machine."""
    return [problem for problem in summary["problems"] if not problem["text"].startswith("the interval grew")]


def take_steps(folder: Path) -> list[dict]:
    """Return the steps in a script's folder, and forget them."""
    steps = steps_in(folder)
    (folder / "steps").unlink()
    return steps


def rows_of(steps: list[dict]) -> list[int]:
    return [row for step in steps for row in step["rows"]]


def follows_schedule(steps: list[dict], lr: float) -> bool:
    """Ignore the first steps, in which Atoll counts the scheduler's calls, and sets the rate to 0."""
    return all(step["lr"] / lr == pytest.approx(1 - step["progress"], abs=0.01) for step in steps[OBSERVED_STEPS:])


def test_adopted_run__doubles_its_batch__and_forks_a_cooldown(start_atoll, start_python, tmp_path: Path) -> None:
    def train_to(progress: float, process) -> None:
        (tmp_path / "hold").write_text(str(progress))
        wait_for(lambda: any(step["progress"] >= progress for step in steps_in(main)), "progress", of=process)

    main = tmp_path / "main"
    plain = start_python(*LOOP[1:], "main", "800", "8", ATOLL_JOIN="off")
    train_to(0.255, plain)
    plain.kill()
    plain.wait()
    plain_steps = take_steps(main)

    refusal = output_of(start_atoll("run", "--run", "unasked", *LISTEN, "--", *LOOP, "main", "800", "8"), code=1)
    assert "start the run with --adopt; to start at step 0, give the script an empty folder" in refusal
    syncer = start_atoll("syncer", "--run", "run", *LISTEN, *FAST, "--adopt")
    wait_for((tmp_path / "run/ticket").exists, "the syncer", of=syncer)
    config = tmp_path / "main.config"
    config.write_text("800 8")
    site = start_atoll("run", "--", *configured_loop("main"), ATOLL_JOIN="./run", ATOLL_NAME="a")
    train_to(0.4, site)
    config.write_text("400 16 0.03 longer-context")
    output_of(start_atoll("resume", "run", "--new-recipe", "--yes"))
    adopted = [step for step in steps_in(main) if len(step["rows"]) == 8]
    assert (adopted[0]["progress"], adopted[0]["adam"]) == (0.25, 200)
    assert fmean(step["loss"] for step in adopted[:8]) < 0.2 * plain_steps[0]["loss"]
    assert follows_schedule(adopted, 0.02)

    train_to(0.6, site)
    (tmp_path / "hold").write_text("0")
    output_of(start_atoll("pause", "run"))
    output_of(start_atoll("fork", "run", "cooldown"))
    before_the_fork = steps_in(main)[len(adopted) :]
    (tmp_path / "hold").unlink()
    output_of(start_atoll("resume", "run"))
    output_of(site)
    console = output_of(syncer)
    shutil.rmtree(tmp_path / "run/checkpoints")
    doubled = take_steps(main)[len(adopted) :]
    parents_files = {file: file.read_bytes() for file in main.rglob("state")}
    config.write_text("300 16 0.04 longer-context")
    cooldown = ("run", "--run", "cooldown", "--tokens", str(300 * 16), *LISTEN, "--", *configured_loop("main"))
    output_of(start_atoll(*cooldown))

    branch = steps_in(main)
    assert parents_files == {file: file.read_bytes() for file in parents_files}
    assert branch[0]["adam"] >= doubled[-1]["adam"] - 10, "the fork starts with its parent's newest moments"
    assert {step["decay"] for step in branch} == {0.04}
    assert {(len(step["rows"]), step["decay"]) for step in doubled} == {(16, 0.03)}
    assert doubled[0]["adam"] >= 310
    assert doubled[0]["progress"] == pytest.approx(0.4, abs=0.03)
    assert branch[0]["progress"] == pytest.approx(before_the_fork[-1]["progress"] * 400 / 300, abs=0.06)
    assert follows_schedule(doubled, 0.03)
    assert follows_schedule(branch, 0.04)
    fork_id = StoredRun(tmp_path / "cooldown").config().run_id
    assert len(list(main.glob(f"*/{fork_id}/state"))) == 1
    for run, later, tokens in (("run", doubled, TOKENS), ("cooldown", before_the_fork + branch, TOKENS * 3 / 4)):
        rows = rows_of(adopted + later)
        assert len(rows) - len(set(rows)) <= 2 * 4 * 16, "only the unreported steps at each boundary repeat"
        assert len(set(rows) & set(rows_of(plain_steps))) < 0.03 * len(rows), "plain training has read 0.8% of all rows"
        summary = json.loads((tmp_path / run / "summary.json").read_text())
        assert summary["recipe"]["trained_tokens"] == pytest.approx(tokens, rel=0.02)
        assert lasting_problems(summary) == []
        with open_weights(tmp_path / run / "model/model.safetensors") as weights:
            assert weights.metadata["settings"] == "longer-context"
    assert "400 steps of 16 tokens instead of 800 steps of 8 tokens" in console
    assert "the schedule's highest learning rate was 0.01" in console


@pytest.mark.slow
def test_the_guides_cooldown__is_forked_from_a_training_run__and_loads_without_atoll(
    start_atoll, tmp_path: Path
) -> None:
    """Follows "Fork a cooldown" word for word, after the bare `--new-recipe` that some alerts recommend."""

    def start_syncer(run: str, *options: str):
        syncer = start_atoll("syncer", "--run", run, *LISTEN, "--expected-learners", "1", *options)
        wait_for((tmp_path / run / "ticket").exists, "the syncer", of=syncer)
        return syncer

    def start_site(run: str, steps: int):
        ticket = (tmp_path / run / "ticket").read_text().strip()
        return start_atoll("run", "--", *LOOP, f"{run}-site", str(steps), "8", ATOLL_JOIN=ticket, ATOLL_NAME="a")

    (tmp_path / "hold").write_text("0.1")
    parent = [start_syncer("run", *FAST), start_site("run", 800)]
    wait_for(lambda: len(steps_in(tmp_path / "run-site")) >= 80, "progress", of=parent[1])
    output_of(start_atoll("resume", "run", "--new-recipe", "--yes"))
    output_of(start_atoll("fork", "run", "cooldown"))
    for process in (start_atoll("stop", "run"), *parent):
        output_of(process)
    (tmp_path / "hold").unlink()

    syncer = start_syncer("cooldown")
    command = start_atoll("resume", "cooldown", "--new-recipe", "--yes")
    for process in (start_site("cooldown", 150), command):
        output_of(process)
    assert re.findall(r"the (\w+) model is in", output_of(syncer)) == ["unfinished", "final"]
    assert "tokens since the fork" in output_of(start_atoll("status", "cooldown"))
    output_of(start_atoll("dashboard", "run", "cooldown", "--save", "both.html"))

    summary = json.loads((tmp_path / "cooldown/summary.json").read_text())
    assert summary["recipe"]["trained_tokens"] == pytest.approx(150 * 8, rel=0.05)
    assert lasting_problems(summary) == []
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
    safetensors.torch.load_model(model, tmp_path / "cooldown/model/model.safetensors")
