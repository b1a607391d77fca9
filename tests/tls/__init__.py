"""Two certificates with their keys, made by the command of docs/guide/training-loop.md. They protect nothing: the keys
are public."""

from __future__ import annotations

from pathlib import Path

HERE = Path(__file__).parent


def paths_of(name: str) -> dict[str, str]:
    """Environment of who listens with `run` or `other`."""
    return {"ATOLL_TLS_CERT": str(HERE / f"{name}.crt"), "ATOLL_TLS_KEY": str(HERE / f"{name}.key")}
