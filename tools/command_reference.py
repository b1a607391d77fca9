"""Write the commands and their options into docs/reference/command-line.md, from the code that parses them."""

import importlib
import inspect
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from atoll.cli.arguments import SHOW_ALL, DataclassCommand
from atoll.cli.main import COMMANDS

PAGE = Path(__file__).parent.parent / "docs/reference/command-line.md"
BEGIN = "<!-- tools/command_reference.py writes the rest of this page. -->"
EXAMPLE_MARK = "\b\n"
"""Click does not wrap a paragraph that begins with this."""

type Entry = tuple[str, str]
"""How an argument, an option or a setting is typed, and its help."""


def commands() -> Iterator[tuple[str, click.Command]]:
    """Yield each command that does something, with its full name."""
    for name in COMMANDS:
        command = importlib.import_module(f"atoll.cli.{name}").main
        if isinstance(command, click.Group):
            yield from ((f"atoll {name} {word}", member) for word, member in command.commands.items())
        else:
            yield f"atoll {name}", command


def entries_of(command: click.Command) -> list[Entry]:
    context = click.Context(command)
    context.meta[SHOW_ALL] = True
    records = [parameter.get_help_record(context) for parameter in command.params if parameter.name != "help_all"]
    return [record for record in records if record is not None]


def description_of(command: click.Command) -> Iterator[str]:
    """Yield the paragraphs of a command's help. Its examples are indented, so they become blocks of code."""
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        if paragraph.startswith(EXAMPLE_MARK):
            yield paragraph.removeprefix(EXAMPLE_MARK)
        else:
            yield escaped(" ".join(paragraph.split()))


def escaped(text: str) -> str:
    return text.replace("<", "&lt;")


def listed(entries: Sequence[Entry]) -> str:
    return "\n".join(f"- `{typed}`: {escaped(text)}" for typed, text in entries)


def section(name: str, command: click.Command, run_entries: Sequence[Entry]) -> Iterator[str]:
    """Yield the paragraphs about a command. Options that it shares with `atoll run` are only named."""
    entries = entries_of(command)
    shared = [entry for entry in entries if entry in run_entries and entry[0].startswith("-")]
    yield f"## {name}"
    yield from description_of(command)
    yield listed([entry for entry in entries if entry not in shared])
    if shared:
        flags = ", ".join(f"`{typed.split()[0]}`" for typed, _ in shared)
        yield f"These options work as for [`atoll run`](#atoll-run): {flags}."


def reference() -> Iterator[str]:
    """Yield the paragraphs of the reference."""
    (run_name, run), *others = commands()
    assert isinstance(run, DataclassCommand)
    yield from section(run_name, run, ())
    yield "### Settings"
    yield listed(run.setting_rows())
    for name, command in others:
        yield from section(name, command, entries_of(run))


def page(text: str) -> str:
    """Return the page with a current reference."""
    head, _ = text.split(BEGIN)
    return head + "\n\n".join([BEGIN, *filter(None, reference())]) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page(PAGE.read_text()))
