"""`atoll fork` and `atoll resume --new-recipe` on a stored run with two shards, and a store from a newer version."""

from __future__ import annotations

import json
import os
import shutil
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, contextmanager
from copy import replace
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from obstore.store import MemoryStore
from safetensors.numpy import load_file

from atoll.cli.main import main
from atoll.common.files import bucket
from atoll.common.files.bucket import Location, parse_location
from atoll.control.rollback import checkpoints_of
from atoll.control.stored_run import StoredRun
from atoll.errors import RunError
from atoll.monitor.display.page_data import page_data
from atoll.monitor.view.reader import fold_run
from atoll.protocol.data_messages import ROWS_MAX, Piece
from atoll.storage.checkpoints import fork
from atoll.storage.checkpoints.merged_model import MergedReader
from atoll.storage.checkpoints.reader import copy_checkpoint
from atoll.storage.checkpoints.reopening import Reopening
from atoll.storage.directory.terms import newest_number, take_term
from atoll.storage.tape.data_state import CatalogEntry, DataPlan, DataState, PlannedSource, StoredPosition
from atoll.storage.tape.files import load_past
from atoll.storage.tape.records import TAPE_SCHEMA, ReopenedLine, RunState
from atoll.syncer.persistence.takeover import TermWatch
from atoll.tensors.layout import TensorSpec
from tests.support import fake_run
from tests.support.fake_run import exported, spoil
from tests.support.paths import ROOT

NEW_RECIPE = ("--new-recipe", "--yes")


@pytest.fixture(autouse=True)
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda fd: None)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return Path(shutil.copytree(ROOT / "tests/stored_runs/0.10/paused/run", "run"))


def files_of(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def state_of(run: Location) -> RunState:
    return load_past(run / "tape", 100).snapshot.run_state()


def has_same_model(first: Location, second: Location) -> bool:
    (_, ours), (_, theirs) = (MergedReader(run).read(exported) for run in (first, second))
    return all(np.array_equal(ours[name], theirs[name]) for name in ours)


def outer_momentum(run: Path) -> list[float]:
    """Return the momentum in the checkpoint from which the next syncer starts."""
    folder = run / "checkpoints" / StoredRun(run).ancestors()[-1].name
    return np.concatenate([load_file(file)["momentum"] for file in sorted(folder.iterdir())]).tolist()


@contextmanager
def copies_at_each_write(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Path]]:
    """Collect the states in which `kill -9` could leave a folder."""
    copies: list[Path] = []
    is_copying = False

    def before(real):
        def call(*args, **kwargs):
            nonlocal is_copying
            if folder.exists() and not is_copying:
                is_copying = True
                copies.append(Path(shutil.copytree(folder, f"crash-{len(copies)}")))
                is_copying = False
            return real(*args, **kwargs)

        return call

    with monkeypatch.context() as patch:
        for name in ("write", "link", "replace", "unlink"):
            patch.setattr(os, name, before(getattr(os, name)))
        yield copies


def test_rollback__forgets_the_windows_of_a_stream_after_its_checkpoint(run: Path, monkeypatch) -> None:
    """Otherwise the sites would be refused once the owner has removed the data that caused a spike."""
    windows = tuple((first_batch, (("tokens", b"12345678"),)) for first_batch in (16, 96, 128))
    stream = CatalogEntry(1, bytes(8), rows=ROWS_MAX, windows=windows)
    snapshot = load_past(run / "tape", 1).snapshot
    state = replace(snapshot.run_state(), data=DataState(catalog=(stream,)))
    monkeypatch.setattr(snapshot, "run_state", lambda: state)
    position = StoredPosition(1, free=(Piece(1, 0, 0, 100, ROWS_MAX),))
    target = replace(checkpoints_of(run)[0], data=DataState((position,)))
    lines = Reopening(snapshot, target, StoredRun(run).config(), term=9, now_ns=0).roll_back()
    [reopened] = (line for line in lines if isinstance(line, ReopenedLine))
    assert reopened.data.catalog == (stream._replace(windows=windows[:2]),)


