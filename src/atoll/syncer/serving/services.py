"""The calls that a syncer answers in one role, and the tickets that allow them."""

from typing import Any

import grpc

from atoll.common.files.bucket import Location
from atoll.storage.directory.site_tickets import SiteTicket
from atoll.syncer.serving.access import AccessControl
from atoll.syncer.serving.control_service import ControlService, StreamListener
from atoll.syncer.serving.credentials import Identity
from atoll.syncer.serving.observer_service import Observers
from atoll.syncer.serving.refusal_log import RefusalLog
from atoll.syncer.serving.relay import Relay
from atoll.syncer.serving.report_service import Reports, StatusReader
from atoll.syncer.serving.served_run import ServedRun
from atoll.syncer.serving.tape_quota import TapeQuota
from atoll.syncer.serving.throttled_log import ThrottledLog
from atoll.syncer.serving.ticket_watch import TicketWatch


class Services:
    """Every role serves learners' streams, observers and the status. A leader adds further `handlers`.

    Args:
        run_dir: The run's store.
        run: Answers the questions of observers.
        listener: Receives the learners' streams, and the changes of tickets.
        identity: Has the digests of the run's own tokens. A finished run no longer stores the owner's token itself.
        relay: The server's relay, which has the callers' real addresses.
        status: Returns the status as JSON.
        log: Shows refusals.
    """

    def __init__(
        self,
        run_dir: Location,
        run: ServedRun,
        listener: StreamListener,
        *,
        identity: Identity,
        relay: Relay,
        status: StatusReader | None,
        log: ThrottledLog,
    ) -> None:
        self._listener = listener
        self._refusals = RefusalLog(log)
        self.tickets = TicketWatch(run_dir, self._set_tickets, listener.lock_out, identity.owner_digest)
        self.access = AccessControl(
            identity.internal_digest, relay, log.write, self.tickets.look_up, self._refusals.record
        )
        self.control = ControlService(listener, TapeQuota(run.tape_bytes, log.write), self._refusals)
        self.observers = Observers(run)
        reports = Reports(run_dir, run, status)
        self.handlers = [
            self.control.handlers(),
            self.observers.control_handlers(self._refusals.report),
            reports.handlers(),
        ]

    async def serve_call(self, details: Any, requests: Any, context: Any) -> None:
        """Check a call's ticket, and run its handler."""
        handler = await self.access.intercept_service(self._find_handler, details)
        await handler.stream_stream(requests, context)

    async def _find_handler(self, details: Any) -> Any:
        for table in self.handlers:
            handler = table.service(details)
            if handler is not None:
                return handler
        return grpc.stream_stream_rpc_method_handler(_end_like_an_outage)

    def _set_tickets(self, tickets: tuple[SiteTicket, ...]) -> None:
        self.access.update(tickets)
        self._listener.set_tickets(tickets)


async def _end_like_an_outage(requests: Any, context: Any) -> None:
    """End a call that needs the run's model, so that its caller tries again."""
    await context.abort(grpc.StatusCode.UNAVAILABLE, "the syncer does not serve this call now")
