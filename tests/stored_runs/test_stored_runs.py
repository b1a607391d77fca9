"""This version continues the runs that earlier versions have stored, and cuts models as they did."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import pytest
import torch
from torch.utils.data import DataLoader

from atoll.cli.main import main
from atoll.control.rollback import checkpoints_of, name_of
from atoll.control.stored_run import StoredRun
from atoll.errors import DataKindError, RunError
from atoll.protocol.sites import site_token
from atoll.storage.directory import run_directory
from atoll.storage.directory.site_tickets import digest_of
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import ReopenedLine, SourceLine
from atoll.syncer.serving.credentials import Credentials, new_certificate, new_token, write_ticket
from atoll.syncer.workers.placement import shard_count
from atoll.tensors.layout import make_layout
from atoll.tensors.shard_parts import hash_of_cut
from atoll.testing.ports import free_port
from benchmarks.speed.rehearsal.jobs import MODELS, tensors_of
from tests.support.data_fleet import Fleet, Site
from tests.support.real_runs import assert_nothing_counts_twice, lines_of
from tests.support.record_runs import LOOP, READ_LOG, SCRIPT, SITES, STREAM, read_positions, read_steps
from tests.support.source_kinds import Numbers

VERSIONS = sorted(Path(__file__).parent.glob("[0-9]*"), key=lambda path: int(path.name.partition(".")[2]))
VERSIONS_SINCE_0_12 = VERSIONS[3:]
UNMERGED_ROWS = 160
"""Most rows that a site trains after its last merge, at a pause and at the end together."""


def each_version_with(name: str):
    """Training takes long. The default suite continues only the oldest run of a kind, which needs every migration."""
    oldest, *newer = (path for path in VERSIONS if (path / name).exists())
    slow_ones = [pytest.param(path, id=path.name, marks=pytest.mark.slow) for path in newer]
    return pytest.mark.parametrize("version", [pytest.param(oldest, id=oldest.name), *slow_ones])


def add_credentials(run: Path, address: str) -> dict[str, str]:
    """Give a stored run new secrets, without changing the form of its files. Return the ticket of each site."""
    owner = write_ticket(run, run_directory.owner_of(run), address, Credentials(new_token(), new_certificate()))
    tickets = {}
    for file in run.glob("sites/*.json"):
        token = site_token(file.stem, new_token())
        file.write_text(json.dumps(json.loads(file.read_text()) | {"digest": digest_of(token)}))
        tickets[file.stem] = str(replace(owner, token=token))
    return tickets


def check_finished(folder: Path) -> dict:
    """Check that the run has gone on from its trained model to its end, and return its summary."""
    old_losses, _ = read_steps(folder / READ_LOG)
    new_losses, _ = read_steps(folder / "new.txt")
    assert fmean(new_losses[:4]) < 0.6 * fmean(old_losses[:4])
    assert_nothing_counts_twice(folder / "run")
    is_from_0_9 = "adopt" not in run_directory.read_settings(folder / "run")
    assert is_from_0_9 or json.loads((folder / "run/layout.json").read_text())["cut"]
    summary = json.loads((folder / "run/summary.json").read_text())
    assert summary["phase"] == "over"
    return summary


@pytest.fixture
def finish(start_atoll, tmp_path: Path):
    """A function that trains the run in `tmp_path` to its end with one site, and returns its summary."""

    def finish_with(*command: str, **environ: str) -> dict:
        address = f"127.0.0.1:{free_port()}"
        add_credentials(tmp_path / "run", address)
        syncer = start_atoll("syncer", "--run", "run", "--listen", address)
        site = start_atoll("run", *command, "new.txt", ATOLL_JOIN="./run", ATOLL_NAME="a", **environ)
        for process in (site, syncer):
            output, _ = process.communicate()
            assert process.returncode == 0, output
        return check_finished(tmp_path)

    return finish_with


def check_loop(folder: Path, summary: dict, *, progress: float, tokens: int, batch: int) -> list[dict]:
    """Check that stored_loop.py has trained its recipe from `progress` to the end, and return its new positions."""
    positions = read_positions(folder / "new.txt")
    _, new_rows = read_steps(folder / "new.txt")
    assert positions[0]["progress"] == pytest.approx(progress, abs=0.03)
    assert len(new_rows) == batch * len(positions)
    assert len(new_rows) == pytest.approx((1 - progress) * tokens, abs=0.1 * tokens)
    assert (summary["recipe"]["tokens"], summary["recipe"]["batch_tokens"]) == (tokens, batch)
    assert summary["recipe"]["trained_tokens"] == pytest.approx(tokens, rel=0.05)
    return positions


def repeated_rows(folder: Path) -> set[str]:
    _, old_rows = read_steps(folder / READ_LOG)
    _, new_rows = read_steps(folder / "new.txt")
    return set(old_rows) & set(new_rows)


@each_version_with("paused")
def test_paused_run__finishes_with_its_sites(version: Path, start_atoll, start_python, tmp_path: Path) -> None:
    shutil.copytree(version / "paused", tmp_path, dirs_exist_ok=True)
    address = f"127.0.0.1:{free_port()}"
    tickets = add_credentials(tmp_path / "run", address)
    syncer = start_atoll("syncer", "--run", "run", "--listen", address, "--service")  # One site may start late.
    sites = [start_python(SCRIPT, "files", "new.txt", ATOLL_JOIN=tickets[site], ATOLL_NAME="a") for site in SITES]
    for process in sites:
        output, _ = process.communicate()
        assert process.returncode == 0, output
    assert any("is over; its model" in line for line in syncer.stdout)
    assert check_finished(tmp_path)["tokens"]["merged"] == pytest.approx(3200, rel=0.1)
    _, old_batches = read_steps(tmp_path / READ_LOG)
    _, new_batches = read_steps(tmp_path / "new.txt")
    assert len(set(old_batches) & set(new_batches)) <= 20 * len(SITES), "only each site's last two files may repeat"


@each_version_with("killed")
def test_killed_run__finishes_from_its_checkpoint(version: Path, finish, tmp_path: Path) -> None:
    shutil.copytree(version / "killed", tmp_path, dirs_exist_ok=True)
    assert finish(SCRIPT, "rows")["steps"] == pytest.approx(240, abs=8)
    [reopened] = lines_of(tmp_path / "run", ReopenedLine)
    _, old_rows = read_steps(tmp_path / READ_LOG)
    _, new_rows = read_steps(tmp_path / "new.txt")
    saved_rows = old_rows[: int(reopened.ended_tokens)]
    assert saved_rows
    assert not set(saved_rows) & set(new_rows)


@each_version_with("epochs")
def test_run_by_epochs__reads_each_row_three_times(version: Path, finish, tmp_path: Path) -> None:
    shutil.copytree(version / "epochs", tmp_path, dirs_exist_ok=True)
    finish(SCRIPT, "epochs")
    _, old_rows = read_steps(tmp_path / READ_LOG)
    _, new_rows = read_steps(tmp_path / "new.txt")
    readings = Counter(old_rows + new_rows)
    assert len(readings) == 640
    assert min(readings.values()) >= 3
    assert readings.total() <= 3 * 640 + UNMERGED_ROWS


@each_version_with("rolled_back")
def test_run_that_was_rolled_back__keeps_its_changes(version: Path, finish, tmp_path: Path) -> None:
    shutil.copytree(version / "rolled_back", tmp_path, dirs_exist_ok=True)
    assert "undo" in map(name_of, checkpoints_of(tmp_path / "run"))
    finish(SCRIPT, "rows")
    run = StoredRun(tmp_path / "run")
    assert (run.plan().length.steps, run.config().lr_scale) == (240, 0.5)
    assert not set(read_steps(tmp_path / READ_LOG)[1][:400]) & set(read_steps(tmp_path / "new.txt")[1])


@each_version_with("two_stages")
def test_run_with_two_stages__finishes_the_second(version: Path, finish, tmp_path: Path) -> None:
    shutil.copytree(version / "two_stages", tmp_path, dirs_exist_ok=True)
    [checkpoint] = tmp_path.glob("checkpoints/**/*.pt")
    stored_adam_steps = torch.load(checkpoint)["state"][0]["step"]
    summary = finish(LOOP, "200", "16")
    positions = check_loop(tmp_path, summary, progress=0.58, tokens=3200, batch=16)
    assert {step["lr_factor"] for step in positions} == {0.5}
    assert positions[0]["adam"] == stored_adam_steps
    assert len(repeated_rows(tmp_path)) <= UNMERGED_ROWS


@each_version_with("two_stages")
def test_run_with_two_stages__rolls_back_to_the_first(version: Path, finish, tmp_path: Path) -> None:
    shutil.copytree(version / "two_stages", tmp_path, dirs_exist_ok=True)
    run = tmp_path / "run"
    first_stage_checkpoint = checkpoints_of(run)[1]
    assert 0.1 <= first_stage_checkpoint.progress <= 0.2
    assert main(["rollback", str(run), "--to", str(first_stage_checkpoint.slot)]) == 0
    summary = finish(LOOP, "400", "8")
    positions = check_loop(tmp_path, summary, progress=first_stage_checkpoint.progress, tokens=3200, batch=8)
    assert positions[0]["adam"] == 0
    assert positions[-1]["lr_factor"] == 0.5


@each_version_with("new_fork")
def test_new_fork__finishes_its_parents_recipe(version: Path, finish, tmp_path: Path) -> None:
    shutil.copytree(version / "new_fork", tmp_path, dirs_exist_ok=True)
    summary = finish(LOOP, "400", "8")
    check_loop(tmp_path, summary, progress=0.3, tokens=3200, batch=8)
    assert len(repeated_rows(tmp_path)) <= UNMERGED_ROWS


@each_version_with("trained_fork")
@pytest.mark.parametrize("asks_for_folders", [False, True])
def test_trained_fork__finishes_its_own_recipe__above_its_checkpoints(
    version: Path, finish, tmp_path: Path, asks_for_folders: bool
) -> None:
    shutil.copytree(version / "trained_fork", tmp_path, dirs_exist_ok=True)
    [checkpoint] = tmp_path.glob("checkpoints/**/*.pt")
    summary = finish(LOOP, "300", "8", ASKS_FOR_FOLDERS="1" if asks_for_folders else "")
    positions = check_loop(tmp_path, summary, progress=0.59, tokens=2400, batch=8)
    assert positions[0]["adam"] >= 50
    assert positions[0]["number"] >= int(checkpoint.stem)
    assert checkpoint.exists() == asks_for_folders, "the loop deletes older checkpoints only where it saves"
    assert len(repeated_rows(tmp_path)) <= UNMERGED_ROWS


@each_version_with("stream_files")
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("rows", ("--divide-by", "rows")),
        pytest.param("seed", ("--divide-by", "seed"), marks=pytest.mark.slow),
        pytest.param("batches", (), marks=pytest.mark.slow),
        pytest.param("files", (), marks=pytest.mark.slow),
    ],
)
def test_run_over_a_stream__keeps_its_position(
    version: Path, kind: str, options: tuple[str, ...], finish, tmp_path: Path
) -> None:
    shutil.copytree(version / f"stream_{kind}", tmp_path, dirs_exist_ok=True)
    assert finish(*options, STREAM, kind)["steps"] == pytest.approx(240, abs=8)
    assert len(repeated_rows(tmp_path)) <= 4 * 8, "only the steps after the last report may repeat"


@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS_SINCE_0_12, ids=lambda path: path.name)
def test_stream_that_changes_with_each_start__keeps_its_position(version: Path, finish, tmp_path: Path) -> None:
    """Version 0.11 started such a stream several times, so no later start has the order that it trained."""
    shutil.copytree(version / "stream_one_way", tmp_path, dirs_exist_ok=True)
    assert finish(STREAM, "one_way")["steps"] == pytest.approx(240, abs=8)
    assert len(repeated_rows(tmp_path)) <= 4 * 8, "only the steps after the last report may repeat"


def stored_fleet(version: Path, kind: str) -> Fleet:
    """Return a run in virtual time that has the data of a stored run."""
    fleet = Fleet()
    ledger = DataLedger()
    for entry in read_tape(version / f"stream_{kind}/run/tape"):
        if entry.record is not None:
            ledger.feed(entry.record)
    fleet.bench.core._ctx.data = DataLedger(ledger.released()._replace(catalog=ledger.state().catalog))
    return fleet


@each_version_with("stream_rows")
@pytest.mark.parametrize("kind", ["rows", "seed"])
def test_run_with_a_shortcut__refuses_a_site_without_it__and_names_it(version: Path, kind: str) -> None:
    with pytest.raises(DataKindError, match=f"--divide-by {kind}"):
        Site(stored_fleet(version, kind), lambda: DataLoader(Numbers(), 8)).step()


@pytest.mark.parametrize("was_confirmed", [False, True])
def test_stream_that_version_0_11_started_several_times__continues_at_its_batch_number(was_confirmed: bool) -> None:
    fleet = stored_fleet(Path(__file__).parent / "0.11", "one_way")
    context = fleet.bench.core._ctx
    [source] = context.data.datasets()
    context.write(SourceLine(0, source._replace(layout=source.layout._replace(is_one_way=not was_confirmed))))
    assert Site(fleet, lambda: DataLoader(Numbers(), 8)).rows()[0] == pytest.approx(120 * 8, abs=4 * 8)
    with pytest.raises(DataKindError, match="begins with other batches"):
        Site(fleet, lambda: DataLoader(Numbers(first=10**6), 8)).step()


@pytest.mark.parametrize(
    "stored", sorted(Path(__file__).parent.glob("*/*/run")), ids=lambda path: "/".join(path.parts[-3:-1])
)
def test_commands__read_a_run_that_no_syncer_has_continued(stored: Path, tmp_path: Path) -> None:
    run = str(shutil.copytree(stored, tmp_path / "run"))
    assert main(["status", run]) == 0
    assert main(["export", run, "--to", str(tmp_path / "model")]) == 0
    assert main(["rollback", run]) == 0
    assert main(["fork", run, str(tmp_path / "fork")]) == 0


def test_cut_of_8b__stays_as_in_0_9() -> None:
    """If this fails, stored runs can no longer be read. Keep the old cut for them."""
    tensors = tensors_of(MODELS["8B"])
    shards = shard_count(sum(tensor.size for tensor in tensors), machines=1)
    fragments = 6  # A run stores this number, so a new default does not matter.
    assert shards == 32
    cut = hash_of_cut(make_layout(tensors, fragments), shards)
    assert cut == "c8ce749e360b2fcb7148cb4a9c5929526e64c8b364df26df52c80a38b91f42cc"


def test_another_cut__is_refused__even_if_all_sizes_match(tmp_path: Path, monkeypatch) -> None:
    layout = run_directory.read_layout(VERSIONS[0] / "paused/run")
    run_directory.open_rundir(tmp_path, "r").write_layout(layout, shards=2)
    assert run_directory.read_layout(tmp_path) == layout
    swapped = replace(layout, fragments=layout.fragments[::-1])
    assert swapped.fragment_sizes == layout.fragment_sizes
    monkeypatch.setattr(run_directory, "make_layout", lambda *_: swapped)
    with pytest.raises(RunError, match="other fragments or shards"):
        run_directory.read_layout(tmp_path)
