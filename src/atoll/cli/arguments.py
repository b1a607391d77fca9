"""Parses a command line into a dataclass."""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import functools
import inspect
import io
import re
import textwrap
from collections.abc import Container, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, TypeVar, cast, get_args, get_origin, get_type_hints

import tyro

from atoll.errors import ConfigError
from atoll.launcher.options import USUAL, RunOptions
from atoll.protocol.config import CHOICES

Options = TypeVar("Options")
FRAME = re.compile(r"^[│|╭╰─\s]+|[│|╮╯─\s]+$")
BAD_VALUE = re.compile(r"Error parsing --(\S+): .*?'([^']*)'.* Argument helptext: --\S+ (?:\{None\}\|)?(INT|FLOAT) ")
FROM_LIST = re.compile(r"instantiated from \['([^']*)'\]")
METAVARS = {int: "INT", float: "FLOAT", str: "STR", Path: "PATH"}
KINDS = {"INT": "a whole number, written in digits", "FLOAT": "a number"}
MISSING = re.compile(r"Missing from [a-z. -]+: (?:(--\S+) )?(PATH|STR) (.*?)\.? \(required\)")
NO_VALUE = re.compile(r"Missing value for argument '(?:-\w, )?(--\S+?)'")
UNKNOWN = re.compile(r"(Unrecognized options: .*?)[ -]* Perhaps you meant: (--\S+) ")
LISTEN_ALIASES = re.compile(r"Unrecognized options: --(port|host|address)\b")
"""Options that users try with commands that have --listen."""
POSITIONAL = {"PATH": "a path", "STR": "an argument"}
FIRST = ("learners", "steps", "run", "eval", "when_idle")
GROUPS = {
    "length": "epochs tokens",
    "lending": "idle_after idle_hours idle_test shutdown_timeout",
    "network": "listen address bits rate_limit",
    "output": "plain quiet json track metrics",
    "merging": "mode quorum batch_tokens fragments interval overlap merge weighting apply outer_lr outer_momentum",
    "syncer": "init memory shards shard_threads keep_contributions",
    "recovery": "allow_data_loss from_learners",
}
"""Sections in the help of `atoll run` and `atoll syncer`."""
CODES = re.compile(r"\x1b\[[0-9;]*m")


def parse(kind: type[Options], command: str, argv: Sequence[str], program: str = "atoll") -> Options:
    """Parse the options of `atoll COMMAND`. Raises ConfigError with a single line for an invalid command line."""
    stderr, default = io.StringIO(), with_defaults(kind)
    if issubclass(kind, RunOptions) and {"-h", "--help"} & set(argv):
        config = (tyro.conf.OmitArgPrefixes, tyro.conf.FlagCreatePairsOff)
        tyro.cli(in_groups(kind), prog=f"{program} {command}", args=["--help"], config=config)
    try:
        with contextlib.redirect_stderr(stderr):
            return cast(Options, tyro.cli(type(default), prog=f"{program} {command}", args=list(argv), default=default))
    except SystemExit as error:
        if error.code in (0, None):
            raise
        fault = one_line(stderr.getvalue(), {field.name for field in dataclasses.fields(type(default))})
        raise ConfigError(f"{fault}; `{program} {command} --help` lists the options") from None


@functools.cache
def with_help(kind: type) -> type:
    """Return `kind` with a readable help for every option.

    Without this, tyro breaks help texts where the source breaks them, and shows `{None}|INT` for optional numbers.
    """
    added: list[tuple[str, Any, Any]] = []
    hints, texts = get_type_hints(kind, include_extras=True), help_texts(kind)
    for field in dataclasses.fields(kind):
        metavar, default = None, "" if field.default == "" else None
        if field.default is None:
            metavar = _metavar(field.name, hints[field.name])
            default = f"(default: {USUAL[field.name]})" if field.name in USUAL else ""
        about = tyro.conf.arg(help=texts.get(field.name), metavar=metavar, help_behavior_hint=default)
        added.append((field.name, Annotated[hints[field.name], about], _like(field)))
    result = dataclasses.make_dataclass(kind.__name__, added, bases=(kind,), frozen=True, kw_only=True)
    result.__doc__ = kind.__doc__
    return result


