"""Drives a syncer process through its roles (machine/roles.py), on the real store, ports, clock and signals."""

import asyncio
import gc
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import assert_never

from atoll.common.files.atomic_files import QUIET_S
from atoll.common.files.bucket import BucketPath, poll_s
from atoll.common.files.store_errors import StoreRetry, is_store_away, is_temporary
from atoll.common.script_events import report_line
from atoll.common.state_machine import Wake
from atoll.common.stdio import SIGNAL_STATUS, EndRequests, ending_signals
from atoll.common.thread_pool import in_background
from atoll.errors import AtollError, FencedError, RunError
from atoll.monitor.display.console import Console
from atoll.storage.directory import terms
from atoll.storage.directory.bucket_checks import check_races
from atoll.storage.directory.operator_requests import is_paused
from atoll.storage.directory.process_registry import unregister_syncer
from atoll.storage.directory.run_directory import SETTINGS_FILE, owner_of
from atoll.syncer.driver import Leader
from atoll.syncer.machine.roles import (
    Announce,
    Answer,
    CheckRaces,
    Effect,
    Enter,
    Exit,
    Lead,
    PauseRead,
    Presence,
    ReadPause,
    ReadTape,
    ReadTerm,
    Release,
    Request,
    Role,
    RoleAction,
    RoleEvent,
    RoleOptions,
    Roles,
    Signaled,
    Sleep,
    StoreFailed,
    TakeTerm,
    TapeRead,
    TermBegan,
    TermEnded,
    TermLost,
    TermRead,
    Withdraw,
)
from atoll.syncer.machine.signs import Sign
from atoll.syncer.options import new_run_id
from atoll.syncer.persistence.takeover import POLL_S, is_run_over, read_sign
from atoll.syncer.service.continuation import describe_pause, report_over
from atoll.syncer.service.listener import Listener
from atoll.syncer.service.options import SyncerCommand, check_standby, report_term_end, term_options
from atoll.syncer.service.preflight import check_run_dir


class _Interrupted(Exception):
    """A signal has ended a wait."""


