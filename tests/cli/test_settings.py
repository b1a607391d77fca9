"""`--set NAME=VALUE`, numbers such as 4M, the spelling in errors, and the errors for old spellings."""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.cli.set import changes_of
from atoll.cli.settings import respell
from atoll.cli.syncer import SyncerCommand
from atoll.launcher.processes import syncer_arguments
from atoll.launcher.run_options import Run
from atoll.protocol.config import Method
from atoll.syncer.service.run_options import RunOptions
from benchmarks.cli import parse

SETTINGS = [field.name.replace("_", "-") for field in fields(Method)]
SYNCER = "syncer --run run --listen 127.0.0.1:0"


@pytest.fixture
def refusal(tmp_path: Path, monkeypatch, capsys):
    """Return a function that runs a command, and returns its only line of output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ATOLL_JOIN", raising=False)

    def run(command: str) -> str:
        assert main(command.split()) == 2
        out, err = capsys.readouterr()
        assert (out, err.count("\n"), list(tmp_path.iterdir())) == ("", 1, [])
        return err.removeprefix("atoll: ")

    return run


def test_set__gives_each_setting_its_type__and_the_last_value_counts() -> None:
    words = "--set merge=rda --set=outer-lr=0.5 --set interval=4M --set bits=4 --set bits=2 train.py --set x=1"
    options = parse(Run, "run", words.replace("train.py", "-- train.py").split())
    assert (options.merge, options.outer_lr, options.interval, options.bits) == ("rda", 0.5, 4_000_000, 2)
    assert options.script == ("train.py", "--set", "x=1")


def test_set__and_atoll_set__accept_the_same_words() -> None:
    words = ["outer-lr=0.5", "outer_momentum=0", "quorum=4.1k"]
    options = parse(Run, "run", [f"--set={word}" for word in words])
    expected = {"outer_lr": 0.5, "outer_momentum": 0.0, "quorum": 4100}
    assert changes_of(words) == {name: getattr(options, name) for name in expected} == expected


def test_atoll_set__has_settings_of_its_own() -> None:
    words = ["grace=0.5", "exclusion=off", "steps=50k", "tokens=2B"]
    assert changes_of(words) == {"grace_factor": 0.5, "exclusion": 0, "steps": 50_000, "tokens": 2 * 10**9}


def test_the_launcher__passes_every_kind_of_option_to_its_syncer() -> None:
    given = RunOptions(mode="streaming", outer_lr=1e-05, overlap=0, expected_learners=3, keep_recipe=True, tokens="2B")
    received = parse(SyncerCommand, "syncer", ["--run", "run", *syncer_arguments(given)])
    assert RunOptions(**{field.name: getattr(received, field.name) for field in fields(RunOptions)}) == given


@pytest.mark.parametrize(
    "field",
    [it for it in fields(RunOptions) if it.metadata.get("setting") and it.metadata["choices"]],
    ids=lambda it: it.name,
)
def test_every_choice_of_a_setting__reaches_the_syncer_of_atoll_run(field) -> None:
    for choice in field.metadata["choices"]:
        given = parse(SyncerCommand, "syncer", ["--run", "run", "--set", f"{field.name}={choice}"])
        assert parse(SyncerCommand, "syncer", ["--run", "run", *syncer_arguments(given)]) == given


def test_help_all__lists_every_setting(capsys) -> None:
    assert main(["run", "--help-all"]) == 0
    section = capsys.readouterr().out.partition("Settings for --set:")[2]
    assert [name for name in SETTINGS if f"\n  {name}=" not in section] == []


@pytest.mark.parametrize(
    ("words", "value"),
    [
        ("--steps 4M", 4_000_000), ("--steps 1e3", 1000), ("--steps 9007199254740993", 2**53 + 1),
        ("--epochs 1.5k", 1500.0), ("--data-weight 4M", 4e6), ("--expected-learners 1k", 1000),
        ("--idle-after 2m", 120.0), ("--shutdown-timeout 30", 30.0),
    ],
)  # fmt: skip
def test_numbers__may_have_a_suffix(words: str, value: float) -> None:
    option, text = words.split()
    parsed = getattr(parse(Run, "run", [option, text]), option[2:].replace("-", "_"))
    assert (parsed, type(parsed)) == (value, type(value))


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (f"{SYNCER} --set bits", "'bits' must be NAME=VALUE"),
        (f"{SYNCER} --set =2", "'=2' must be NAME=VALUE"),
        (f"{SYNCER} --set bits=", "bits='' must be a whole number"),
        (f"{SYNCER} --set bits=2,quorum=1", "bits='2,quorum=1' looks like several settings"),
        (f"{SYNCER} --set interval=1.5", "interval='1.5' must be a whole number"),
        (f"{SYNCER} --set interval=1e999999999", "interval='1e999999999' must be a whole number"),
        (f"{SYNCER} --set interval=nan", "interval='nan' must be a whole number"),
        (f"{SYNCER} --set interval=4MB", "interval='4MB' must be a whole number"),
        ("set run expected-learners=4", "expected-learners belongs to the run's plan"),
        (f"{SYNCER} --set outer-lr=0,5", "outer-lr='0,5' must be a number"),
        (f"{SYNCER} --set intervall=8", "'intervall' is not a setting; did you mean 'interval'?"),
        (f"{SYNCER} --set steps=8", "steps has an option of its own; use --steps"),
        (f"{SYNCER} --set lr-scale=0.5", "lr-scale can only be changed during the run; use `atoll set`"),
        ("set run interval=8", "interval cannot change during a run; choose from outer-lr, outer-momentum"),
        ("set run outer-lr=fast", "outer-lr='fast' must be a number"),
        ("set run exclusion=maybe", "exclusion='maybe' is unknown; choose one of off, on"),
    ],
)
def test_bad_setting__is_one_line(refusal, command: str, error: str) -> None:
    assert refusal(command).startswith(error)


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (f"{SYNCER} --set outer-lr=0", "outer-lr=0.0 must be above 0"),
        (f"{SYNCER} --recipe-batch-tokens 4M --keep-recipe", "--recipe-batch-tokens=4M changes the recipe"),
        ("run --hang-timeout 0 true", '--hang-timeout="0" must be from'),
        ("run --shutdown-timeout 2h true", "--shutdown-timeout=7200.0 must be between"),
        ("run --shutdown-timeout soon true", '--shutdown-timeout="soon" must be a number'),
        ("run --set quorum=2 true", "quorum=2 must be between 1 and --expected-learners=1"),
        ("export run --to models --keep 0", "--keep=0 must be at least 1"),
    ],
)
def test_error__spells_an_option_as_it_was_typed(refusal, command: str, error: str) -> None:
    assert refusal(command).startswith(error)


def test_respell__leaves_words_paths_and_quoted_text_alone() -> None:
    message = "steps=1: the run's steps in runs/steps=2 and 'a steps=3' need outer_lr"
    expected = "--steps=1: the run's steps in runs/steps=2 and 'a steps=3' need outer-lr"
    assert respell(message, {"steps": "--steps", "outer_lr": "outer-lr"}) == expected


@pytest.mark.parametrize("command", ["run", "syncer"])
def test_a_setting_as_an_option__names_set(refusal, command: str) -> None:
    for name in SETTINGS:
        assert refusal(f"{command} --{name} 2") == f"`--{name}` is a setting; give it as `--set {name}=VALUE`\n"
