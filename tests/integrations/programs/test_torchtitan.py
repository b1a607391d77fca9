"""An unchanged torchtitan under `atoll run`, on the stand-in GPU."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer, models, pre_tokenizers

from atoll.control.rollback import checkpoints_of
from atoll.launcher.environment import HOOK
from atoll.monitor.view.reader import fold_run
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.fake_gpu import gpu_environ
from tests.support.guide_snippets import way_back
from tests.support.launched_runs import merges
from tests.support.programs import PROGRAMS, skip_unless_installed

PROGRAM = PROGRAMS["torchtitan"]
ONE_NODE = "--standalone --local-addr 127.0.0.1"
ROW_TOKENS = 16
PEAK_LR = 8e-4


@pytest.fixture
def titan(start_atoll, start_python, tmp_path: Path):
    """titan(RECIPE, OPTIONS, ranks=, steps=): start `atoll run`. Each row of data begins with its file and line."""
    skip_unless_installed("torchtitan")
    for folder in ("data", "tokenizer"):
        (tmp_path / folder).mkdir()
    tokenizer = Tokenizer(models.WordLevel({str(number): number for number in range(2000)}, unk_token="0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(["<s>", "</s>"])
    tokenizer.save(str(tmp_path / "tokenizer/tokenizer.json"))
    (tmp_path / "tokenizer/tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')
    for file in range(20):
        texts = (" ".join(map(str, [file, line, *range(ROW_TOKENS - 3)])) for line in range(200))
        (tmp_path / f"data/{file:02}.jsonl").write_text("\n".join(json.dumps({"text": text}) for text in texts))

    def start(recipe: str, *options: str, ranks: int = 1, steps: int = 100, nodes: str = ONE_NODE, **more: str):
        torchrun = f"-m torch.distributed.run {nodes} --nproc-per-node {ranks}".split()
        command = sys.executable, *torchrun, str(PROGRAM.script[0]), "--module", "mixes", "--config", recipe
        environ = {
            "PYTHONPATH": os.pathsep.join([*map(str, PROGRAM.python_path), *sys.path]),
            "STEPS": str(steps),
            "HF_HUB_OFFLINE": "1",
            **gpu_environ(4),
        }
        if more.get("ATOLL_JOIN") == "off":
            return start_python(*command[1:], **environ, **more)
        own = () if "ATOLL_JOIN" in more else ("--run", "run", "--listen", "127.0.0.1:0")
        return start_atoll("run", *own, *options, "--", *command, **environ, **more)

    return start


def steps_of(folder: Path, rank: str = "*") -> list[dict]:
    return [json.loads(line) for file in folder.glob(f"{rank}.steps") for line in file.read_text().split("\n")[:-1]]


def rows_of(folder: Path) -> list[tuple[int, int]]:
    return [tuple(row) for step in steps_of(folder) for row in step["rows"]]


def newest_checkpoint(folder: Path) -> dict[str, torch.Tensor]:
    """Load a site's newest checkpoint."""
    newest = max(folder.glob("checkpoint/*/step-*"), key=lambda path: int(path.name[5:]))
    converter = sys.executable, "-m", "torch.distributed.checkpoint.format_utils", "dcp_to_torch"
    subprocess.run([*converter, newest, folder / "saved.pt"], check=True)
    return torch.load(folder / "saved.pt", map_location="cpu")


def output_of(process) -> str:
    output = process.communicate(timeout=600)[0]
    assert process.returncode == 0, output
    return output