def in_groups(kind: type) -> type:
    """Return a class with the options of `kind` for its help: first those that are in none of the GROUPS."""
    hints = get_type_hints(with_help(kind), include_extras=True)
    fields = {each.name: (each.name, hints[each.name], _like(each)) for each in dataclasses.fields(kind)}
    groups = []
    for title, names in GROUPS.items():
        if own := [fields.pop(name) for name in names.split() if name in fields]:
            group = dataclasses.make_dataclass(title, own, kw_only=True, namespace={"__doc__": " "})
            groups.append((title, group, dataclasses.field(default_factory=group)))
    first = sorted(fields.values(), key=lambda field: FIRST.index(field[0]) if field[0] in FIRST else len(FIRST))
    return dataclasses.make_dataclass(kind.__name__, first + groups, kw_only=True, namespace={"__doc__": kind.__doc__})


def _like(field: dataclasses.Field[Any]) -> Any:
    return dataclasses.field(default=field.default, default_factory=field.default_factory)


def help_texts(kind: type) -> dict[str, str]:
    """Return the docstring of each field of a dataclass and its bases, without the line breaks of the source."""
    texts = {}
    for base in reversed(kind.__mro__):
        if dataclasses.is_dataclass(base):
            [body] = ast.parse(textwrap.dedent(inspect.getsource(base))).body
            assert isinstance(body, ast.ClassDef)
            for field, text in pairwise(body.body):
                match field, text:
                    case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(value))):
                        texts[name] = " ".join(value.split())
    return texts


def _metavar(name: str, hint: Any) -> str | None:
    """Return the placeholder of an optional value: its choices or its type. None: as tyro names it."""
    if name in CHOICES:
        return "{" + ",".join(CHOICES[name]) + "}"
    if get_origin(hint) is Annotated:  # an optional positional argument
        return f"[{_metavar(name, get_args(hint)[0])}]"
    return next((METAVARS[kind] for kind in get_args(hint) if kind in METAVARS), None)


def with_defaults(kind: type) -> Any:
    """Return `kind` with its defaults, for everything missing on the command line."""
    unset = dataclasses.MISSING
    needed = [f.name for f in dataclasses.fields(kind) if f.default is unset and f.default_factory is unset]
    return with_help(kind)(**dict.fromkeys(needed, tyro.MISSING))


def one_line(text: str, options: Container[str] = ()) -> str:
    """Convert tyro's framed error message to one line. options: the names of existing options."""
    lines = [FRAME.sub("", CODES.sub("", line)) for line in text.splitlines()]
    text_lines = [line for line in lines if line.strip("- ") and not line.endswith("options") and "--help" not in line]
    text = " ".join(text_lines)
    bad, missing, unknown = BAD_VALUE.search(text), MISSING.search(text), UNKNOWN.search(text)
    if bad is not None:
        listed = FROM_LIST.search(text)
        value = listed[1] if listed else bad[2]
        return f"{bad[1].replace('-', '_')}={value!r} must be {KINDS[bad[3]]}"
    if no_value := NO_VALUE.search(text):
        return f"{no_value[1]} needs a value"
    if missing is not None:
        what = missing[1] or POSITIONAL[missing[2]]
        return f"{what} is missing: {missing[3][:1].lower()}{missing[3][1:]}"
    if "listen" in options and LISTEN_ALIASES.search(text):
        return f"{unknown[1] if unknown else text}; did you mean --listen HOST:PORT"
    if unknown is not None:
        return f"{unknown[1]}; did you mean {unknown[2]}"
    return text or "the command line is invalid"
