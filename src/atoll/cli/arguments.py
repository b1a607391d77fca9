"""Builds a click command from a dataclass, whose fields `common/options.py` declares.

Each field becomes an option or a positional argument. Fields that are declared as settings share the option `--set`.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

import click
from click.core import ParameterSource

from atoll.cli.main import CONTEXT_SETTINGS
from atoll.cli.settings import Setting, parse_settings, respell
from atoll.cli.values import LocalPathType, LocationType, NumberType, SecondsType, parse_number, parse_whole_number
from atoll.common.files.bucket import BucketPath, Location
from atoll.common.options import dashed, is_setting, spelling_of
from atoll.errors import AtollError, ConfigError

SHOW_ALL = "atoll.help_all"
"""Key in the context's `meta` that `--help-all` sets."""
ONLY_DURING_A_RUN = ("lr-scale", "grace", "exclusion")
"""Settings of `atoll set` that `--set` does not accept."""


class AdvancedOption(click.Option):
    """An option that only `--help-all` shows. Unlike a hidden option, the shell still completes it."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        return super().get_help_record(ctx) if SHOW_ALL in ctx.meta else None


class DataclassCommand(click.Command):
    """A command that passes its options to a function, as one dataclass. See `command` for the arguments."""

    def __init__(
        self,
        kind: type[Any],
        function: Callable[[Any], Any],
        usual: Mapping[str, Any],
        context_settings: Mapping[str, Any],
    ) -> None:
        self._kind = kind
        self._function = function
        self._settings = _settings_of(kind, usual)
        super().__init__(
            kind.__name__.lower(),
            help=kind.__doc__,
            params=_parameters_of(kind, usual, self._settings),
            callback=self._call,
            context_settings=CONTEXT_SETTINGS | dict(context_settings),
        )

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            name = error.option_name.removeprefix("--")
            if name in (spelling_of(setting.name) for setting in self._settings):
                raise ConfigError(f"`{error.option_name}` is a setting; give it as `--set {name}=VALUE`") from None
            raise

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if self._settings and SHOW_ALL in ctx.meta:
            with formatter.section("Settings for --set"):
                formatter.write_dl(self.setting_rows())

    def setting_rows(self) -> list[tuple[str, str]]:
        """Return each setting of `--set` with its help."""
        return [_help_row(setting) for setting in self._settings]

    def _call(self, **values: Any) -> Any:
        words = values.pop("set", ())
        values |= parse_settings(words, self._settings, self._misplaced_settings())
        try:
            return self._function(self._kind(**values))
        except AtollError as error:
            error.args = (respell(str(error), self._typed_spellings()),)
            raise

    def _misplaced_settings(self) -> dict[str, str]:
        """Return the names that users may give to `--set` by mistake, each with its remedy."""
        remedies = dict.fromkeys(ONLY_DURING_A_RUN, "can only be changed during the run; use `atoll set`")
        for option in self._options():
            flag = option.opts[0]
            remedies[flag.removeprefix("--")] = f"has an option of its own; use {flag}"
        return remedies

    def _typed_spellings(self) -> dict[str, str]:
        """Return the spelling of each setting, and of each option on this command line, by the field's name."""
        ctx = click.get_current_context()
        spellings = {setting.name: spelling_of(setting.name) for setting in self._settings}
        for option in self._options():
            if option.name is not None and ctx.get_parameter_source(option.name) is ParameterSource.COMMANDLINE:
                spellings[option.name] = option.opts[0]
        return spellings

    def _options(self) -> list[click.Option]:
        return [parameter for parameter in self.params if isinstance(parameter, click.Option)]


def command[Options](
    kind: type[Options],
    *,
    usual: Mapping[str, Any] | None = None,
    **context_settings: Any,
) -> Callable[[Callable[[Options], Any]], click.Command]:
    """Return a decorator that turns a function of the dataclass `kind` into a command.

    Args:
        kind: Its docstring is the command's help, and its fields are the options and arguments.
        usual: Effective defaults of options whose value is None, for the help.
        context_settings: Settings of the command's `click.Context`.
    """
    return lambda function: DataclassCommand(kind, function, usual or {}, context_settings)


def _parameters_of(kind: type[Any], usual: Mapping[str, Any], settings: Sequence[Setting]) -> list[click.Parameter]:
    """Return the parameters in the order of the help: arguments, everyday options, then advanced ones."""
    hints = get_type_hints(kind)
    arguments = [_argument(field, hints[field.name]) for field in fields(kind) if field.metadata.get("positional")]
    options = [_option(field, hints[field.name], usual.get(field.name)) for field in _option_fields(kind)]
    everyday = [option for option in options if not isinstance(option, AdvancedOption)]
    advanced: list[click.Option] = [option for option in options if isinstance(option, AdvancedOption)]
    if settings:
        advanced.append(_set_option(settings))
    if advanced:
        advanced.append(_help_all_option(len(advanced)))
    return [*arguments, *everyday, *advanced]


