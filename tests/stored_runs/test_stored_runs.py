"""This version continues the runs that earlier versions have stored, and cuts models as they did."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import pytest

from atoll.errors import RunError
from atoll.protocol.sites import site_token
from atoll.storage.directory import run_directory
from atoll.storage.directory.site_tickets import digest_of
from atoll.storage.tape.records import ReopenedLine
from atoll.syncer.serving.credentials import Credentials, new_certificate, new_token, write_ticket
from atoll.syncer.workers.placement import shard_count
from atoll.tensors.layout import fragments_of, make_layout
from atoll.tensors.shard_parts import hash_of_cut
from atoll.testing.ports import free_port
from benchmarks.speed.rehearsal.jobs import MODELS, tensors_of
from tests.support.real_runs import assert_nothing_counts_twice, lines_of
from tests.support.record_runs import READ_LOG, SCRIPT, SITES, read_steps

VERSIONS = sorted(Path(__file__).parent.glob("[0-9]*"))
each_version = pytest.mark.parametrize("version", VERSIONS, ids=lambda path: path.name)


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
    assert json.loads((folder / "run/layout.json").read_text())["cut"]
    summary = json.loads((folder / "run/summary.json").read_text())
    assert summary["phase"] == "over"
    return summary


@each_version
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


@each_version
def test_killed_run__finishes_from_its_checkpoint(version: Path, start_atoll, tmp_path: Path) -> None:
    shutil.copytree(version / "killed", tmp_path, dirs_exist_ok=True)
    address = f"127.0.0.1:{free_port()}"
    add_credentials(tmp_path / "run", address)
    syncer = start_atoll("syncer", "--run", "run", "--listen", address)
    site = start_atoll("run", SCRIPT, "rows", "new.txt", ATOLL_JOIN="./run", ATOLL_NAME="a")
    for process in (site, syncer):
        output, _ = process.communicate()
        assert process.returncode == 0, output
    assert check_finished(tmp_path)["steps"] == pytest.approx(240, abs=8)
    [reopened] = lines_of(tmp_path / "run", ReopenedLine)
    _, old_rows = read_steps(tmp_path / READ_LOG)
    _, new_rows = read_steps(tmp_path / "new.txt")
    saved_rows = old_rows[: int(reopened.ended_tokens)]
    assert saved_rows
    assert not set(saved_rows) & set(new_rows)


def test_cut_of_8b__stays_as_in_0_9() -> None:
    """If this fails, stored runs can no longer be read. Keep the old cut for them."""
    tensors = tensors_of(MODELS["8B"])
    shards = shard_count(sum(tensor.size for tensor in tensors), machines=1)
    fragments = fragments_of(tensors, 24, shards)
    assert (fragments, shards) == (6, 32)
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
