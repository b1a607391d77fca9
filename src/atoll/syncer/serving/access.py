"""Checks the ticket of every call, ends the calls of revoked tickets, and tracks who may transfer bytes (R35)."""

import asyncio
import hmac
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial
from operator import countOf
from typing import Any

import grpc

from atoll.protocol import channel as wire_channel
from atoll.protocol.messages import SessionId
from atoll.protocol.sites import OWNER, name_at, site_of_token, ticket_of_token
from atoll.protocol.validation import WireError
from atoll.storage.directory.site_tickets import SiteTicket, TicketState, digest_of
from atoll.syncer.serving.relay import Relay

OBSERVERS_CALLS = ("Observe", "Fetch", "Measure", "Status", "Follow")
"""The calls that a read-only ticket allows."""
LIMITED_CALLS = (*OBSERVERS_CALLS, "Watch", "Evaluated", "EvaluationFailed", "ConfirmStop")
LINGER_S = 60.0
"""Seconds for which a learner may still transfer bytes after its control stream has ended."""
LINGERING_MAX = 8192
OBSERVER_CALLS_MAX = 256
"""Maximum number of open calls per site for each method in LIMITED_CALLS."""
TICKET_UNREADABLE = "the syncer cannot read the ticket in its store right now"
caller_site: ContextVar[str] = ContextVar("caller_site", default=OWNER)
caller_address: ContextVar[str] = ContextVar("caller_address", default="")


def name_fault(name: str) -> str | None:
    """Return why the current call's ticket may not act under this learner name, or None if it may."""
    site = caller_site.get()
    allowed = name_at(name.partition("@")[0], site)
    if name == allowed:
        return None
    return f"the name {name} does not belong to site {site}; join as {allowed}"


class OpenCall:
    """A call in progress that another task may end."""

    def __init__(self) -> None:
        self.deadline = asyncio.timeout(None)
        self.status: tuple[grpc.StatusCode, str] | None = None

    def end(self, code: grpc.StatusCode, text: str) -> None:
        """Interrupt the handler, and end the call with this status."""
        if self.status is None:
            self.status = code, text
            self.deadline.reschedule(0)


@asynccontextmanager
async def open_call(context: Any) -> AsyncIterator[OpenCall]:
    """Run a handler's block until it returns or `OpenCall.end` is called."""
    call = OpenCall()
    try:
        async with call.deadline:
            yield call
    except TimeoutError:
        if call.status is None:
            raise
        await context.abort(*call.status)


class AccessControl(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Refuses calls without a valid ticket, before any handler of a server sees them.

    Args:
        internal_digest: Digest of the token of the run's shards. If that is empty, anybody may call.
        relay: The server's relay, which has the callers' real addresses.
        on_stranger: Called with the peer and a message for each refused call.
        on_unknown: Awaited with a ticket's name before its token is refused, in case the ticket is brand new. It may
            call `update`, and returns False if the store cannot tell.
        on_expired: Called with the site and the reason when it tries to join with an expired ticket.
    """

    def __init__(
        self,
        internal_digest: str,
        relay: Relay,
        on_stranger: Callable[[str, str], None],
        on_unknown: Callable[[str], Awaitable[bool]] | None = None,
        on_expired: Callable[[str, str], None] | None = None,
    ) -> None:
        self._internal_digest = internal_digest
        self._is_open_to_all = internal_digest == digest_of("")
        self._on_stranger = on_stranger
        self._on_unknown = on_unknown
        self._on_expired = on_expired
        self._relay = relay
        self.tickets: dict[str, SiteTicket] = {}
        self._calls: dict[OpenCall, tuple[str, str]] = {}
        """Token and method of each call of a site."""

    def update(self, tickets: Iterable[SiteTicket]) -> None:
        """Replace the sites' tickets, and end all calls that they no longer allow."""
        self.tickets = {ticket.site: ticket for ticket in tickets}
        for call, (token, method) in self._calls.items():
            if fault := self._fault(token, method):
                call.end(grpc.StatusCode.PERMISSION_DENIED, fault)

    async def intercept_service(self, continuation: Callable[[Any], Awaitable[Any]], details: Any) -> Any:
        """Return the handler of this call, or one that refuses it. An unknown method needs no token."""
        handler = await continuation(details)
        token = wire_channel.token_in(details.invocation_metadata)
        method = details.method.rpartition("/")[2]
        if handler is None:
            return None
        if self._is_open_to_all or hmac.compare_digest(digest_of(token), self._internal_digest):
            return grpc.stream_stream_rpc_method_handler(partial(self._run_admitted, handler))
        site = site_of_token(token)
        if token and self._ticket_of(token) is None and self._on_unknown is not None:
            is_certain = await self._on_unknown(ticket_of_token(token))
            if not is_certain and self._ticket_of(token) is None:  # The caller tries again, as in an outage.
                return self._make_refusing_handler(method, grpc.StatusCode.UNAVAILABLE, TICKET_UNREADABLE)
        if site == OWNER and self._ticket_of(token) is None:
            return self._make_refusing_handler(method, grpc.StatusCode.UNAUTHENTICATED, "the token is missing or wrong")
        if fault := self._fault(token, method):
            is_join = method in ("Session", "Watch")
            if is_join and self._on_expired is not None and self._is_expired_for_training(token):
                self._on_expired(site, fault)
            return self._make_refusing_handler(method, grpc.StatusCode.PERMISSION_DENIED, fault)
        return grpc.stream_stream_rpc_method_handler(self._make_revocable(handler, token, method))

    def _ticket_of(self, token: str) -> SiteTicket | None:
        ticket = self.tickets.get(ticket_of_token(token))
        if ticket is not None and hmac.compare_digest(digest_of(token).encode(), ticket.digest.encode()):
            return ticket
        return None

    def _is_expired_for_training(self, token: str) -> bool:
        ticket = self._ticket_of(token)
        return ticket is not None and ticket.state == TicketState.EXPIRED and not ticket.read_only

    def _fault(self, token: str, method: str) -> str | None:
        """Return why a site's token does not allow this method, or None if it does."""
        ticket = self._ticket_of(token)
        if ticket is None or ticket.state != TicketState.VALID:
            return invalid_text(ticket_of_token(token), None if ticket is None else ticket.state)
        if method == "Shard":
            return f"the ticket of site {ticket.site} cannot run a shard; give it the run's directory or bucket"
        if ticket.read_only and method not in OBSERVERS_CALLS:
            return f"the ticket of site {ticket.site} is read-only; ask the run's owner for one that allows training"
        return None

    def _make_revocable(self, handler: Any, token: str, method: str) -> Any:
        """Wrap a handler, so that `update` can end the call while it runs."""

        async def serve(requests: Any, context: Any) -> None:
            if fault := self._fault(token, method):  # The ticket was revoked since the call arrived.
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, fault)
            site = site_of_token(token)
            is_limited = method in LIMITED_CALLS and site != OWNER
            if is_limited and countOf(self._calls.values(), (token, method)) >= OBSERVER_CALLS_MAX:
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "this site has too many calls open")
            caller_site.set(site)
            async with open_call(context) as call:
                self._calls[call] = token, method
                try:
                    await self._run_admitted(handler, requests, context)
                finally:
                    del self._calls[call]

        return serve

    async def _run_admitted(self, handler: Any, requests: Any, context: Any) -> None:
        peer = context.peer()
        self._relay.admit(peer)
        caller_address.set(self._relay.address_of(peer))
        await _run_as_stream(handler, requests, context)

    def _make_refusing_handler(self, method: str, code: grpc.StatusCode, text: str) -> Any:
        caller = "an observer" if method in (*OBSERVERS_CALLS, "Evaluated", "EvaluationFailed") else "a learner"

        async def refuse(_: Any, context: Any) -> None:
            peer = self._relay.address_of(context.peer())
            self._on_stranger(peer, f"{caller} at {peer} was refused, because {text}")
            await context.abort(code, text)

        # All four kinds of calls look the same on the wire.
        return grpc.stream_stream_rpc_method_handler(refuse)


