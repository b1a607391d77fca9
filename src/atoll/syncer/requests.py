"""Carries out the owner's requests while this syncer leads the run."""

import asyncio
from collections.abc import Callable

from atoll.common.files.bucket import Location
from atoll.protocol.validation import one_line
from atoll.storage.directory import operator_requests
from atoll.syncer.lifetime import Lifetime
from atoll.syncer.machine.events import SettingsRequested, StopRequested
from atoll.syncer.machine.roles import TermEnd
from atoll.syncer.machine_runner import MachineRunner
from atoll.syncer.persistence.tape_writer import TapeWriter


class RequestFile:
    """Handles the requests that commands such as `atoll stop` and `atoll set` leave in the run's store."""

    def __init__(
        self,
        run_dir: Location,
        runner: MachineRunner,
        tape_writer: TapeWriter,
        lifetime: Lifetime,
        notice: Callable[[str], None],
    ) -> None:
        self._run_dir = run_dir
        self._runner = runner
        self._tape_writer = tape_writer
        self._lifetime = lifetime
        self._notice = notice
        self.is_open = True
        """False once a pause has begun. The machine may then ignore a request, so it is left to the next holder."""

    async def poll(self) -> None:
        """Handle the pending request, if any. It is removed only once its answer is stored, so no crash loses it."""
        request = await asyncio.to_thread(operator_requests.pending_request, self._run_dir)
        if request is None or not self.is_open:
            return
        if self._runner.machine is not None:
            self._apply(request)
            await self._remove_once_stored()
        elif request.stop:
            await asyncio.to_thread(operator_requests.remove_request, self._run_dir)
            self._lifetime.finish(TermEnd.OVER)

    async def stop_if_requested(self) -> None:
        """Begin a pending stop before learners connect, so that those of a paused run do not train on."""
        request = await asyncio.to_thread(operator_requests.pending_request, self._run_dir)
        if request is not None and request.stop:
            self._apply(request)
            self._lifetime.spawn(self._remove_once_stored())

    async def _remove_once_stored(self) -> None:
        await self._tape_writer.all_stored()
        await asyncio.to_thread(operator_requests.remove_request, self._run_dir)

    def _apply(self, request: operator_requests.OperatorRequest) -> None:
        if request.note:
            self._notice(one_line(request.note))
        elif request.stop:
            self._notice("stopped by an operator: learners upload their last work")
            self._runner.dispatch(StopRequested())
        else:
            self._runner.dispatch(SettingsRequested(request.name, tuple(request.changes.items())))
