"""Settings as NAME=VALUE. `atoll run --set`, `atoll syncer --set` and `atoll set` spell them alike."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from atoll.cli.values import parse_number, parse_whole_number
from atoll.common.options import dashed, spelling_of
from atoll.errors import ConfigError, nearest

Value = int | float | str
QUOTED_TEXT_OR_NAME = re.compile(r"""(?<!\w)'[^']*'|"[^"]*"|`[^`]*`|(?<!\S)(?P<name>\w+)(?=[=,; ]|$)""")


@dataclass(frozen=True)
class Setting:
    """A setting, and the values that it accepts."""

    name: str
    """Name in the code, such as outer_lr."""
    value_type: type
    choices: Sequence[str] = ()
    help: str = ""

    def parse(self, text: str) -> Value:
        """Convert the text behind the equals sign. Raises ConfigError."""
        spelling = spelling_of(self.name)
        if "=" in text:
            raise ConfigError(f"{spelling}={text!r:.60} looks like several settings; give each one separately")
        if self.choices:
            if text not in self.choices:
                raise ConfigError(f"{spelling}={text!r:.60} is unknown; choose one of {', '.join(self.choices)}")
            return self.choices.index(text) if self.value_type is int else text
        try:
            return parse_whole_number(text) if self.value_type is int else parse_number(text)
        except ValueError:
            expected = "a whole number such as 8 or 4M" if self.value_type is int else "a number such as 0.5"
            raise ConfigError(f"{spelling}={text!r:.60} must be {expected}") from None


def parse_settings(words: Iterable[str], settings: Sequence[Setting], misplaced: Mapping[str, str]) -> dict[str, Value]:
    """Parse NAME=VALUE words into values by their name in the code. The last value of a name counts.

    Args:
        words: The words on the command line.
        settings: The settings that this command accepts.
        misplaced: For names that users may try here by mistake, the text that says where to give them.

    Raises:
        ConfigError: A word has no value, an unknown name, or a value of the wrong type.
    """
    by_spelling = {spelling_of(setting.name): setting for setting in settings}
    by_name = {dashed(setting.name): setting for setting in settings}
    values = {}
    for word in words:
        typed_name, equals_sign, text = word.partition("=")
        if not typed_name or not equals_sign:
            raise ConfigError(f"{word!r:.60} must be NAME=VALUE, like outer-lr=0.5")
        name = dashed(typed_name)
        setting = by_spelling.get(name, by_name.get(name))
        if setting is not None:
            values[setting.name] = setting.parse(text)
        elif name in misplaced:
            raise ConfigError(f"{typed_name} {misplaced[name]}")
        else:
            raise ConfigError(f"{typed_name!r:.60} is not a setting; {nearest(name, by_spelling)}")
    return values


def respell(message: str, spellings: Mapping[str, str]) -> str:
    """Replace the code's names in a message by those of the command line.

    The checks are shared with the Python API, so they write `hang_timeout=0`, where the user typed `--hang-timeout`.
    Quoted text stays as it is, and so does an ordinary word such as "steps" unless an equals sign follows it.
    """

    def replacement(match: re.Match[str]) -> str:
        name = match["name"]
        if name not in spellings:
            return match[0]
        is_identifier = "_" in name or message.startswith("=", match.end())
        return spellings[name] if is_identifier else name

    return QUOTED_TEXT_OR_NAME.sub(replacement, message)
