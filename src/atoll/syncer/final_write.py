"""Retries the last writes of a run while the disk is full."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

from atoll.common.atomic_files import END_WAIT_S, RETRY_S, Patience
from atoll.errors import RunError

T = TypeVar("T")


async def write_at_last(what: str, work: Callable[[], Awaitable[T]], run_dir: Path, show: Callable[[str], None]) -> T:
    """Repeat `work` for up to END_WAIT_S while the disk is full. Raises RunError if it still fails then."""
    patience = Patience(lambda error: show(f"{_failed(what, error)}; waiting up to {END_WAIT_S:.0f} s for disk space"))
    while True:
        try:
            return await work()
        except OSError as error:
            if not patience.again(error):
                rescue = f"`atoll export {run_dir} --to DIR` writes the model from the merged fragments"
                raise RunError(f"{_failed(what, error)}; {rescue}") from error
        await asyncio.sleep(RETRY_S)


def _failed(what: str, error: OSError) -> str:
    return f"{what} cannot be written ({error.strerror or error})"
