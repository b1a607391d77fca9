"""Builds click commands from dataclasses, whose fields `common/options.py` declares."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import Any, TypeVar, cast, get_args, get_origin, get_type_hints

import click

from atoll.cli.main import SETTINGS
from atoll.common.bucket import BucketPath, Location, location_of
from atoll.errors import check_local

Options = TypeVar("Options")
SHOW_ALL = "atoll.help_all"
"""Key in the context's `meta` that `--help-all` sets."""


class AdvancedOption(click.Option):
    """An option that only `--help-all` shows. Unlike a hidden option, the shell still completes it."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        return super().get_help_record(ctx) if SHOW_ALL in ctx.meta else None


class LocalPath(click.Path):
    """A path on this machine, which the shell completes. `Path` would turn a URL into a folder named `s3:`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if param is not None and self.type is Path:
            check_local(param.name or "path", value)
        return super().convert(value, param, ctx)


class Store(click.Path):
    """A directory or a bucket."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return location_of(value) if isinstance(value, str) and not (ctx and ctx.resilient_parsing) else value


def command(
    kind: type[Options], *, usual: Mapping[str, Any] | None = None, **settings: Any
) -> Callable[[Callable[[Options], Any]], click.Command]:
    """Return a decorator that turns a function of the dataclass `kind` into a command.

    Args:
        kind: Its docstring is the command's help, and its fields are the options and arguments.
        usual: Effective defaults of options whose value is None, for the help.
        settings: Settings of the command's `click.Context`.
    """
    return lambda function: click.Command(
        kind.__name__.lower(),
        help=kind.__doc__,
        params=_parameters(kind, usual or {}),
        callback=lambda **values: function(kind(**values)),
        context_settings=SETTINGS | settings,
    )


def parse(kind: type[Options], name: str, argv: Sequence[str], program: str = "atoll") -> Options:
    """Return the options of `PROGRAM NAME`. Call it within `run_command`, which handles click's exceptions."""
    parser = command(kind)(lambda options: options)
    return cast(Options, parser.invoke(parser.make_context(f"{program} {name}", list(argv))))


def _parameters(kind: type[Any], usual: Mapping[str, Any]) -> list[click.Parameter]:
    """Return the parameters in the order of the help: the command's own, inherited ones, then advanced ones."""
    hints = get_type_hints(kind)
    found = {each.name: _parameter(each, hints[each.name], usual.get(each.name)) for each in fields(kind)}
    names = dict.fromkeys(name for base in kind.__mro__ for name in inspect.get_annotations(base) if name in found)
    arguments = [each for each in found.values() if isinstance(each, click.Argument)]
    everyday = [found[name] for name in names if type(found[name]) is click.Option]
    advanced = [found[name] for name in names if type(found[name]) is AdvancedOption]
    if advanced:
        text = f"Show {len(advanced)} more options and exit."
        advanced.append(
            click.Option(["--help-all"], is_flag=True, is_eager=True, expose_value=False, callback=_show_all, help=text)
        )
    return [*arguments, *everyday, *advanced]


def _parameter(field: Field[Any], hint: Any, usual: Any) -> click.Parameter:
    """Return the parameter for a field whose type is T, `T | None` or `tuple[T, ...]`."""
    about = field.metadata
    repeated = get_origin(hint) is tuple
    kinds = get_args(hint) or (hint,)
    is_store = BucketPath in kinds or kinds[0] == Location
    item = Path if is_store else kinds[0]
    given: dict[str, Any] = {"required": True} if field.default is MISSING else {"default": field.default}
    path = Store() if is_store else LocalPath(path_type=item, readable=False)
    if about.get("positional"):
        return click.Argument([field.name], type=path, nargs=-1 if repeated else 1, help=about["help"], **given)
    text = about.get("help", "")
    shown = usual if field.default is None else field.default
    if shown and shown is not MISSING:
        text += f" Default: {', '.join(map(str, shown)) if repeated else shown}."
    return (AdvancedOption if about.get("advanced") else click.Option)(
        [f"--{field.name.replace('_', '-')}"],
        type=click.Choice(about["choices"]) if about.get("choices") else path if item is Path else item,
        is_flag=item is bool,
        multiple=repeated,
        help=text,
        **given,
    )


def _show_all(ctx: click.Context, parameter: click.Parameter, given: bool) -> None:
    if given and not ctx.resilient_parsing:
        ctx.meta[SHOW_ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()