class SyncerService:
    """Takes one role after another, until the run is over or a signal arrives.

    Args:
        options: The command line.
        new_console: Returns the console for a term, or for the time between terms.
        is_stopping: Whether it only ends the run, for `atoll stop`.
        has_waiting_sites: Whether sites may still be waiting in an earlier pause.
    """

    def __init__(
        self,
        options: SyncerCommand,
        new_console: Callable[[], Console],
        *,
        is_stopping: bool = False,
        has_waiting_sites: bool = False,
    ) -> None:
        self._options = options
        self._run = options.run
        stored_id = owner_of(options.run)
        self._run_id = new_run_id() if stored_id is None else stored_id
        role_options = RoleOptions(
            poll_s=poll_s(options.run, POLL_S),
            quiet_s=QUIET_S,
            heartbeat_s=terms.STANDBY_BEAT_S,
            is_new_run=stored_id is None,
            stays=options.service,
            is_stopping=is_stopping,
            has_waiting_sites=has_waiting_sites,
        )
        self._roles = Roles(role_options)
        self._new_console = new_console
        self._console = new_console()
        self._listener = Listener(options, self._console.warn)
        self._retry = StoreRetry(self._warn_of_store)
        self._announced = ""
        self._leader: Leader | None = None
        self._display = ExitStack()
        self._signals = EndRequests()
        self._signal_status: int | None = None
        self._was_signaled = asyncio.Event()
        self.on_ready: Callable[[bool], None] = lambda is_ready: None
        """Called with whether learners can join."""

    def run(self) -> int:
        """Return 0 when the run is over, or 128 plus a signal's number. Raises AtollError if it cannot be served."""
        return asyncio.run(self._take_roles())

    async def _take_roles(self) -> int:
        # Our handlers are installed before the first await, because asyncio's own would cancel this task.
        for number in ending_signals():
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)
        outcome: RoleEvent | Exit = Wake()
        try:
            while not isinstance(outcome, Exit):
                actions = self._roles.handle(outcome, now_s=time.monotonic())
                outcome = await self._perform_all(actions)
        finally:  # After an error, the presences stay, so that the status reports a lost standby.
            self._forget_leader()
            await self._listener.close()
        return outcome.status

    async def _perform_all(self, actions: list[RoleAction]) -> RoleEvent | Exit:
        *effects, last = actions
        try:
            for effect in effects:
                assert isinstance(effect, Effect)
                await self._perform(effect)
            assert isinstance(last, Request | Exit)
            if isinstance(last, Lead) or (isinstance(last, Sleep) and self._roles.has_found_its_role):
                self._retry.record_success()
            return last if isinstance(last, Exit) else await self._answer(last)
        except _Interrupted:
            assert self._signal_status is not None
            return Signaled(self._signal_status)
        except FencedError as error:
            self._forget_leader()
            self._console.warn(str(error))
            return TermLost()
        except (AtollError, OSError) as error:
            self._forget_leader()
            if not self._may_pass(error, last):
                raise
            return await self._record_failure(error)

    async def _record_failure(self, error: AtollError | OSError) -> StoreFailed | Signaled:
        """Return the event that follows an error of the store. Raises RunError once a file has failed for too long."""
        try:
            is_away = await self._read(partial(is_store_away, self._run))
        except _Interrupted:
            assert self._signal_status is not None
            return Signaled(self._signal_status)
        self._retry.record_failure(error, is_store_away=is_away)
        return StoreFailed()

    def _warn_of_store(self, text: str) -> None:
        self._console.announce(text)
        report_line(text)

    def _may_pass(self, error: AtollError | OSError, request: RoleAction) -> bool:
        """Return whether to wait for the store. A wrong path or key must not make a new run wait forever."""
        if self._signal_status is not None or request == TakeTerm(None):
            return False
        is_read = isinstance(request, ReadTerm | ReadTape | ReadPause)
        return is_temporary(error) or (is_read and isinstance(error, OSError))

    # ------------------------------------------------------------ signals

    def _on_signal(self, number: int) -> None:
        """End in good order at the first signal, and at once at the second."""
        earlier_count = self._signals.count
        count = self._signals.receive(number)
        if count == earlier_count:  # The same request has arrived by two routes.
            return
        if count > 1:
            os._exit(SIGNAL_STATUS + number)
        self._signal_status = SIGNAL_STATUS + number
        self._was_signaled.set()
        if self._leader is not None:
            self._leader.pause_for_exit()

    async def _unless_signaled[Result](self, work: Awaitable[Result]) -> Result:
        result = asyncio.ensure_future(work)
        signal = asyncio.create_task(self._was_signaled.wait())
        await asyncio.wait([result, signal], return_when=asyncio.FIRST_COMPLETED)
        signal.cancel()
        if self._was_signaled.is_set():
            result.cancel()
            raise _Interrupted
        return result.result()

    async def _read[Result](self, work: Callable[[], Result]) -> Result:
        """Run `work` in a thread that a store without an answer can block forever, without delaying the exit."""
        result = asyncio.wrap_future(in_background(work))
        return await self._unless_signaled(asyncio.shield(result))

    # ------------------------------------------------------------ requests

    async def _answer(self, request: Request) -> RoleEvent:
        match request:
            case ReadTerm():
                return TermRead(await self._read(partial(read_sign, self._run, request.known)))
            case ReadTape():
                return TapeRead(await self._read(self._is_over))
            case ReadPause():
                return PauseRead(await self._read(partial(is_paused, self._run)))
            case TakeTerm(None):
                return await self._create_run()
            case TakeTerm():
                await self._take_term(request.previous)
                return TermBegan()
            case Lead():
                assert self._leader is not None
                end = await self._leader.wait()
                return TermEnded(end, self._leader.held.term.number, self._signal_status)
            case Sleep():
                await self._unless_signaled(asyncio.sleep(request.duration_s))
                return Wake()
            case _:
                assert_never(request)

    def _is_over(self) -> bool:
        (self._run / SETTINGS_FILE).stat()  # A disk that is not mounted must not look like a run without a tape.
        return is_run_over(self._run)

    async def _create_run(self) -> TermBegan | TermLost:
        """Create the run and lead it, unless another machine with the same command is faster."""
        try:
            check_run_dir(self._run)
            await self._take_term(None)
        except RunError as error:
            owner = None if is_temporary(error) else owner_of(self._run)
            if owner in (None, self._run_id):
                raise
            self._forget_leader()
            self._run_id = owner
            return TermLost()
        return TermBegan()

    async def _take_term(self, previous: Sign | None) -> None:
        if previous is not None and not previous.released:
            self._console.announce(f"syncer {previous.term} on {previous.host} is gone; this one takes over")
        if self._leader is not None:
            await asyncio.to_thread(self._leader.held.tape_writer.close)
            self._forget_leader()
        await self._listener.stop_refusing()
        gc.collect()  # Reference cycles may still hold the model of an earlier term.
        self._console = self._new_console()
        self._announced = ""
        leader = await self._read(partial(self._prepare_leader, None if previous is None else previous.term))
        # The ports open first: a port in use must not leave a directory behind that looks like a run.
        server = await self._listener.open(leader.ports)
        if self._was_signaled.is_set():
            raise _Interrupted
        self._leader = leader
        self._display.enter_context(self._console.displaying())
        await leader.start(server)
        self.on_ready(True)

    def _prepare_leader(self, previous_term: int | None) -> Leader:
        options = term_options(self._options, self._run_id, self._console, previous_term, self._listener.address())
        return Leader(replace(options, on_review=self._listener.note_review))

    def _forget_leader(self) -> None:
        if self._leader is None:
            return
        self._leader = None
        self._display.close()
        self.on_ready(False)
        unregister_syncer(self._run)

    # ------------------------------------------------------------ effects

    async def _perform(self, effect: Effect) -> None:
        match effect:
            case Enter():
                await self._enter(effect)
            case Answer():
                await self._listener.refuse_sites(self._run_id, effect.role)
            case Announce() | Withdraw():
                with suppress(OSError):  # The presence then expires, or the next heartbeat repeats it.
                    await asyncio.to_thread(self._write_presence, effect)
            case CheckRaces():
                if isinstance(self._run, BucketPath):
                    await self._read(partial(check_races, self._run))
            case Release():
                await asyncio.to_thread(self._release, effect)
            case _:
                assert_never(effect)

    async def _enter(self, entry: Enter) -> None:
        await self._listener.stop_refusing()
        if entry.role is Role.STANDING_BY:
            await self._listener.close()
            if entry.leader is None:
                return
            await self._read(partial(check_standby, self._options))
            self._announce(f"standing by: syncer {entry.leader.term} on {entry.leader.host} holds the run")
        elif entry.role is Role.PAUSED:
            self._announce(await self._read(partial(describe_pause, self._run)))
        else:
            await self._read(partial(report_over, self._run, self._console.announce))

    def _announce(self, text: str) -> None:
        """Show a role on the console and to the launcher, unless it was the last one shown."""
        if text != self._announced:
            self._announced = text
            self._console.announce(text)
            report_line(text)

    def _write_presence(self, change: Announce | Withdraw) -> None:
        is_waiting = isinstance(change, Announce)
        if change.presence is Presence.IDLE:
            terms.announce_waiting(self._run, terms.IDLE_FILE, is_waiting=is_waiting)
        elif isinstance(change, Withdraw) and change.is_takeover:
            terms.announce_takeover(self._run)
        else:
            terms.announce_waiting(self._run, terms.STANDBY_FILE, is_waiting=is_waiting)

    def _release(self, release: Release) -> None:
        assert self._leader is not None
        self._display.close()
        self._leader.release()
        report_term_end(self._run, self._console, release.end, is_exiting=self._signal_status is not None)
        self._forget_leader()
