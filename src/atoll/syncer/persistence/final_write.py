"""Retries the last writes of a run while its store is full or unreachable."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from atoll.common.atomic_files import END_WAIT_S, RETRY_S, Patience
from atoll.common.bucket import Location
from atoll.errors import RunError

T = TypeVar("T")


async def write_at_last(
    what: str, work: Callable[[], Awaitable[T]], run_dir: Location, show: Callable[[str], None]
) -> T:
    """Repeat `work` for up to END_WAIT_S while its store is full or unreachable. Then it raises RunError."""
    patience = Patience(lambda error: show(f"{_failed(what, error)}; waiting up to {END_WAIT_S:.0f} s for the store"))
    while True:
        try:
            return await work()
        except OSError as error:
            if not patience.again(error):
                rescue = f"`atoll export {run_dir} --to DIR` writes the model from its checkpoint"
                raise RunError(f"{_failed(what, error)}; {rescue}") from error
        await asyncio.sleep(RETRY_S)


def _failed(what: str, error: OSError) -> str:
    return f"{what} cannot be written ({error.strerror or error})"