@pytest.mark.parametrize("is_other_stage", [False, True])
def test_rollback__restores_the_planned_data__only_of_another_stage(run: Path, monkeypatch, is_other_stage) -> None:
    old, new = (DataPlan((PlannedSource(number, b"\1", 1.0),)) for number in (1, 2))
    catalog = tuple(CatalogEntry(number, bytes(6), rows=100) for number in (1, 2))
    snapshot = load_past(run / "tape", 1).snapshot
    state = replace(snapshot.run_state(), data=DataState(catalog=catalog, plan=new))
    state = replace(state, plan=replace(state.plan, stage=state.plan.stage + is_other_stage))
    monkeypatch.setattr(snapshot, "run_state", lambda: state)
    target = replace(checkpoints_of(run)[0], data=DataState(plan=old))
    lines = Reopening(snapshot, target, StoredRun(run).config(), term=9, now_ns=0).roll_back()
    assert lines[-1].data.plan == (old if is_other_stage else new)


def test_fork__has_the_position_of_its_checkpoint__and_outlives_its_parent(run: Path, capsys) -> None:
    before = files_of(run)
    assert main(["fork", "run", "fork"]) == 0
    assert files_of(run) == before
    parent = StoredRun(run).config()
    newest = checkpoints_of(run)[-1]
    assert f"it has trained {newest.tokens:,.0f} tokens" in capsys.readouterr().out
    state = state_of(Path("fork"))
    config = StoredRun(Path("fork")).config()
    assert (config.order_id, state.plan.length) == (parent.run_id, state_of(run).plan.length)
    assert config.run_id != parent.run_id
    assert (state.ended_tokens, state.data.positions) == (newest.tokens, newest.data.positions)
    assert state.data.catalog == state_of(run).data.catalog
    assert has_same_model(run, Path("fork"))
    assert not [name for name in ("ticket", "key.pem", "sites", "listening.json") if Path("fork", name).exists()]
    shutil.rmtree(run)
    assert main(["fork", "fork", "grandchild"]) == 0
    grandchild = StoredRun(Path("grandchild")).config()
    assert grandchild.order_id == parent.run_id
    assert (config.parent_run_id, grandchild.parent_run_id) == (parent.run_id, config.run_id)
    capsys.readouterr()
    assert main(["status", "fork"]) == 0
    status = " ".join(capsys.readouterr().out.split())
    assert f"forked from slot {newest.slot}" in status
    assert "Start it with `atoll syncer --run RUN`" in status
    assert "repeat" not in status, "no command has started this run"


def test_fork__holds_only_a_few_fragments_in_memory(monkeypatch) -> None:
    fragments = 32
    fragment_values = 1_000_000
    specs = [TensorSpec(f"t{index}", (fragment_values,), "float32") for index in range(fragments)]
    monkeypatch.setattr(fake_run, "SPECS", specs)
    monkeypatch.setattr(fake_run, "FRAGMENTS", fragments)
    monkeypatch.setattr("atoll.common.files.atomic_files._try_link", lambda source, to: False)
    large = fake_run.FakeRun(Path("large"))
    with closing(large.tape):
        large.begin(last=1)
    tracemalloc.start()
    status = main(["fork", "large", "fork"])
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert status == 0
    assert 4 * fragment_values < peak_bytes < 4 * fragment_values * fragments / 4


def test_fork__of_a_named_checkpoint(run: Path, capsys) -> None:
    older = checkpoints_of(run)[1]
    assert main(["fork", "run", "fork", "--at", "7777"]) == 2
    assert f"at='7777' is not a checkpoint; choose one of 0, {older.slot}" in capsys.readouterr().err
    assert main(["fork", "run", "fork", "--at", str(older.slot)]) == 0
    assert state_of(Path("fork")).ended_tokens == older.tokens
    assert Path("fork/.gitignore").read_text() == "*\n"
    assert not has_same_model(run, Path("fork"))
    assert main(["rollback", "run", "--to", str(older.slot)]) == 0
    assert has_same_model(run, Path("fork"))


