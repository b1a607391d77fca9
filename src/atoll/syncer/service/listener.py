"""Keeps the server of a syncer process from one role to the next, and answers sites while nobody leads the run."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from atoll.common.files.store_errors import is_temporary
from atoll.errors import RunError
from atoll.monitor.remote.remote_status import NO_STATUS_YET, public_status
from atoll.monitor.view.overview import Overview
from atoll.monitor.view.reader import fold_run
from atoll.monitor.view.run_view import RunView
from atoll.protocol.messages import RUN_OVER, RUN_PAUSED
from atoll.storage.directory.operator_requests import pause_cause
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.tape.files import load_past
from atoll.syncer.machine.roles import Role
from atoll.syncer.service.options import SyncerCommand, recipe_options_for
from atoll.syncer.service.preflight import where_to_listen
from atoll.syncer.service.run_access import given_address, urls_in
from atoll.syncer.serving.credentials import identity_of
from atoll.syncer.serving.idle import IdleAnswers
from atoll.syncer.serving.review_desk import ReviewDesk
from atoll.syncer.serving.server import GOODBYE_S, Ports, Server
from atoll.syncer.serving.services import Services
from atoll.syncer.serving.throttled_log import ThrottledLog


class Listener:
    """Opens the ports when a role first needs them. Only a standby closes them again."""

    def __init__(self, options: SyncerCommand, warn: Callable[[str], None]) -> None:
        self._options = options
        self._run = options.run
        self._warn = warn
        self._server: Server | None = None
        self._refusing: Services | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._has_warned = False
        self._reviews_seen_ns: dict[str, int] = {}

    def address(self) -> tuple[str, int]:
        """Return the host and the port that are open, or else those to open. Raises RunError if they are in use."""
        if self._server is None:
            return where_to_listen(self._run, self._options.listen)
        return self._server.ports.host, self._server.ports.port

    async def open(self, ports: Ports) -> Server:
        """Return the server with these ports. Raises RunError if one is in use."""
        if self._server is not None and self._server.ports != ports:  # A reopened run has a new certificate.
            await self.close()
        if self._server is None:
            self._server = Server(ports)
            await self._server.start()
        return self._server

    async def close(self) -> None:
        await self.stop_refusing()
        if self._server is not None:
            await self._server.close()
        self._server = None

    def note_review(self, name: str) -> None:
        """Record that the leader restarts the sites for this review, so that the pause does not restart them again."""
        self._reviews_seen_ns.setdefault(name, time.monotonic_ns())

    async def refuse_sites(self, run_id: str, role: Role) -> None:
        """Tell all sites that the run is paused or over. Only warn if another syncer still holds the port."""
        if self._refusing is not None:
            for task in self._tasks:
                if task.done():
                    task.result()  # This raises the error of a ticket that stays unreadable.
            return
        try:
            await self._begin_refusing(run_id, role)
        except RunError as error:
            if is_temporary(error):
                raise
            if not self._has_warned:
                self._warn(f"this syncer cannot answer sites yet: {error}")
            self._has_warned = True

    async def stop_refusing(self) -> None:
        """Make calls wait for the next role."""
        if self._refusing is None:
            return
        assert self._server is not None
        for task in self._tasks:
            task.cancel()
        self._refusing.observers.end(over=False)
        self._refusing = None
        await self._server.end_role(GOODBYE_S)

    async def _begin_refusing(self, run_id: str, role: Role) -> None:
        run = self._run
        host, port = self.address()
        identity = await asyncio.to_thread(identity_of, run)
        address = await asyncio.to_thread(given_address, self._options, run)
        past = await asyncio.to_thread(load_past, run / TAPE_FOLDER)
        recipe_options = await asyncio.to_thread(recipe_options_for, self._options)
        desk = ReviewDesk(run, recipe_options, self._reviews_seen_ns)
        await desk.poll()
        answers = IdleAnswers(run_id, RUN_OVER if role is Role.OVER else RUN_PAUSED, past.snapshot, desk)
        server = await self.open(Ports(host, port, bool(urls_in(address or "")), identity.tls))
        services = Services(
            run,
            answers,
            answers,
            identity=identity,
            relay=server.relay,
            status=lambda: asyncio.to_thread(self._read_status),
            log=ThrottledLog(self._warn),
        )
        services.tickets.load()
        if answers.is_over:
            services.observers.end(over=True)
        self._refusing = services
        self._tasks = [
            asyncio.create_task(services.tickets.follow(server.reserve, self._warn)),
            asyncio.create_task(desk.follow()),
        ]
        server.begin_role(services)

    def _read_status(self) -> bytes:
        if Overview(self._run).is_far_behind:  # The site would take the long wait for a lost syncer.
            return NO_STATUS_YET
        view = RunView()
        view.lifecycle.pause_cause = pause_cause(self._run)
        view.lifecycle.suspend(is_tape_closed=True)
        with suppress(RunError):  # No learner has joined yet.
            view = fold_run(self._run)
        return public_status(view)
