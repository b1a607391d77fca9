"""A loop gets a folder for its run and its name, and loads from the best folder that has files (R54)."""

from __future__ import annotations

from pathlib import Path

import pytest

import atoll
from atoll.errors import ConfigError
from atoll.learner import checkpoint_folders
from atoll.learner.checkpoint_folders import choose_folders, sibling_folder
from atoll.learner.initial_weights import take_declared_weights
from atoll.learner.process.default_name import hold_default_name, release_name
from atoll.protocol.declared_recipe import RecipeOptions
from atoll.protocol.initial_weights import WeightsOrigin

PLAIN = RecipeOptions(run_id="run")
ADOPTING = RecipeOptions(run_id="run", awaits_checkpoint=True)
FORK = RecipeOptions(run_id="run", parent_run_id="parent")


@pytest.fixture
def serve(monkeypatch: pytest.MonkeyPatch):
    """serve(OPTIONS): let the syncer's answer be these options."""
    monkeypatch.setenv("ATOLL_JOIN", "syncer:7700")
    monkeypatch.setenv("ATOLL_NAME", "b")
    monkeypatch.setattr("atoll.learner.initial_weights._declared", [])
    return lambda options: monkeypatch.setattr(checkpoint_folders, "fetch_options", lambda *_: options)


def save_in(base: Path, *folders: str) -> None:
    for folder in folders:
        (base / folder).mkdir(parents=True, exist_ok=True)
        (base / folder / "state").touch()


@pytest.mark.parametrize(
    ("options", "saved", "loaded"),
    [
        (PLAIN, ["b/other", "a/run"], ""),
        (PLAIN, ["", "b/run"], "b/run"),
        (ADOPTING, ["", "b/run"], ""),
        (FORK, [""], ""),
        (FORK, ["", "a/parent", "b/parent"], "b/parent"),
        (FORK, ["a/parent", "b/sister"], "a/parent"),
        (FORK, ["b/parent", "b/run"], "b/run"),
    ],
)
def test_it_loads_from_the_first_folder_with_files__and_saves_in_its_own(serve, tmp_path, options, saved, loaded):
    serve(options)
    save_in(tmp_path, *saved)
    for _ in range(2):  # The first call creates an empty folder, which must not hide the others.
        assert atoll.checkpoint_folders(tmp_path) == (tmp_path / loaded, tmp_path / "b/run")
    assert (tmp_path / "b/run").is_dir()


def test_ranks_without_checkpoints__follow_the_first(serve, tmp_path: Path, monkeypatch) -> None:
    serve(FORK)
    monkeypatch.delenv("ATOLL_NAME")
    save_in(tmp_path / "first", "a/parent")
    sent: list[bytes] = []

    def all_gather(data: bytes) -> list[bytes]:
        sent.append(data)
        return sent

    folders = [
        choose_folders(tmp_path / disk, None, None, rank, all_gather) for rank, disk in enumerate(("first", "second"))
    ]
    name = hold_default_name()  # As `join` does.
    release_name(name)
    assert folders == [(tmp_path / disk / "a/parent", tmp_path / disk / name / "run") for disk in ("first", "second")]
    assert len(sent[0]) == len(sent[1])


@pytest.mark.parametrize(("options", "origin"), [(FORK, WeightsOrigin.UNKNOWN), (ADOPTING, WeightsOrigin.RESUMED)])
def test_only_in_a_fork__the_resumed_step_is_no_claim(serve, tmp_path: Path, options, origin) -> None:
    serve(options)
    atoll.checkpoint_folders(tmp_path)
    assert take_declared_weights(resumed_step=5000).origin is origin


def test_jax__gets_the_same_folders(serve, tmp_path: Path) -> None:
    serve(FORK)
    save_in(tmp_path, "b/parent")
    assert atoll.jax.checkpoint_folders(tmp_path) == (tmp_path / "b/parent", tmp_path / "b/run")


def test_alone__it_keeps_the_scripts_folder(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("ATOLL_JOIN", "off")
    assert atoll.checkpoint_folders(tmp_path / "out") == (tmp_path / "out", tmp_path / "out")


def test_ranks_that_are_not_connected__and_a_url__are_refused(serve, monkeypatch) -> None:
    with pytest.raises(ConfigError, match="local folder"):
        atoll.checkpoint_folders("s3://bucket/out")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ConfigError, match="init_process_group before"):
        atoll.checkpoint_folders("out")


def test_parent_of_a_program__is_found_below_another_name__and_in_a_bucket(tmp_path: Path) -> None:
    save_in(tmp_path, "a/checkpoint/parent")
    assert sibling_folder(tmp_path / "b/checkpoint/run", "b", "parent") == str(tmp_path / "a/checkpoint/parent")
    assert sibling_folder("s3://bucket/b/run", "b", "parent") == "s3://bucket/b/parent"
