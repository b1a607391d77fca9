"""Speeds up the simulated runs of this folder."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def _pause_garbage_collection() -> Iterator[None]:
    """A world keeps its objects until it ends, so collections during a test would only cost time."""
    gc.disable()
    yield
    gc.enable()