@pytest.mark.slow
@pytest.mark.alone
def test_two_learners_with_two_ranks__train_one_model_through_a_kill(titan, tmp_path: Path) -> None:
    process = titan("indexed", "--learners", "2", "--recipe-batch-tokens", "128", ranks=2, steps=240)
    wait_for(lambda: len(steps_of(tmp_path, "l2.0")) > 50, "a checkpoint", of=process, deadline_s=400)
    survivor, killed = (steps_of(tmp_path, rank)[0]["pid"] for rank in ("l1.0", "l2.0"))
    os.kill(killed, signal.SIGKILL)
    wait_for(lambda: len(steps_of(tmp_path, "l1.0")) > 120, "half of the run", of=process)
    psutil.Process(survivor).suspend()  # or it would finish while the other one imports torchtitan
    wait_for(lambda: steps_of(tmp_path, "l2.0")[-1]["pid"] != killed, "the restart", of=process)
    psutil.Process(survivor).resume()
    assert "attached to torchtitan" in output_of(process)

    first, *_, last = (step for step in steps_of(tmp_path, "l2.0") if step["pid"] != killed)
    assert first["adam_steps"] in (40, 60)
    assert last["lr"] < 0.05 * PEAK_LR < first["lr"] < 0.9 * PEAK_LR, "the schedule follows the run"
    assert len(set(rows := rows_of(tmp_path))) > 0.85 * len(rows), "only the interrupted leases repeat"
    merged = load_file(tmp_path / "run/model/model.safetensors")
    for name in ("l1", "l2"):
        saved = newest_checkpoint(tmp_path / "outputs" / name)
        assert torch.equal(saved["lm_head.weight"].bfloat16(), merged["lm_head.weight"].bfloat16())


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(900)
def test_hsdp_on_two_nodes__trains_beside_another_site__through_the_replacement_of_a_node(
    titan, start_atoll, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    port = free_port()
    steps = 100_000
    other = titan(
        "indexed", "--expected-learners", "2", "--recipe-batch-tokens", "128", "--set", "quorum=1", steps=steps
    )
    wait_for((run / "listening.json").exists, "the syncer listens", of=other)

    def start(node: int):
        nodes = f"--nnodes 2 --node-rank {node} --master-port {port}"
        site = {"ATOLL_JOIN": (run / "ticket").read_text(), "ATOLL_NAME": "paris", "ATOLL_MACHINE": str(node)}
        return titan("hybrid", ranks=2, steps=steps, nodes=nodes, **site)

    def merged(name: str, start: int = 0) -> int:
        """Count the merged contributions of a learner's first start, or of a later one."""
        counts = Counter(each.id.session for line in merges(run) for each in line.merged if each.id.session[0] == name)
        return [*counts.values(), 0, 0][start]

    first = start(0)
    second = start(1)
    wait_for(lambda: merged("paris") > 24, "merges of both nodes", of=first, deadline_s=400)
    for process in [psutil.Process(second.pid), *psutil.Process(second.pid).children(recursive=True)]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    second = start(1)
    before = merged("l1")
    wait_for(lambda: merged("paris", 1) > 24, "merges after the replacement", of=first, deadline_s=400)
    assert merged("l1") > before
    assert start_atoll("stop", "run").wait(200) == 0
    for process in (first, second, other):
        output_of(process)
    saved = newest_checkpoint(tmp_path / "outputs/paris")
    final = load_file(run / "model/model.safetensors")
    assert torch.equal(saved["lm_head.weight"].bfloat16(), final["lm_head.weight"].bfloat16())


@pytest.mark.slow
def test_tokens_and_loss__are_those_of_all_ranks(titan, tmp_path: Path) -> None:
    output_of(titan("indexed", "--keep-contributions", ranks=2, steps=24))
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["tokens"]["computed"] == ROW_TOKENS * len(rows_of(tmp_path))
    losses = [
        a["loss"] + b["loss"] for a, b in zip(steps_of(tmp_path, "l1.0"), steps_of(tmp_path, "l1.1"), strict=True)
    ]
    last_losses = losses[-6:]  # The summary averages only the last steps, whose rows may be harder than the others.
    assert min(last_losses) <= summary["train_loss"] <= max(last_losses)


@pytest.mark.slow
def test_a_translated_recipe__logs_the_real_learning_rate__on_all_ranks(titan, tmp_path: Path) -> None:
    options = "--recipe-batch-tokens", "512", "--expected-learners", "8", "--steps", "24"
    output = output_of(titan("indexed", *options, ranks=2, steps=24))
    assert output.count("multiplies the learning rate by 0.5 ") == 1
    for rank in ("l1.0", "l1.1"):
        last = steps_of(tmp_path, rank)[-1]
        assert last["logged_lr"] == pytest.approx(last["lr"] / 2)
        assert last["lr"] > 0


@pytest.mark.slow
@pytest.mark.parametrize(("recipe", "share"), [("mixed", 0.75), ("unknown", 0.5)])
def test_other_data__is_divided__and_keeps_its_weights(titan, tmp_path: Path, recipe: str, share: float) -> None:
    output_of(titan(recipe, "--learners", "2", "--recipe-batch-tokens", "128"))
    assert min(len(steps_of(tmp_path, rank)) for rank in ("l1.0", "l2.0")) > 20
    assert len(set(rows := rows_of(tmp_path))) > 0.98 * len(rows)
    assert sum(file < 10 for file, _ in rows) / len(rows) == pytest.approx(share, abs=0.08)


@pytest.mark.slow
def test_a_damaged_file__is_named_and_skipped(titan, tmp_path: Path) -> None:
    for path in (tmp_path / "data").iterdir():
        path.write_text("\n".join(path.read_text().splitlines()[:12]))
    (tmp_path / "data/05.jsonl").write_text('{"text": "1 2"}\n{"te\0\0')
    assert "the run skips data/05.jsonl" in output_of(titan("mixed"))


@pytest.mark.slow
@pytest.mark.alone
def test_two_sites__roll_back__skip_data__lower_the_rate__and_anneal(titan, start_atoll, tmp_path: Path) -> None:
    process = titan("mixed", "--learners", "2", "--keep-recipe", steps=160)
    wait_for(lambda: min(len(steps_of(tmp_path, f"l{n}.0")) for n in "12") > 60, "steps", of=process, deadline_s=400)
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=200)
    before = rows_of(tmp_path)
    for file in tmp_path.glob("*.steps"):
        file.unlink()
    oldest = str(checkpoints_of(tmp_path / "run")[0].slot)
    output_of(start_atoll("rollback", "run", "--to", oldest, "--skip-data", "--lr-scale", "0.5"))
    process = titan("annealed", "--learners", "2", steps=160)
    run = tmp_path / "run"
    wait_for(lambda: len(fold_run(run).alerts.refusals) == 2, "the refusals", of=process, deadline_s=400)
    output_of(start_atoll("resume", "run", "--new-recipe", "--yes"))
    output = output_of(process)
    assert output.count("reads a new source") == 1
    for name in ("l1.0", "l2.0"):
        first, *_, last = steps_of(tmp_path, name)
        assert (first["adam_steps"], last["logged_lr"]) == (0, pytest.approx(last["lr"] / 2))
    old = [row for row in rows_of(tmp_path) if row[0] not in (8, 9)]
    assert len(old) / len(rows_of(tmp_path)) == pytest.approx(0.5, abs=0.02)
    assert len({row for row in old if row[0] >= 10} & set(before)) < 0.1 * len(before)


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1500)
def test_plain_training__is_adopted__doubles_its_batch__forks_a_cooldown__and_returns(
    titan, start_atoll, tmp_path: Path
) -> None:
    first = {"steps": 300, "BATCH": "64", "DECAY": "0.8"}
    doubled = {"steps": 150, "BATCH": "128", "DECAY": "0.8"}
    cooldown = {"steps": 120, "BATCH": "128", "DECAY": "0.9"}

    def take_steps(*names: str) -> list[list[dict]]:
        found = [steps_of(tmp_path, f"{name}.0") for name in names]
        for name in names:
            (tmp_path / f"{name}.0.steps").unlink()
        return found

    def start_sites(run: str, recipe: dict, names: str = "ab", *, is_new: bool = False) -> list:
        (tmp_path / "pace").write_text("1.5")
        ticket = (tmp_path / run / "ticket").read_text()
        sites = [titan("staged", ATOLL_JOIN=ticket, ATOLL_NAME=name, **recipe) for name in names]
        if is_new:
            output_of(start_atoll("resume", run, "--new-recipe", "--yes"))
        wait_for(lambda: all(steps_of(tmp_path, f"{name}.0") for name in names), "steps", of=sites[0], deadline_s=300)
        (tmp_path / "pace").write_text("0.25")
        return sites

    def train_to(position: int, site) -> None:
        wait_for(lambda: steps_of(tmp_path, "a.0")[-1]["position"] >= position, "steps", of=site, deadline_s=300)

    def start_syncer(run: str, *options: str):
        syncer = start_atoll("syncer", "--run", run, "--listen", "127.0.0.1:0", *options)
        wait_for((tmp_path / run / "listening.json").exists, "the syncer", of=syncer)
        return syncer

    def plain_rates(recipe: dict) -> dict[int, float]:
        """Return plain torchtitan's learning rate at each step of a recipe."""
        (tmp_path / "pace").unlink(missing_ok=True)
        output_of(titan("staged", ATOLL_JOIN="off", ATOLL_NAME="plain", **recipe))
        shutil.rmtree(tmp_path / "outputs/checkpoint")
        [steps] = take_steps("plain")
        return {step["position"]: step["lr"] for step in steps}

    plain = titan("staged", ATOLL_JOIN="off", ATOLL_NAME="plain", **first)
    (tmp_path / "pace").write_text("0.05")
    wait_for(lambda: len(steps_of(tmp_path, "plain.0")) > 65, "a checkpoint", of=plain, deadline_s=300)
    for process in (*psutil.Process(plain.pid).children(recursive=True), plain):
        process.kill()
    [before_atoll] = take_steps("plain")

    # A run ends with a whole slot, so a slot must be shorter than 2% of the cooldown.
    options = ("--expected-learners", "2", "--set", "interval=8", "--set", "fragments=8")
    syncer = start_syncer("run", "--adopt", *options)
    sites = start_sites("run", first)
    train_to(120, sites[0])
    for site in sites:  # Their config is in their environment, so a restart would not read the edited one.
        site.terminate()
        site.wait(200)
    adopted = take_steps("a", "b")
    assert [(steps[0]["position"], steps[0]["adam_steps"]) for steps in adopted].count((60, 60)) >= 1
    assert max(steps[0]["loss"] for steps in adopted) < before_atoll[59]["loss"] + 0.5

    sites = start_sites("run", doubled, is_new=True)
    train_to(85, sites[0])
    output_of(start_atoll("fork", "run", "cooldown"))
    forked_at = checkpoints_of(tmp_path / "cooldown")[0].tokens / 128
    for process in (*sites, syncer):
        output_of(process)
    main = take_steps("a", "b")
    assert all(steps[0]["adam_steps"] >= 40 for steps in main), "the sites keep their moments"
    assert min(steps[0]["position"] for steps in main) == pytest.approx(adopted[0][-1]["position"] / 2, abs=6)

    parents_files = {path: path.stat().st_mtime_ns for path in tmp_path.glob("outputs/[ab]/checkpoint/**/*.*")}
    syncer = start_syncer("cooldown")
    for process in (*start_sites("cooldown", cooldown, is_new=True), syncer):
        output_of(process)
    branch = take_steps("a", "b")
    assert parents_files == {path: path.stat().st_mtime_ns for path in parents_files}
    assert all(steps[0]["adam_steps"] >= 40 for steps in branch), "the fork starts with its parent's moments"

    shared = [[step for step in steps if step["position"] < forked_at - 2] for steps in main]
    for run, recipe, stages in (("run", doubled, adopted + main), ("cooldown", cooldown, adopted + shared + branch)):
        summary = json.loads((tmp_path / run / "summary.json").read_text())
        assert summary["recipe"]["trained_tokens"] == pytest.approx(recipe["steps"] * 128, rel=0.02)
        rows = [tuple(row) for steps in stages for step in steps for row in step["rows"]]
        print(run, summary["recipe"], f"{1 - len(set(rows)) / len(rows):.2%} of {len(rows)} rows repeat")
        assert len(set(rows)) > 0.99 * len(rows)
    shutil.rmtree(tmp_path / "outputs/checkpoint")
    for recipe, stage in ((first, adopted), (doubled, main), (cooldown, branch)):
        rates = plain_rates(recipe)
        assert all(step["lr"] == pytest.approx(rates[step["position"]]) for steps in stage for step in steps)

    output_of(start_atoll("fork", "run", "leaving", "--at", str(checkpoints_of(tmp_path / "run")[-3].slot)))
    syncer = start_syncer("leaving", "--expected-learners", "1", "--steps", "200")
    longer = doubled | {"steps": 200}
    [site] = start_sites("leaving", longer, "a")
    for process in (start_atoll("stop", "leaving"), site, syncer):
        output_of(process)
    [last_steps] = take_steps("a")
    run_id = json.loads((tmp_path / "leaving/summary.json").read_text())["run_id"]
    newest = max(tmp_path.glob(f"outputs/a/checkpoint/{run_id}/step-*"), key=lambda path: int(path.name[5:]))
    (tmp_path / "pace").unlink()
    output_of(
        titan("staged", ATOLL_JOIN="off", ATOLL_NAME="back", CONTINUE=way_back("a", run_id, newest.name), **longer)
    )
    [back] = take_steps("back")
    assert back[0]["position"] == pytest.approx(last_steps[-1]["position"], abs=2)
    assert (back[-1]["position"], back[0]["adam_steps"]) == (199, last_steps[0]["adam_steps"] + len(last_steps))
    assert back[0]["lr"] == pytest.approx(last_steps[-1]["lr"], rel=0.1)
    assert back[0]["loss"] < last_steps[-1]["loss"] + 0.5


