"""Options only create a run. Afterward the store wins, and `atoll set` changes it even without a syncer."""

from pathlib import Path

import pytest

from atoll.cli.continuation import warn_of_ignored_options
from atoll.cli.main import main
from atoll.launcher.handles.stored_run import StoredRun
from atoll.launcher.options import RunOptions
from atoll.storage.directory.terms import Term, release
from tests.support.checkpointed_run import Run


@pytest.fixture
def run(tmp_path: Path) -> Run:
    run = Run(tmp_path / "run")
    run.train(1, 2)
    run.tape.close()
    release(run.path, Term(1))
    return run


@pytest.mark.parametrize(
    ("options", "typed"),
    [
        (RunOptions(steps=48_000), "--steps 48000"),
        (RunOptions(steps=3), "--steps 3"),
        (RunOptions(tokens="2B"), "--tokens 2B"),
        (RunOptions(outer_lr=0.25), "--set outer-lr=0.25"),
        (RunOptions(expected_learners=9), "--expected-learners 9"),
        (RunOptions(recipe_batch_tokens="4M"), "--recipe-batch-tokens"),
        (RunOptions(hang_timeout="9h"), "--hang-timeout 9h"),
    ],
)
def test_differing_option__is_named_in_one_line(run: Run, options: RunOptions, typed: str, capsys) -> None:
    warn_of_ignored_options(options, run.path)
    [line] = capsys.readouterr().err.splitlines()
    assert f"{typed} is ignored" in line


def test_first_command__gets_no_warning(run: Run, capsys) -> None:
    warn_of_ignored_options(RunOptions(steps=run.config.steps, fragments=run.config.fragments), run.path)
    assert capsys.readouterr().err == ""


def test_set__changes_a_paused_run__and_leaves_it_paused(run: Run, capsys) -> None:
    assert main(["pause", str(run.path)]) == 0
    assert main(["set", str(run.path), "steps=48000", "outer-lr=0.25"]) == 0
    assert "atoll resume" in capsys.readouterr().out.splitlines()[-1]
    assert main(["set", str(run.path), "steps=24000"]) == 2
    config = StoredRun(run.path).config()
    assert (config.steps, config.outer_lr) == (48_000, 0.25)
    assert main(["resume", str(run.path)]) == 0
    assert "has no syncer" in capsys.readouterr().out


def test_standby_option__is_refused_with_its_replacement(run: Run, capsys) -> None:
    assert main(["syncer", "--run", str(run.path), "--standby"]) == 2
    assert "the same `atoll syncer` command on every machine" in capsys.readouterr().err
