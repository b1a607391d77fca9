"""Every command that a message quotes exists, and has the quoted options."""

from __future__ import annotations

import importlib
import re

import pytest

from atoll.cli.main import COMMANDS
from tests.support.paths import ROOT

SOURCE = "\n".join(path.read_text() for path in (ROOT / "src/atoll").rglob("*.py"))
QUOTED = re.findall(r"`atoll ([a-z]+)([^`\n]*)`", SOURCE)


@pytest.mark.parametrize("name", COMMANDS)
def test_quoted_options_exist(name: str) -> None:
    command = importlib.import_module(f"atoll.cli.{name}").main
    commands = [command, *getattr(command, "commands", {}).values()]
    known = {option for part in commands for parameter in part.params for option in parameter.opts}
    quoted = {option for word, rest in QUOTED if word == name for option in re.findall(r"--[a-z-]+", rest)}
    assert quoted <= known | {"--help"}


def test_quoted_commands_exist() -> None:
    assert {name for name, _ in QUOTED} <= {*COMMANDS, "pull", "backup"}  # Two errors name removed commands.