def test_fork__killed_at_any_write__is_complete_or_unusable__and_can_be_repeated(
    run: Path, monkeypatch, capsys
) -> None:
    with copies_at_each_write(Path("fork"), monkeypatch) as copies:
        assert main(["fork", "run", "fork"]) == 0
    unfinished = [copy for copy in copies if not (copy / "run.toml").exists()]
    assert 10 < len(unfinished) < len(copies)
    for copy in unfinished:
        if (copy / "unfinished-fork").exists():
            for command in (["status", str(copy)], ["syncer", "--run", str(copy)]):
                assert main(command) == 2
                assert "is unfinished" in capsys.readouterr().err
        assert main(["fork", "run", str(copy)]) == 0
    assert all(has_same_model(run, copy) for copy in copies)


@pytest.mark.parametrize("has_copied", [False, True])
def test_fork__that_is_overtaken_during_its_copy__leaves_the_other_intact(
    run: Path, monkeypatch, has_copied: bool
) -> None:
    def copy_slowly(*arguments):
        monkeypatch.setattr(fork, "copy_checkpoint", copy_checkpoint)
        copy = copy_checkpoint(*arguments) if has_copied else None
        assert main(["fork", "run", "fork", "--at", str(checkpoints_of(run)[-2].slot)]) == 0
        finished.update(files_of(Path("fork")))
        return copy or copy_checkpoint(*arguments)

    finished: dict[Path, bytes] = {}
    monkeypatch.setattr(fork, "copy_checkpoint", copy_slowly)
    assert main(["fork", "run", "fork"]) == 2
    assert files_of(Path("fork")) == finished


def test_fork__onto_a_loop_of_links(run: Path, capsys) -> None:
    Path("loop").symlink_to("loop")
    assert main(["fork", "run", "loop"]) == 2
    assert "loop" in capsys.readouterr().err


@pytest.mark.parametrize("fault", ["damaged", "missing", "damaged tape"])
def test_fork__falls_back_to_an_intact_checkpoint(run: Path, capsys, fault: str) -> None:
    *_, older, newest = checkpoints_of(run)
    file = max((run / "checkpoints" / newest.name).iterdir())
    if fault == "damaged tape":
        [tape] = (run / "tape").iterdir()
        tape.write_bytes(tape.read_bytes().replace(b'"kind":"checkpointline"', b'"kind":"checkpointline"!'))
        older = checkpoints_of(run, until_damage=True)[-1]
    else:
        spoil(file) if fault == "damaged" else file.unlink()
        assert main(["fork", "run", "fork", "--at", str(newest.slot)]) == 2
        assert "choose another checkpoint" in capsys.readouterr().err
        assert [path.name for path in Path("fork").iterdir()] == ["unfinished-fork"]
    assert main(["fork", "run", "fork"]) == 0
    assert state_of(Path("fork")).ended_tokens == older.tokens
    assert Path("fork/.gitignore").read_text() == "*\n"


