"""Two real sites never train on the same rows of a stream, or else one of them is stopped."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
import torch

from atoll.cli.main import main
from atoll.control.rollback import checkpoints_of
from atoll.monitor.view.reader import fold_run
from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST
from tests.support.paths import SCRIPTS

CHUNK_ROWS = 25
ROWS = 2000
BLOCK_TOKENS = 8
OTHER_SOURCE = 10**6
SHARDED_STREAM = str(SCRIPTS / "sharded_stream.py")


def train(start_atoll, folder: Path, kind: str, *launcher: str, by: str = "") -> tuple[int, str, dict[str, list[int]]]:
    """Return the exit status, the output, and the rows of each rank."""
    script = (*(launcher or [sys.executable]), str(SCRIPTS / "streams.py"), kind, str(folder))
    options = ("--run", "run", "--listen", "127.0.0.1:0", "--learners", "2", *(["--divide-by", by] if by else []))
    run = start_atoll("run", *options, "--", *script, LITDATA_DISABLE_VERSION_CHECK="1", LITDATA_CACHE_DIR=str(folder))
    output, _ = run.communicate(timeout=250)
    return run.returncode, output, rows_in(folder)


def rows_in(folder: Path) -> dict[str, list[int]]:
    return {
        file.stem: [row for line in file.read_text().split("\n")[:-1] for row in json.loads(line)]
        for file in folder.glob("*.rows")
    }


def assert_disjoint(rows: dict[str, list[int]], ranks: int) -> list[int]:
    assert len(rows) == ranks
    assert min(map(len, rows.values())) >= 100
    everything = [row for own in rows.values() for row in own]
    assert len(set(everything)) >= 0.99 * len(everything)
    return everything


def test_a_site_that_repeats_anothers_batches__is_stopped__with_the_remedy(start_atoll, tmp_path: Path) -> None:
    status, output, rows = train(start_atoll, tmp_path, "undivided")
    assert status == 1, output
    assert "trains on the same batches as learner" in output
    assert "learner.data_seed" in output
    assert "restarting it" not in output
    fewer, more = sorted(map(len, rows.values()))
    assert fewer < 200 < 400 <= more
    assert "stopped, because it trained on the same batches" in (tmp_path / "run/summary.json").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ignored", "seeded"])
def test_sites_of_two_ranks__divide_a_stream_by_batches__or_by_seed(start_atoll, tmp_path: Path, kind: str) -> None:
    by = "seed" if kind == "seeded" else "batches"
    status, output, rows = train(start_atoll, tmp_path, kind, *TORCHRUN, "--nproc-per-node", "2", by=by)
    assert status == 0, output
    assert_disjoint(rows, ranks=4)
    assert f"the sites divide this stream by {by}" in (tmp_path / "run/logs/l1.log").read_text()


def test_a_site_with_other_ranks__waits__and_the_remedy_works(start_atoll, tmp_path: Path) -> None:
    def start_site(name: str, *launcher: str):
        return start_atoll("run", "--", *launcher, SHARDED_STREAM, ATOLL_JOIN="./run", ATOLL_NAME=name)

    two_ranks = (*TORCHRUN, "--nproc-per-node", "2")
    (tmp_path / "hold").touch()
    syncer = start_atoll("syncer", "--run", "run", "--listen", "127.0.0.1:0")
    wait_for((tmp_path / "run/ticket").exists, "the syncer", of=syncer)
    first = start_site("a", *two_ranks)
    wait_for((tmp_path / "a.1.rows").exists, "the first step", of=first, deadline_s=120)
    refused = start_site("b", sys.executable)
    waiting = next(line for line in refused.stdout if "b waits: " in line)
    assert "with ranks=1 and batch_size=4, but the run with ranks=2" in waiting
    refused.terminate()
    refused.communicate(timeout=120)
    assert not (tmp_path / "b.0.rows").exists()

    second = start_site("b", *two_ranks)
    wait_for((tmp_path / "b.1.rows").exists, "the second site", of=second, deadline_s=120)
    (tmp_path / "hold").unlink()
    output, _ = second.communicate(timeout=120)
    assert second.returncode == 0, output
    assert_disjoint(rows_in(tmp_path), ranks=4)


def test_a_script_that_restores_its_loader__is_refused__with_the_remedy(start_atoll, tmp_path: Path) -> None:
    options = ("--run", "run", "--listen", "127.0.0.1:0", "--learners", "2")
    run = start_atoll("run", *options, "--", sys.executable, SHARDED_STREAM, "crash")
    output, _ = run.communicate(timeout=250)
    assert "do not restore the loader's position" in output
    [refusal] = fold_run(tmp_path / "run").alerts.refusals.values()
    assert refusal.has_other_data
    rows = [row for own in rows_in(tmp_path).values() for row in own]
    assert len(set(rows)) == len(rows)


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_rollback__restarts_the_script__which_reads_the_undone_batches_again(
    start_atoll, tmp_path: Path, ranks
) -> None:
    def trained() -> list[int]:
        return rows_in(tmp_path).get("l1.0", [])

    run = tmp_path / "run"
    launcher = (*TORCHRUN, "--nproc-per-node", "2") if ranks > 1 else (sys.executable,)
    script = (*launcher, str(SCRIPTS / "streams.py"), "ignored", str(tmp_path))
    process = start_atoll("run", "--run", "run", "--steps", "100000", *FAST, "--", *script)
    wait_for(lambda: len(trained()) > 400 and len(checkpoints_of(run)) > 1, "a checkpoint", of=process, deadline_s=120)
    slot = checkpoints_of(run)[-1].slot
    saved = len(trained())
    wait_for(lambda: len(trained()) > saved + 200, "later steps", of=process)
    assert main(["pause", str(run)]) == 0
    before = trained()
    assert main(["rollback", str(run), "--to", str(slot)]) == 0
    assert main(["resume", str(run)]) == 0
    wait_for(
        lambda: set(before[saved:]) <= set(trained()[len(before) :]), "the undone rows", of=process, deadline_s=120
    )
    assert main(["stop", str(run)]) == 0
    output, _ = process.communicate(timeout=120)
    assert process.returncode == 0, output
    assert output.count("restarts: the run was rolled back") == 1
    assert "Traceback" not in (run / "logs/l1.log").read_text()


def write_litdata(folder: Path) -> None:
    litdata = pytest.importorskip("litdata")
    from litdata.streaming.cache import Cache

    caches = {
        0: Cache(str(folder / "rows"), chunk_size=CHUNK_ROWS),
        OTHER_SOURCE: Cache(str(folder / "compressed"), chunk_size=CHUNK_ROWS, compression="zstd"),
        1: Cache(str(folder / "tokens"), chunk_size=CHUNK_ROWS * BLOCK_TOKENS, item_loader=litdata.TokensLoader()),
    }
    for first, cache in caches.items():
        for row in range(ROWS):
            cache[row] = torch.full((BLOCK_TOKENS,), first + row)
        cache.done()
        cache.merge()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["litdata", "tokens", "mix", "fabric"])
def test_litdata__is_divided_by_its_chunks(start_atoll, tmp_path: Path, kind: str) -> None:
    write_litdata(tmp_path)
    status, output, rows = train(start_atoll, tmp_path, kind)
    assert status == 0, output
    everything = assert_disjoint(rows, ranks=2)
    chunks = [{(row - (kind == "tokens")) // CHUNK_ROWS for row in own} for own in rows.values()]
    assert not set.intersection(*chunks), "no site has read a chunk of the other"
    other_share = sum(row >= OTHER_SOURCE for row in everything) / len(everything)
    assert other_share == pytest.approx(0.25 if kind == "mix" else 0, abs=0.06)
    assert "independently" not in output
