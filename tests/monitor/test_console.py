"""What a command shows while a run goes on: lines, nothing but warnings, JSON, or a picture in a terminal."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.console import Console, JsonConsole, LiveConsole, OutputOptions, console_for
from atoll.monitor.display.run_end import closing_lines
from atoll.storage.tape.records import NoticeLine, Record
from tests.support.views import fold
from tests.support.world_tapes import equal, tape_of, world

NEW = "something is wrong"


@pytest.fixture(scope="module")
def lines() -> list[Record]:
    found = tape_of(world(equal(2)))
    return [*found[:20], NoticeLine(1, NEW), *found[20:]]


def shown(console: Console, lines: list[Record], summary: dict[str, Any]) -> Console:
    with console.displaying():
        for line in lines:
            console.record(line)
    console.show_end(["the end"], summary)
    return console


def test_console__plain_lines_on_stdout_and_warnings_on_stderr(lines, capsys) -> None:
    shown(Console(), lines, {})
    said = capsys.readouterr()
    assert "learner l0 is ready" in said.out
    assert 4 <= said.out.count("% done") <= 5
    assert said.out.endswith("the end\n")
    assert said.err == f"atoll: notice: {NEW}\n"


def test_console__quiet_keeps_warnings_and_the_end(lines, capsys) -> None:
    shown(Console(quiet=True), lines, {})
    said = capsys.readouterr()
    assert said.out == "the end\n"
    assert said.err == f"atoll: notice: {NEW}\n"


def test_console__json_is_nothing_but_json(lines, capsys) -> None:
    console = JsonConsole()
    console.show("for people")
    shown(console, lines, {"yield": 1.0})
    said = capsys.readouterr()
    rows = [json.loads(line) for line in said.out.splitlines()]
    assert [row["kind"] for row in rows] == ["status"] * 20 + ["summary"]
    assert rows[-1] == {"kind": "summary", "yield": 1.0}
    assert [row["slot"] for row in rows[:-1]] == sorted(row["slot"] for row in rows[:-1])
    assert "for people" in said.err
    assert NEW in said.err


def test_console__live_says_new_notices_above_the_picture(lines, capsys) -> None:
    console = shown(LiveConsole(), lines, {})
    said = capsys.readouterr().out
    assert f"notice: {NEW}" in said
    assert said.endswith("the end\n")
    assert status(console.view).phase == "over"


def test_console__live_only_in_a_terminal(monkeypatch) -> None:
    assert type(console_for(OutputOptions())) is Console
    monkeypatch.setattr("sys.stdout.isatty", lambda: True, raising=False)
    assert type(console_for(OutputOptions())) is LiveConsole
    assert type(console_for(OutputOptions(plain=True))) is Console
    assert type(console_for(OutputOptions(quiet=True))) is Console
    assert type(console_for(OutputOptions(json=True))) is JsonConsole


def closing(lines: list[Record]) -> dict[str, str]:
    """By their first word."""
    view = fold(lines)
    found = closing_lines(Path("run"), summarise(view), view)
    return {line.split("  ")[0]: line.split("  ", 1)[1].strip() for line in found if line}


def test_closing__has_what_people_want_to_see_first(lines) -> None:
    whole = closing(lines)
    assert whole["run"].startswith("run: over after ")
    assert "% merged" in whole["tokens"]
    assert whole["loss"].endswith(" training")


def test_closing__before_anything_was_merged__it_does_not_mention_it(lines) -> None:
    first = closing(lines[:12])
    assert first["run"].startswith("run: paused at 0% of ")
    assert "% merged" not in first["tokens"]