@pytest.mark.parametrize("new", ["run", "run/inside", "other", "notes", "notes/file"])
def test_fork__never_overwrites(run: Path, capsys, new: str) -> None:
    shutil.copytree(run, "other")
    Path("notes").mkdir()
    Path("notes/file").write_text("mine")
    before = files_of(Path())
    assert main(["fork", "run", new]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert files_of(Path()) == before


def test_fork__between_directories_and_buckets(run: Path, monkeypatch) -> None:
    stores: dict[str, MemoryStore] = {}
    monkeypatch.setattr(bucket.bucket_client, "client_of", lambda _, name, __: stores.setdefault(name, MemoryStore()))
    places = ["run", "s3://one/a", "s3://one/b", "s3://two/a", "back"]
    for parent, new in pairwise(places):
        assert main(["fork", parent, new]) == 0
        assert has_same_model(run, parse_location(new))
    assert len(stores) == 2


def test_new_recipe__killed_at_any_write__is_complete_or_void__and_can_be_repeated(run: Path, monkeypatch) -> None:
    command = [*NEW_RECIPE, "--expected-learners", "3"]
    with copies_at_each_write(run, monkeypatch) as copies:
        assert main(["resume", "run", *command]) == 0
    outcomes = {(state_of(copy).plan.sites, state_of(copy).plan.stage > 0) for copy in copies}
    assert outcomes == {(2, False), (3, True)}
    poll = TermWatch.poll  # This skips the seconds of silence after which a killed holder of the term counts as gone.
    monkeypatch.setattr(TermWatch, "poll", lambda watch: poll(watch) or True)
    for copy in copies[::4]:
        assert main(["resume", str(copy), *command]) == 0
        assert (state_of(copy).plan.sites, has_same_model(run, copy)) == (3, True)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["--expected-learners", "3"], "add --new-recipe"),
        ([*NEW_RECIPE, "--expected-learners", "0"], "must be between 1"),
        ([*NEW_RECIPE, "--recipe-batch-tokens", "1e15"], "exceeds the run's length"),
        ([*NEW_RECIPE, "--tokens", "10"], "a length is always the total"),
        ([*NEW_RECIPE, "--epochs", "3"], "give the length in tokens"),
        (["--new-recipe", "--tokens", "2000"], "add --yes"),
        (["--yes"], "add --new-recipe"),
        ([*NEW_RECIPE, "--steps", "5000", "--tokens", "9M"], "give only one"),
    ],
)
def test_impossible_new_recipe__changes_nothing(run: Path, capsys, words: list[str], error: str) -> None:
    before = files_of(run)
    assert main(["resume", "run", *words]) == 2
    assert error in capsys.readouterr().err
    assert files_of(run) == before


@pytest.mark.parametrize(
    ("words", "error"), [([], "no site has answered"), (["--from-site", "rome"], "site 'rome' has proposed nothing")]
)
def test_new_recipe__without_any_proposal__keeps_the_plan(run: Path, capsys, words: list[str], error: str) -> None:
    before = state_of(run)
    assert main(["resume", "run", *NEW_RECIPE, *words]) == 2
    message = capsys.readouterr().err
    assert error in message
    assert "The plan is unchanged" in message
    assert state_of(run) == before
    assert not (run / "review").exists()


def test_a_run_that_keeps_its_recipe__gets_no_batch(run: Path, capsys) -> None:
    settings = run / "run.toml"
    settings.write_text(settings.read_text().replace("keep_recipe = 0", "keep_recipe = 1"))
    for file in (run / "tape").glob("*.jsonl"):
        file.write_bytes(file.read_bytes().replace(b'"keep_recipe":0', b'"keep_recipe":1'))
    assert main(["fork", "run", "fork"]) == 0
    for command in (["resume", "run", *NEW_RECIPE], ["syncer", "--run", "fork"]):
        assert main([*command, "--recipe-batch-tokens", "32"]) == 2
        assert "--keep-recipe keeps it" in capsys.readouterr().err


def test_new_recipe_after_a_crash__drops_no_merges_unasked(capsys, monkeypatch) -> None:
    crashed = Path(shutil.copytree(ROOT / "tests/stored_runs/0.10/killed/run", "crashed"))
    poll = TermWatch.poll
    monkeypatch.setattr(TermWatch, "poll", lambda watch: poll(watch) or True)
    command = ["resume", "crashed", *NEW_RECIPE, "--expected-learners", "3"]
    assert main(command) == 2
    assert state_of(crashed).plan.stage == 0
    remedy = capsys.readouterr().err.split("`")[-2]
    assert main(remedy.split()[1:]) == 0
    assert main(command) == 0


