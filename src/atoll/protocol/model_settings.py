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
"""Name of the only value that is not compared: the program or the recipe, for the advice on how to export."""
RECIPE = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_]\w*", re.ASCII)
"""MODULE:CONFIG, a recipe of torchtitan."""


def with_settings(line: str, settings: Mapping[str, object]) -> str:
    """Append settings to a line, as many as fit. A long value is replaced by its checksum."""
    for name, value in settings.items():
        text = ascii(int(value) if isinstance(value, float) and value.is_integer() else value)
        text = text if len(text) <= VALUE_LENGTH_MAX else f"<checksum {zlib.crc32(text.encode()):08x}>"
        if len(longer := f"{line}{SEPARATOR}{name}={text}") <= EXTRA_LENGTH_MAX and name.isprintable():
            line = longer
    return line


def conflict(run: str, learner: str, who: str = "the learner") -> str | None:
    """Describe the first setting in which two lines differ; None if they agree."""
    ours = parse_settings(run)
    theirs = parse_settings(learner)
    name = next((name for name, value in ours.items() if name != HINT and theirs.get(name, value) != value), None)
    return name and f"{name:.200} is {ours[name]:.200} in the run and {theirs[name]:.200} in {who}"


def parse_settings(line: str) -> dict[str, str]:
    """Return the text of each value in a line."""
    tag, *settings = line.split(SEPARATOR)
    return {"compatibility_tag": repr(tag)} | dict(each.partition("=")[::2] for each in settings)
