"""Tables from the papers."""

from __future__ import annotations

import json
from importlib.resources import files
from typing import Any


def table(name: str) -> dict[str, Any]:
    """Load a published table: `goodput` or `bandwidth`."""
    found: dict[str, Any] = json.loads(files(__name__).joinpath(f"{name}_table.json").read_text(encoding="utf-8"))
    return found