def _option_fields(kind: type[Any]) -> list[Field[Any]]:
    """Return the fields that have an option of their own: first the command's own, then the inherited ones."""
    remaining = {
        field.name: field for field in fields(kind) if not field.metadata.get("positional") and not is_setting(field)
    }
    ordered = []
    for base in kind.__mro__:
        for name in inspect.get_annotations(base):
            if name in remaining:
                ordered.append(remaining.pop(name))
    return ordered


def _settings_of(kind: type[Any], usual: Mapping[str, Any]) -> list[Setting]:
    hints = get_type_hints(kind)
    return [
        Setting(
            field.name, _item_type(hints[field.name]), field.metadata["choices"], _help(field, usual.get(field.name))
        )
        for field in fields(kind)
        if is_setting(field)
    ]


def _argument(field: Field[Any], hint: Any) -> click.Argument:
    nargs = -1 if get_origin(hint) is tuple else 1
    return click.Argument(
        [field.name], type=_path_type(hint), nargs=nargs, help=field.metadata["help"], **_default_of(field)
    )


def _option(field: Field[Any], hint: Any, usual: Any) -> click.Option:
    option_class = AdvancedOption if field.metadata.get("advanced") else click.Option
    return option_class(
        [f"--{dashed(field.name)}"],
        type=_option_type(field, hint),
        is_flag=_item_type(hint) is bool,
        multiple=get_origin(hint) is tuple,
        help=_help(field, usual),
        **_default_of(field),
    )


def _item_type(hint: Any) -> Any:
    """Return T for a field whose type is T, `T | None` or `tuple[T, ...]`."""
    return get_args(hint)[0] if get_args(hint) else hint


def _is_location(hint: Any) -> bool:
    return BucketPath in get_args(hint) or _item_type(hint) == Location


def _path_type(hint: Any) -> click.Path:
    return LocationType() if _is_location(hint) else LocalPathType(path_type=_item_type(hint), readable=False)


def _option_type(field: Field[Any], hint: Any) -> Any:
    item_type = _item_type(hint)
    if field.metadata.get("is_duration"):
        return SecondsType()
    if item_type is Path or _is_location(hint):
        return _path_type(hint)
    if item_type is int:
        return NumberType("integer", parse_whole_number, "a whole number such as 500 or 4M")
    if item_type is float:
        return NumberType("number", parse_number, "a number such as 0.5 or 4M")
    return item_type


def _default_of(field: Field[Any]) -> dict[str, Any]:
    return {"required": True} if field.default is MISSING else {"default": field.default}


def _help(field: Field[Any], usual: Any) -> str:
    """Return a field's help text, with its default unless it states one. `usual` stands in for a default of None."""
    text: str = field.metadata.get("help", "")
    default = usual if field.default is None else field.default
    if not default or default is MISSING or "Default:" in text:
        return text
    if isinstance(default, tuple):
        default = ", ".join(map(str, default))
    return f"{text} Default: {default}."


def _help_row(setting: Setting) -> tuple[str, str]:
    values = "|".join(setting.choices) if setting.choices else "NUMBER"
    return f"{spelling_of(setting.name)}={values}", setting.help


def _set_option(settings: Sequence[Setting]) -> click.Option:
    def complete(ctx: click.Context, parameter: click.Parameter, typed: str) -> list[str]:
        if "=" in typed:
            words = [f"{spelling_of(setting.name)}={choice}" for setting in settings for choice in setting.choices]
        else:
            words = [f"{spelling_of(setting.name)}=" for setting in settings]
        return [word for word in words if word.startswith(typed)]

    text = "Change one of the settings below, such as --set bits=2. Repeat it for several."
    return AdvancedOption(["--set"], metavar="NAME=VALUE", multiple=True, shell_complete=complete, help=text)


def _help_all_option(hidden_count: int) -> click.Option:
    text = f"Show {hidden_count} more options and exit."
    return click.Option(["--help-all"], is_flag=True, is_eager=True, expose_value=False, callback=_show_all, help=text)


def _show_all(ctx: click.Context, parameter: click.Parameter, is_given: bool) -> None:
    if is_given and not ctx.resilient_parsing:
        ctx.meta[SHOW_ALL] = True
        click.echo(ctx.get_help())
        ctx.exit()