@pytest.mark.slow
def test_a_finished_run__continues_with_its_optimizer(titan, start_atoll, tmp_path: Path) -> None:
    output_of(titan("staged", steps=24, BATCH="32", DECAY="0.1"))
    first_steps = len(steps_of(tmp_path))
    output_of(start_atoll("resume", "run", "--new-recipe", "--steps", "96", "--yes"))
    output = output_of(titan("staged", steps=96, BATCH="32", DECAY="0.1"))
    assert "restarting" not in output
    assert steps_of(tmp_path)[first_steps]["adam_steps"] == first_steps


@pytest.mark.slow
def test_a_longer_context__keeps_the_model__the_optimizer__and_the_data_position(
    titan, start_atoll, tmp_path: Path
) -> None:
    output_of(titan("context", steps=96, SEQ_LEN="16", THETA="500000"))
    short_steps = steps_of(tmp_path)
    output_of(start_atoll("resume", "run", "--new-recipe", "--steps", "192", "--yes"))
    site = titan("context", steps=192, SEQ_LEN="32", THETA="2000000")
    assert any("waits: " in line and "rope.theta" in line for line in site.stdout)
    assert "rope.theta=2000000 instead of 500000" in output_of(start_atoll("resume", "run", "--new-recipe", "--yes"))
    output = output_of(site)
    assert "new source" not in output
    long_steps = steps_of(tmp_path)[len(short_steps) :]
    assert len(long_steps) == pytest.approx(96, abs=6)
    assert long_steps[0]["adam_steps"] == len(short_steps)
    assert long_steps[0]["loss"] < short_steps[0]["loss"] / 2
    rows = rows_of(tmp_path)
    assert len(set(rows)) > 0.9 * len(rows)


@pytest.mark.slow
def test_a_damaged_checkpoint__costs_one_more_start(titan, tmp_path: Path) -> None:
    process = titan("indexed")
    wait_for(lambda: len(steps_of(tmp_path)) > 50, "a checkpoint", of=process)
    os.kill(steps_of(tmp_path)[0]["pid"], signal.SIGKILL)
    for file in tmp_path.glob("outputs/**/*.distcp"):
        file.write_bytes(b"")
    assert "uses a fresh optimizer" in output_of(process)


@pytest.mark.parametrize("module", ["train", "trainer"])
def test_another_release__gets_one_line(start_python, tmp_path: Path, module: str) -> None:
    (tmp_path / "torchtitan").mkdir()
    (tmp_path / "torchtitan/__init__.py").write_text("__version__ = '0.9'")
    (tmp_path / f"torchtitan/{module}.py").write_text("class Trainer: ...")
    path = os.pathsep.join([HOOK, *sys.path])
    [line] = start_python("-c", f"import torchtitan.{module}", PYTHONPATH=path, ATOLL_ATTACH="1").stdout
    assert "cannot attach to torchtitan 0.9" in line
    assert "pip install torchtitan==0.5.0" in line
