"""Settings that give a model's tensors their meaning, as the line of text that a learner sends when it joins.

    COMPATIBILITY_TAG ;; NAME=VALUE ;; NAME=VALUE ...

Only settings that both sides have are compared, because sites may use different tools and versions.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping

from atoll.tensors.layout import EXTRA_LENGTH_MAX

SEPARATOR = " ;; "
VALUE_LENGTH_MAX = 60
HINT = "made by"
"""Name of the only setting that is not compared. It names the training program or its recipe, for advice on exports."""
RECIPE = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*", re.ASCII)
"""MODULE:CONFIG, the name of a function that returns a program's config."""


def with_settings(line: str, settings: Mapping[str, object]) -> str:
    """Append settings to a line, as many as fit. A long value is replaced by its checksum."""
    for name, value in settings.items():
        extended = f"{line}{SEPARATOR}{name}={_format_value(value)}"
        if len(extended) <= EXTRA_LENGTH_MAX and name.isprintable():
            line = extended
    return line


def _format_value(value: object) -> str:
    if isinstance(value, float) and value.is_integer():
        value = int(value)  # 10000.0 and 10000 are the same setting
    elif isinstance(value, set | frozenset):
        value = sorted(value, key=ascii)  # Their order differs between processes.
    text = ascii(value)
    if len(text) > VALUE_LENGTH_MAX:
        return f"<checksum {zlib.crc32(text.encode()):08x}>"
    return text


def conflict(run: str, learner: str, who: str = "the learner") -> str | None:
    """Describe the first setting in which two lines differ, or return None if they agree."""
    learner_settings = parse_settings(learner)
    for name, run_value in parse_settings(run).items():
        learner_value = learner_settings.get(name, run_value)
        if name != HINT and learner_value != run_value:
            return f"{name:.200} is {run_value:.200} in the run and {learner_value:.200} in {who}"
    return None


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
    settings = {"compatibility_tag": repr(tag)}
    for assignment in assignments:
        name, _, value = assignment.partition("=")
        settings[name] = value
    return settings
