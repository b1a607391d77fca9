"""Settings that give a model's tensors their meaning, as the line of text that a learner sends when it joins.

    COMPATIBILITY_TAG ;; NAME=VALUE ;; NAME=VALUE ...

Only settings that both sides have are compared, because sites may use different tools and versions.
"""

import re
import zlib
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from atoll.plan.saved_config import SAVED
from atoll.plan.stored_settings import with_present_names
from atoll.tensors.layout import EXTRA_LENGTH_MAX

SEPARATOR = " ;; "
VALUE_LENGTH_MAX = 60
HINT = "made by"
"""Name of a setting that is not compared. It names the training program or its recipe, for advice on exports."""
RECIPE = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*", re.ASCII)
"""MODULE:CONFIG, the name of a function that returns a program's config."""
TAG = "compatibility_tag"
CHANGEABLE = re.compile(f"(?<![a-z])rope|rotary|theta|mscale|position|context|seq_len|window|^{TAG}$")
"""Names of the settings that a new recipe may change, as for a longer context."""


class Difference(NamedTuple):
    """A setting with its value in the run and in another line."""

    name: str
    in_run: str
    other: str

    @property
    def is_changeable(self) -> bool:
        return CHANGEABLE.search(self.name) is not None

    def describe(self, who: str = "the learner") -> str:
        return f"{self.name:.200} is {self.in_run:.200} in the run and {self.other:.200} in {who}"


def with_settings(line: str, settings: Mapping[str, object]) -> str:
    """Append settings to a line, as many as fit. A long value is replaced by its checksum."""
    return _with_texts(line, {name: _format_setting(name, value) for name, value in settings.items()})


def updated_settings(run: str, learner: str) -> str:
    """Return the learner's line, with those settings of the run that it lacks."""
    stated = parse_settings(learner)
    return _with_texts(learner, {name: text for name, text in parse_settings(run).items() if name not in stated})


def _with_texts(line: str, texts: Mapping[str, str]) -> str:
    for name, text in texts.items():
        extended = f"{line}{SEPARATOR}{name}={text}"
        if len(extended) <= EXTRA_LENGTH_MAX and name.isprintable():
            line = extended
    return line


def _format_setting(name: str, value: object) -> str:
    return str(value) if name.startswith(SAVED) else _format_value(value)  # An export needs the whole value.


def _format_value(value: object) -> str:
    if isinstance(value, float) and value.is_integer():
        value = int(value)  # 10000.0 and 10000 are the same setting
    elif isinstance(value, set | frozenset):
        value = sorted(value, key=ascii)  # Their order differs between processes.
    text = ascii(value)
    if len(text) > VALUE_LENGTH_MAX:
        return f"<checksum {zlib.crc32(text.encode()):08x}>"
    return text


def differences(run: str, learner: str) -> Iterator[Difference]:
    """Yield the settings in which two lines differ."""
    learner_settings = parse_settings(learner)
    for name, run_value in parse_settings(run).items():
        learner_value = learner_settings.get(name, run_value)
        if name != HINT and not name.startswith(SAVED) and learner_value != run_value:
            yield Difference(name, run_value, learner_value)


def conflict(run: str, learner: str, who: str = "the learner") -> str | None:
    """Describe the first setting in which two lines differ, or return None if they agree."""
    first = next(differences(run, learner), None)
    return None if first is None else first.describe(who)


def export_conflict(run: str, settings: Mapping[str, object], who: str) -> str | None:
    """Describe the first of an export's settings that differs from the run's line, or return None."""
    tag, _, _ = run.partition(SEPARATOR)
    return conflict(run, with_settings(tag, settings), who)


def program_hint(line: str) -> str | None:
    """Return the program or the recipe that a line names, if any."""
    text = parse_settings(line).get(HINT)
    return None if text is None else text.strip("'")


def parse_settings(line: str) -> dict[str, str]:
    """Return the text of each value in a line."""
    tag, *assignments = line.split(SEPARATOR)
    settings = {TAG: repr(tag)}
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        settings[name] = value
    return with_present_names(settings)
