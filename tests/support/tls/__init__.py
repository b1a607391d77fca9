"""Folders for ATOLL_CREDENTIALS. They protect nothing, because their secrets are public.

`run` and `other` have a certificate and its key, made as in docs/guide/security.md. `right` and `wrong` have a
token.
"""

from __future__ import annotations

from pathlib import Path

TLS_FOLDER = Path(__file__).parent


def credentials(name: str) -> dict[str, str]:
    """Return the environment that selects one of the folders."""
    return {"ATOLL_CREDENTIALS": str(TLS_FOLDER / name)}