def test_fork_and_new_recipe__keep_the_outer_momentum(run: Path) -> None:
    momentum = outer_momentum(run)
    assert any(momentum)
    assert main(["fork", "run", "fork"]) == 0
    assert main(["resume", "run", *NEW_RECIPE, "--tokens", "2000"]) == 0
    assert outer_momentum(Path("fork")) == outer_momentum(run) == momentum


def test_new_recipe__is_in_the_status__the_dashboard__and_the_summary(run: Path, capsys) -> None:
    change = "expected-learners=3 instead of 2"
    assert main(["resume", "run", *NEW_RECIPE, "--expected-learners", "3"]) == 0
    capsys.readouterr()
    assert main(["status", "run"]) == 0
    assert change in " ".join(capsys.readouterr().out.split())
    assert change in json.dumps(page_data(fold_run(run)))
    [stage] = json.loads((run / "summary.json").read_text())["stages"]
    assert change in stage["text"]


def test_options_of_a_fork__apply_until_a_site_has_joined(run: Path) -> None:
    assert main(["fork", "run", "fork"]) == 0
    for steps in (150, 180):
        main(["run", "--run", "fork", "--listen", "127.0.0.1:0", "--steps", str(steps), "--", "true"])
        assert state_of(Path("fork")).plan.length.tokens == steps * 16


def test_rejected_start_of_a_fork__changes_nothing(run: Path) -> None:
    assert main(["fork", "run", "fork"]) == 0
    before = files_of(Path("fork"))
    assert main(["run", "--run", "fork", "--eval", "'unclosed", "--", "true"]) == 2
    assert files_of(Path("fork")) == before


def test_standby__checks_its_memory_for_the_present_number_of_learners(run: Path, monkeypatch, capsys) -> None:
    def refuse(_config, _layout, sites, *_) -> None:
        raise RunError(f"no memory for {sites} learners")

    assert main(["resume", "run", *NEW_RECIPE, "--expected-learners", "5"]) == 0
    monkeypatch.setattr("atoll.syncer.service.options.check_memory", refuse)
    take_term(run, newest_number(run) + 1)
    assert main(["syncer", "--run", "run", "--listen", "127.0.0.1:0"]) == 2
    assert "no memory for 5 learners" in capsys.readouterr().err


def test_rollback__undoes_a_new_recipe(run: Path, capsys) -> None:
    first = state_of(run).plan
    assert main(["resume", "run", *NEW_RECIPE, "--tokens", "2000", "--expected-learners", "1"]) == 0
    assert (state_of(run).plan.length.tokens, state_of(run).plan.sites) == (2000, 1)
    assert main(["rollback", "run"]) == 0
    assert "(other recipe)" in capsys.readouterr().out
    assert main(["rollback", "run", "--to", str(checkpoints_of(run)[-1].slot)]) == 0
    assert "restored its checkpoint's plan" in capsys.readouterr().out
    restored = state_of(run).plan
    assert (restored.length, restored.sites) == (first.length, first.sites)


@pytest.mark.parametrize(
    "command",
    [
        "syncer --run run",
        "run --run run -- true",
        "status run",
        "pause run",
        "resume run",
        "resume run --new-recipe --yes",
        "stop run",
        "set run lr-scale=0.5",
        "rollback run --to 0",
        "fork run new",
        "ticket add run rome",
        "ticket revoke run paris",
        "export run --to out",
        "eval run -- true",
    ],
)
def test_store_of_a_newer_version__is_refused_before_anything_is_written(run: Path, capsys, command: str) -> None:
    [tape] = (run / "tape").iterdir()
    newer = f'"schema":{TAPE_SCHEMA + 1}'
    tape.write_text(tape.read_text().replace('"schema":16', newer, 1).replace('"0.10.0"', '"0.99.0"'))
    before = files_of(run)
    assert main(command.split()) == 2
    assert "install version 0.99.0" in capsys.readouterr().err
    assert files_of(run) == before
