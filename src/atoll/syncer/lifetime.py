"""The background tasks of a term, and the outcome or error with which it ends."""

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from functools import cached_property
from typing import Any

from atoll.syncer.machine.roles import TermEnd


class Lifetime:
    """Ends at the first call of `finish` or `fail`, or when one of its tasks raises. Use it only in the event loop."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    @cached_property
    def _outcome(self) -> asyncio.Future[TermEnd]:
        return asyncio.get_running_loop().create_future()

    @property
    def has_ended(self) -> bool:
        return self._outcome.done()

    async def wait(self) -> TermEnd:
        """Wait for the end, and return its outcome or raise the error."""
        return await self._outcome

    def finish(self, end: TermEnd) -> None:
        if not self.has_ended:
            self._outcome.set_result(end)

    def fail(self, error: BaseException) -> None:
        if not self.has_ended:
            self._outcome.set_exception(error)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine in the background. If it raises, the syncer fails."""
        # In a fresh context, the task does not act as the site whose call has spawned it (serving/access.py).
        task = asyncio.create_task(work, context=Context())
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def cancel_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)
