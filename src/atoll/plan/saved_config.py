"""What a script has set in a Hugging Face model's configuration, on its way from a learner to an export.

It travels in the line of model_settings.py, with one entry per key, such as `saved net.config.pad_token_id=0`. The
syncer does not compare these entries, so the run keeps those of the site that has started its recipe.
"""

import json
from collections.abc import Mapping
from typing import Any

SAVED = "saved "
"""Start of the name of such an entry."""


def saved_text(value: object) -> str:
    """Return a value as JSON that cannot contain the separator of entries."""
    return json.dumps(value, separators=(",", ":")).replace(";", r"\u003b")


def saved_values(texts: Mapping[str, str], path: str) -> dict[str, Any]:
    """Return the saved keys of one object, such as "net.config", from the parsed line of a run."""
    start = f"{SAVED}{path}."
    return {name.removeprefix(start): json.loads(text) for name, text in texts.items() if name.startswith(start)}
