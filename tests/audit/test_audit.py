"""The audit passes on a real run and fails when any one contribution, counter or version of it is altered."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from atoll.cli.main import main
from atoll.method.weighting import APART_STEPS
from atoll.monitor.analysis.summary import participation
from atoll.monitor.view.run_view import RunView
from atoll.storage.checkpoints.merged_model import MergedReader
from atoll.testing.waiting import wait_for
from tests.simulation.random_plans import draw
from tests.simulation.search import watched
from tests.support.launched_runs import SCRIPT
from tests.support.paths import ROOT
from tests.support.tapes import merged_slots, pids_of, run_audit, tape_path
from tests.support.world_tapes import tape_of, write_tape
from tools.audit import command as audit_command
from tools.audit import fragment
from tools.audit.checks import DiffersError, compare
from tools.audit.merges import redo_merges
from tools.audit.pace import check_pace
from tools.audit.run import Run
from tools.audit.summary import participation as recounted_participation
from tools.audit.summary import recount


def audit(directory: Path) -> str | None:
    """Return what differs, or None if all is equal."""
    try:
        audit_command.audit(directory)
    except DiffersError as error:
        return str(error) or "differs"
    except (KeyError, TypeError, ValueError, StopIteration) as error:
        return f"damaged: {error}"
    return None


def command(directory: Path) -> subprocess.CompletedProcess[str]:
    """Run the command in this process, which has imported torch."""
    out = io.StringIO()
    err = io.StringIO()
    with redirect_stdout(out), redirect_stderr(err):
        status = audit_command.main(str(directory))
    return subprocess.CompletedProcess([], status, out.getvalue(), err.getvalue())


def edit_tape(directory: Path, kind: str, change: Callable[[dict[str, Any]], None]) -> None:
    """Change the middle line of a kind."""
    path = tape_path(directory)
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    found = [line for line in lines if line["kind"] == kind and line.get("merged") != []]
    assert found, f"the run has no {kind}"
    change(found[len(found) // 2])
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


def flip_byte(path: Path, at: int = -5) -> None:
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)


def test_it_passes_on_the_run_itself(run: Path) -> None:
    assert audit(run) is None
    told = json.loads((run / "summary.json").read_text())["token_fragments"]
    assert told["overwritten"] > 0
    assert told["merged"] > 0


@pytest.mark.slow
def test_it_passes_on_a_quantized_run_with_shards(tmp_path: Path) -> None:
    directory = tmp_path / "run"
    more = ("--set", "bits=1", "--set", "shards=2")
    command = [sys.executable, "-m", "atoll", "run", "--learners", "3", "--steps", "48", "--run", str(directory)]
    subprocess.run([*command, "--keep-contributions", "--quiet", *more, str(SCRIPT)], check=True, timeout=240)
    assert audit(directory) is None


def test_a_run_without_contributions_cannot_be_audited__status_2(copy: Path) -> None:
    for slot in (copy / "contributions").glob("slot-*"):
        shutil.rmtree(slot)
    done = command(copy)
    assert done.returncode == 2
    assert "ran without --keep-contributions" in done.stdout


def test_a_run_that_was_stopped_before_its_first_slot_has_nothing_to_audit__status_2(copy: Path) -> None:
    path = tape_path(copy)
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    first = next(index for index, line in enumerate(lines) if line["kind"] == "startline")
    over = {"i": first - 1, "kind": "phaseline", "now_ns": 1, "phase": "over", "slot": 0, "reason": ["stopped", ""]}
    ended = {**lines[-2], "i": first}
    path.write_text("".join(json.dumps(line) + "\n" for line in [*lines[:first], over, ended]))
    done = command(copy)
    assert done.returncode == 2
    assert "it was stopped before its first slot, and nothing was merged" in done.stdout


def test_a_run_that_broke_off_cannot_be_audited__status_2__but_a_tape_without_its_end_is_a_failure(copy: Path) -> None:
    path = tape_path(copy)
    lines = path.read_text().splitlines(keepends=True)
    end = next(i for i, line in enumerate(lines) if '"draining"' in line)
    path.write_text("".join(lines[:end]))
    done = command(copy)
    assert (done.returncode, done.stderr) == (1, "audit: FAILED: the run did not come to its finish\n")
    (copy / "summary.json").unlink()
    done = command(copy)
    assert done.returncode == 2
    assert "the run broke off, or goes on: only one that came to its finish can be audited" in done.stdout


def test_a_run_with_a_new_recipe_cannot_be_audited__status_2(copy: Path) -> None:
    assert main(["resume", str(copy), "--new-recipe", "--steps", "128", "--yes"]) == 0
    done = command(copy)
    assert done.returncode == 2
    assert "cannot follow a new recipe" in done.stdout


@pytest.mark.parametrize("damage", [b"", b"garbage", None])
@pytest.mark.parametrize("name", ["model/model.safetensors", "model/manifest.json"])
def test_a_file_that_is_none__is_one_line(copy: Path, name: str, damage: bytes | None) -> None:
    path = copy / name
    path.write_bytes(path.read_bytes()[:200] if damage is None else damage)
    done = command(copy)
    assert done.returncode in (1, 2)
    assert "Traceback" not in done.stderr
    assert len((done.stdout + done.stderr).splitlines()) == 1


@pytest.mark.slow
def test_a_sharded_model(copy: Path, monkeypatch) -> None:
    monkeypatch.setattr("atoll.storage.models.model_writer.FILE_BYTES_MAX", 64)
    MergedReader(copy).export()
    assert audit(copy) is None
    flip_byte(max(copy.glob("model/model-*.safetensors")))
    assert "model/" in audit(copy)


def test_settings_that_are_not_those_of_the_tape(copy: Path) -> None:
    path = copy / "run.toml"
    path.write_text(path.read_text().replace("outer_momentum = -1.0", "outer_momentum = 0.25"))
    assert audit(copy) == "run.toml is not what the run began with, which is on the tape"


def test_it_imports_nothing_of_atoll() -> None:
    text = "".join(path.read_text() for path in (ROOT / "tools" / "audit").glob("*.py"))
    assert "import torch" in text
    assert "import atoll" not in text
    assert "from atoll" not in text


@pytest.mark.parametrize(
    ("kind", "field"),
    [
        ("reportline", "steps"),
        ("reportline", "tokens"),
        ("reportline", "clock"),
        ("reportline", "loss_sum"),
        ("quorumline", "slot"),
        ("quorumline", "needed"),
        ("quorumline", "ready"),
        ("closedline", "ready"),
        ("slotline", "slot"),
        ("slotline", "fragment"),
        ("sessionendline", "steps"),
        ("sessionendline", "tokens"),
        ("sessionendline", "session"),
        ("sessionendline", "step_ns_max"),
    ],
)
def test_it_fails_on_a_changed_counter(copy: Path, kind: str, field: str) -> None:
    step = 10**9 if field in ("loss_sum", "step_ns_max") else 1

    def change(line: dict[str, Any]) -> None:
        line[field] = [line[field][0], line[field][1] + 1] if field == "session" else line[field] + step

    edit_tape(copy, kind, change)
    assert audit(copy) is not None


@pytest.mark.parametrize("field", ["merged", "overwritten", "lost"])
def test_it_fails_on_a_changed_book(copy: Path, field: str) -> None:
    edit_tape(copy, "sessionendline", lambda line: line[field].__setitem__(0, line[field][0] + 1))
    assert audit(copy) is not None


@pytest.mark.parametrize("field", ["base", "version"])
def test_it_fails_on_a_changed_version(copy: Path, field: str) -> None:
    edit_tape(copy, "slotline", lambda line: line[field].__setitem__(1, line[field][1] + 1))
    assert audit(copy) is not None


@pytest.mark.parametrize(
    "field", ["seq", "anchor", "c_steps", "c_tokens", "own_step", "weight", "clip", "data_weight", "hash", "norm"]
)
def test_it_fails_on_a_changed_contribution_of_the_tape(copy: Path, field: str) -> None:
    def change(line: dict[str, Any]) -> None:
        row = line["merged"][-1]
        if field == "seq":
            row["id"][2] += 1
        elif field == "anchor":
            row["anchor"][1] += 1
        else:
            row[field] = "0" * 32 if field == "hash" else row[field] + 1

    edit_tape(copy, "slotline", change)
    assert audit(copy) is not None


def test_it_fails_on_a_changed_hash(copy: Path) -> None:
    edit_tape(copy, "slotline", lambda line: line.update(update_hash="f" * 32))
    assert audit(copy) is not None


@pytest.mark.parametrize("mistake", ["a wrong weight", "a dropped contribution", "another power"])
def test_the_tolerance_of_orthogonalization__hides_no_mistake(
    run: Path, monkeypatch: pytest.MonkeyPatch, mistake: str
) -> None:
    """The bands must show it by themselves, without the tensors that are compared bit for bit."""
    found = Run(run)
    merge = fragment.merge

    def mistaken(deltas, weights, *more):
        factor = {"a wrong weight": 1.1, "a dropped contribution": 0.0, "another power": 1.0}[mistake]
        return merge(deltas, [weights[0] * (factor if len(deltas) > 1 else 1), *weights[1:]], *more)

    found.settings["spectral_power"] -= 0.05 * (mistake == "another power")
    monkeypatch.setattr(fragment, "merge", mistaken)
    with pytest.raises(DiffersError, match=r"the band at \d+ is off"):
        redo_merges(found)


@pytest.mark.slow
def test_it_fails_on_every_single_contribution_that_is_altered(run: Path, tmp_path: Path) -> None:
    target = tmp_path / "copy"
    shutil.copytree(run, target)
    kept = sorted((target / "contributions").rglob("*.safetensors"))
    tape = tape_path(run).read_text()
    for path in kept:
        name, generation, seq = path.stem.rsplit("-", 2) if path.stem.startswith("l") else ("", "", "")
        if name and not re.search(rf'"id":\[\["{name}",{generation}\],\d+,{seq}\],"anchor"', tape):
            continue
        flip_byte(path)
        with pytest.raises(DiffersError):
            redo_merges(Run(target))
        flip_byte(path)
    assert audit(target) is None
    assert len(kept) > 20


@pytest.mark.slow
def test_it_checks_the_join_between_two_terms(tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = [sys.executable, "-m", "atoll", "run", "--learners", "2", "--steps", "2400", "--run", str(run)]
    with subprocess.Popen([*words, "--keep-contributions", "--quiet", str(SCRIPT)]) as launcher:
        wait_for(lambda: (run / "tape").exists() and len(merged_slots(run)) >= 8, "8 merges", of=launcher)
        os.kill(pids_of(run)["syncer"], signal.SIGKILL)
    assert (launcher.returncode, audit(run)) == (0, None)

    def fails(kind: str, change: Callable[[dict[str, Any]], None]) -> str:
        found = Run(run)
        change([line for line in found.heads + found.lines if line["kind"] == kind][-1])
        with pytest.raises(DiffersError) as caught:
            redo_merges(found)
        return str(caught.value)

    assert "does not continue term 1" in fails("headline", lambda x: x["committed"][0]["versions"].pop())
    assert "which it never had" in fails("recoveredline", lambda x: x.update(source=[9, 9]))
    assert "does not continue with" in fails("recoveredline", lambda x: x["continues"].__setitem__(2, "f" * 32))
    assert "not reported" in fails("recoveredline", lambda x: x.update(undone_merges=x["undone_merges"] + 1))
    unrecovered = fails("recoveredline", lambda x: x.update(kind="noticeline"))
    assert "before its fragment is recovered" in unrecovered or "starts from version" in unrecovered


@pytest.mark.slow
def test_it_passes_on_a_run_that_adopts_one_model_after_an_outage(tmp_path: Path) -> None:
    run = tmp_path / "run"
    words = [sys.executable, "-m", "atoll", "run", "--learners", "2", "--steps", "4800", "--run", str(run)]

    def fewest_steps() -> int:
        return min(file.read_bytes().count(b'"step"') for file in (run / "steps").iterdir())

    with subprocess.Popen([*words, "--keep-contributions", "--quiet", str(SCRIPT)]) as launcher:
        wait_for(lambda: (run / "tape").exists() and len(merged_slots(run)) >= 8, "8 merges", of=launcher)
        os.kill(syncer := pids_of(run)["syncer"], signal.SIGSTOP)
        before = fewest_steps()
        wait_for(lambda: fewest_steps() > before + APART_STEPS + 100, "a long outage", of=launcher)
        os.kill(syncer, signal.SIGCONT)
    assert (launcher.returncode, audit(run)) == (0, None)
    assert any(line["adopted"] for line in Run(run).of_kind("slotline"))


def test_it_fails_on_a_changed_model(copy: Path) -> None:
    flip_byte(copy / "model/model.safetensors")
    assert audit(copy) is not None


def test_it_fails_on_a_step_log_that_says_otherwise(copy: Path) -> None:
    path = next((copy / "steps").glob("l1-*.jsonl"))
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    rows[4]["tokens"] += 1
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert audit(copy) is not None


def said(directory: Path) -> str:
    """The last words of an audit that finds all equal."""
    done = run_audit(directory)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_without_step_logs_it_says_what_it_cannot_check(copy: Path) -> None:
    assert "audit: all equal: " in said(copy)
    gone = sorted((copy / "steps").glob("l1-*.jsonl"))
    for path in gone:
        path.unlink()
    some = said(copy)
    assert "audit: equal as far as it was logged: " in some
    assert f"taken as reported: steps, tokens and losses of {', '.join(path.stem for path in gone)};" in some
    shutil.rmtree(copy / "steps")
    assert "l1-" in said(copy)
    assert "l2-" in said(copy)


@pytest.mark.parametrize(
    ("kind", "field"),
    [
        ("reportline", "steps"),
        ("reportline", "clock"),
        ("reportline", "tokens"),
        ("sessionendline", "tokens"),
        ("closedline", "ready"),
        ("slotline", "update_hash"),
    ],
)
def test_without_step_logs_it_checks_the_rest(copy: Path, kind: str, field: str) -> None:
    shutil.rmtree(copy / "steps")
    assert audit(copy) is None
    far = "f" * 32 if field == "update_hash" else None
    edit_tape(copy, kind, lambda line: line.update({field: far or line[field] + 10**6}))
    assert audit(copy) is not None


@pytest.mark.parametrize("whole", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_it_counts_every_clock_again__worlds_in_which_anything_goes_wrong(tmp_path: Path, whole: bool) -> None:
    """Seed 45, 115 and 142: the syncer stands still while a session is granted that is no member yet."""
    audited = 0
    deaths = [seed for seed in range(90) if sum(f.kind == "syncer dies" for f in draw(seed).faults) > 1]
    for seed in {*range(12), 45, 115, 142, *deaths} if whole else (0, 1, 45):
        outcome, world = watched(draw(seed))
        assert world is not None, outcome
        made = Run(write_tape(tmp_path / str(seed), tape_of(world)))
        audited += check_pace(made)
        view = RunView()
        for record in tape_of(world):
            view.feed(record)
        compare(recounted_participation(made), participation(view))
    assert audited > 100


def test_a_torn_last_line_is_none(copy: Path) -> None:
    with tape_path(copy).open("a") as tape:
        tape.write('{"i":9999,"kind":"noti')
    assert audit(copy) is None


def test_it_fails_on_a_missing_line(copy: Path) -> None:
    path = tape_path(copy)
    lines = path.read_text().splitlines()
    del lines[len(lines) // 2]
    path.write_text("\n".join(lines) + "\n")
    assert audit(copy) is not None


def figures(summary: dict[str, Any], prefix: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    rows: list[tuple[str, ...]] = []
    for name, value in summary.items():
        if isinstance(value, dict):
            rows += figures(value, (*prefix, name))
        elif isinstance(value, int | float):
            rows.append((*prefix, name))
    return rows


def test_it_fails_on_every_figure_of_the_summary_that_the_issue_names(run: Path) -> None:
    summary = json.loads((run / "summary.json").read_text())
    recounted = recount(Run(run))
    names = ("learners", "seed", "slots", "steps", "wall_s", "tokens", "token_fragments", "tokens_per_s", "yield")
    names += ("blocked_s", "step_max_s", "training_uptime", "merge_uptime", "train_loss")
    paths = figures({name: summary[name] for name in names})
    paths += [("participation", "mean"), ("participation", "lowest_fragment", "value")]
    paths += [("participation", "lowest_learner", "value")]
    compare(recounted, summary)
    for path in paths:
        changed = json.loads(json.dumps(summary))
        place = changed
        for name in path[:-1]:
            place = place[name]
        place[path[-1]] += 1
        with pytest.raises(DiffersError):
            compare(recounted, changed)
    assert len(paths) > 20