async def _run_as_stream(handler: Any, requests: Any, context: Any) -> None:
    """Run a handler of any kind as a stream, so that the call can be ended while it waits for its request."""
    if handler.stream_stream is not None:
        await handler.stream_stream(requests, context)
        return
    request = await context.read()
    if request is grpc.aio.EOF:
        return
    if handler.unary_stream is not None:
        await handler.unary_stream(request, context)
    else:
        response = await handler.unary_unary(request, context)
        await context.write(response)


def invalid_text(site: str, state: str | None) -> str:
    """Return the message for a site whose ticket is in this state, which is None for an unknown ticket."""
    if state == TicketState.REVOKED:
        what = "was revoked"
    elif state == TicketState.EXPIRED:
        what = "has expired"
    else:
        what = "is unknown or was replaced"
    return f"the ticket of site {site} {what}; ask the run's owner for a new one"


class CallLimit:
    """Limits the open calls of one kind for each ticket, so that no site can lock out another."""

    def __init__(self, calls_max: int, kind: str) -> None:
        self._calls_max = calls_max
        self._refusal = f"this ticket already has {calls_max} {kind}, its limit"
        self.open: Counter[str] = Counter()

    @asynccontextmanager
    async def admitted(self, context: Any) -> AsyncIterator[None]:
        """Count a call during this block. Abort it if it exceeds the limit or breaks the protocol."""
        site = caller_site.get()
        if self.open[site] >= self._calls_max:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, self._refusal)
        self.open[site] += 1
        try:
            async with reporting_faults(context):
                yield
        finally:
            self.open[site] -= 1


class Sessions:
    """Sessions that may transfer bytes: those with a control stream, and those whose stream ended within LINGER_S."""

    def __init__(self, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s = clock_s
        self._streams: Counter[SessionId] = Counter()
        self._lingering_s: dict[SessionId, float] = {}

    def opened(self, session: SessionId) -> None:
        """Record a new stream of a session. An older one may still be open."""
        self._streams[session] += 1
        self._lingering_s.pop(session, None)

    def closed(self, session: SessionId) -> None:
        """Record that a stream of a session ended."""
        self._streams[session] -= 1
        if self._streams[session]:
            return
        del self._streams[session]
        self._lingering_s[session] = self._clock_s()
        while True:  # This stops at the session that was just added, if not before.
            oldest = next(iter(self._lingering_s))
            if len(self._lingering_s) <= LINGERING_MAX and self._lingers(oldest):
                return
            del self._lingering_s[oldest]

    def _lingers(self, session: SessionId) -> bool:
        closed_s = self._lingering_s.get(session)
        return closed_s is not None and self._clock_s() < closed_s + LINGER_S

    def __contains__(self, session: SessionId) -> bool:
        return session in self._streams or self._lingers(session)


@asynccontextmanager
async def reporting_faults(context: Any) -> AsyncIterator[None]:
    """Abort the call with a one-line message if the peer breaks the protocol."""
    try:
        yield
    except WireError as error:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
