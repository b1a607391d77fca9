"""Turns signals and operators' requests into pauses, stops and changes of settings."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable

from atoll.common.bucket import Location
from atoll.common.stdio import EndRequests, ending_signals
from atoll.protocol.validation import one_line
from atoll.storage.directory import operator_requests, terms
from atoll.syncer.lifetime import Lifetime
from atoll.syncer.machine.events import SettingsRequested, StopRequested
from atoll.syncer.machine_runner import MachineRunner
from atoll.syncer.persistence.tape_writer import TapeWriter

SIGNAL_STATUS = 128
"""By convention, a process that a signal ends exits with this plus the signal's number."""


class Pauses:
    """Tracks why the syncer pauses, and calls `begin_pause(cause)` when it must.

    The cause matters afterward: a standby takes over from a preempted syncer, but not if the user wanted the pause.
    """

    def __init__(self, run_dir: Location, begin_pause: Callable[[str], None]) -> None:
        self._run_dir = run_dir
        self._begin_pause = begin_pause
        self._signals = EndRequests()
        self.exit_status: int | None = None
        """The status with which the syncer will exit; None until a pause has begun."""
        self.is_requested = False
        """Whether the user wants the pause."""

    def handle_signals(self) -> None:
        """Pause at the first ending signal, and exit at once at the second."""
        for number in ending_signals():
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)

    def request(self) -> None:
        """Pause because an operator has asked for it."""
        self.is_requested = True
        if self.exit_status is None:
            self._pause(signal.SIGTERM, "atoll pause")

    def conclude(self, exit_status: int) -> bool:
        """Remove a pending request for a pause as the syncer exits. Return whether a standby should take over."""
        was_announced = terms.announced_pause(self._run_dir) is terms.PauseCause.REQUESTED
        request = operator_requests.pending_request(self._run_dir)
        if request is not None and request.pause:
            operator_requests.remove_request(self._run_dir)
            self.is_requested = True
        return exit_status == SIGNAL_STATUS + signal.SIGTERM and not (was_announced or self.is_requested)

    def _on_signal(self, number: int) -> None:
        """Pause at the first signal, and exit at once at the second."""
        earlier_count = self._signals.count
        count = self._signals.receive(number)
        if count == earlier_count:  # The same request has arrived by two routes.
            return
        if count > 1:
            os._exit(SIGNAL_STATUS + number)
        cause = terms.PauseCause.REQUESTED
        # SIGTERM may be a preemption, unless its sender has announced another cause in the run's directory.
        if number == signal.SIGTERM and not self.is_requested:
            cause = terms.announced_pause(self._run_dir)
        self.is_requested = cause is terms.PauseCause.REQUESTED
        self._pause(number, cause.value)

    def _pause(self, signal_number: int, cause: str) -> None:
        self.exit_status = SIGNAL_STATUS + signal_number
        self._begin_pause(cause)


class RequestFile:
    """Carries out the requests that commands such as `atoll stop` and `atoll set` leave in the run's store."""

    def __init__(
        self,
        run_dir: Location,
        pauses: Pauses,
        runner: MachineRunner,
        tape_writer: TapeWriter,
        lifetime: Lifetime,
        notice: Callable[[str], None],
    ) -> None:
        self._run_dir = run_dir
        self._pauses = pauses
        self._runner = runner
        self._tape_writer = tape_writer
        self._lifetime = lifetime
        self._notice = notice

    async def poll(self) -> None:
        """Handle the pending request, if any. It is removed only once its answer is stored, so no crash loses it."""
        request = await asyncio.to_thread(operator_requests.pending_request, self._run_dir)
        if request is None:
            return
        if request.pause:
            # The request stays until the syncer exits, so that a standby that takes over meanwhile pauses too.
            self._pauses.request()
        elif self._runner.machine is not None:
            self._apply(request)
            await self._tape_writer.all_stored()
            await self._remove_request()
        elif request.stop:
            await self._remove_request()
            self._lifetime.finish(0)

    def _apply(self, request: operator_requests.OperatorRequest) -> None:
        if request.note:
            self._notice(one_line(request.note))
        elif request.stop:
            self._notice("stopped by an operator: learners upload their last work")
            self._runner.dispatch(StopRequested())
        else:
            self._runner.dispatch(SettingsRequested(request.name, tuple(request.changes.items())))

    async def _remove_request(self) -> None:
        await asyncio.to_thread(operator_requests.remove_request, self._run_dir)
