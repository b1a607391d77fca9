"""The gRPC control service: one message stream per agent."""

import asyncio
from dataclasses import dataclass
from typing import Any

import grpc

from atoll.common.limits import Word
from atoll.protocol import codec
from atoll.protocol.channel import CONTROL
from atoll.protocol.config import LEARNERS_MAX
from atoll.protocol.messages import Announce, Hello, LearnerMessage, RefusalKind, Refuse
from atoll.protocol.validation import WireError
from atoll.protocol.versions import protocol_fault
from atoll.storage.directory.site_tickets import SiteTicket
from atoll.syncer.machine.events import SiteLockedOut
from atoll.syncer.serving.access import caller_address, caller_site, name_fault
from atoll.syncer.serving.outbox import Outbox
from atoll.syncer.serving.refusal_log import RefusalLog
from atoll.syncer.serving.tape_quota import TapeQuota

HELLO_WAIT_S = 20.0
STREAMS_MAX = 2 * LEARNERS_MAX
"""Number of streams beyond which new ones are refused."""
OUTCOME_BYTES = 250
"""Bytes of a site's tape quota that an Announce costs at once, for the line with its outcome that follows later."""


@dataclass(frozen=True, slots=True)
class _Greeting:
    """The fields of Hello that keep their meaning in every version of the protocol."""

    protocol: int
    version: Word = ""


_GREETING = codec.Shape(_Greeting)


def _read_hello(data: bytes) -> Hello:
    """Decode the first message.

    Its protocol version is checked first, because a Hello of another version may have other fields.
    """
    (kind, body), *more = codec.unseal(data)
    if kind != "Hello" or more:
        raise WireError(f"the first message is {kind}; it must be a single Hello")
    greeting = _GREETING.read(body)
    fault = protocol_fault(greeting.protocol, greeting.version)
    if fault:
        raise WireError(fault)
    hello: Hello = codec.FROM_LEARNER.read(kind, body)
    return hello


class ControlStream(Outbox):
    """A control stream after its Hello."""

    def __init__(self, number: int, hello: Hello, peer: str = "") -> None:
        super().__init__()
        self.number = number
        self.peer = peer
        self.hello = hello


class StreamListener:
    """Receives what happens on the control streams, and ignores it by default. It is called in the event loop."""

    async def open_stream(self, stream: ControlStream) -> None:
        """Accept or refuse a new stream. Its messages are read afterward."""

    def receive(self, number: int, message: LearnerMessage) -> None:
        """Handle a message of the stream with this number."""

    def close_stream(self, number: int) -> None:
        """Handle the end of a stream."""

    def report_fault(self, text: str) -> None:
        """Report that a learner has broken the protocol."""

    def fragment_count(self) -> int:
        """Return the number of fragments that messages may name, or 0 while that is unknown."""
        return 0

    def set_tickets(self, tickets: tuple[SiteTicket, ...]) -> None:
        """Handle a change of the sites' tickets."""

    def lock_out(self, event: SiteLockedOut) -> None:
        """End the sessions of a site whose ticket is no longer valid."""


class ControlService:
    """Handles the control streams of learners.

    Args:
        listener: Receives the streams and their messages.
        quota: Slows down sites that make the tape grow too fast.
        refusals: Records the sites that may not join.
    """

    def __init__(self, listener: StreamListener, quota: TapeQuota, refusals: RefusalLog) -> None:
        self._listener = listener
        self._quota = quota
        self.refusals = refusals
        self._next_number = 1
        self._open_calls = 0
        self.streams: dict[int, ControlStream] = {}

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handlers for `grpc.aio.Server.add_generic_rpc_handlers`."""
        session = grpc.stream_stream_rpc_method_handler(self.session)
        return grpc.method_handlers_generic_handler(CONTROL, {"Session": session})

    async def session(self, _: Any, context: Any) -> None:
        """Serve one stream from its Hello to its end."""
        if self._open_calls >= STREAMS_MAX:
            await self._refuse(
                context, RefusalKind.SETTINGS, f"the syncer already has {self._open_calls} streams, its limit"
            )
            return
        self._open_calls += 1
        try:
            await self._serve(context)
        finally:
            self._open_calls -= 1

    async def _refuse(self, context: Any, kind: RefusalKind, message: str) -> None:
        await context.write(codec.seal([Refuse(kind, message)]))

    async def _serve(self, context: Any) -> None:
        """Read the Hello, then read and write messages until either side ends the stream."""
        try:
            data = await asyncio.wait_for(context.read(), HELLO_WAIT_S)
            if data is grpc.aio.EOF:
                return
            hello = _read_hello(data)
        except TimeoutError:
            await self._refuse(context, RefusalKind.PROTOCOL, f"no Hello arrived within {HELLO_WAIT_S:.0f} s")
            return
        except WireError as error:
            self.refusals.report(caller_site.get(), str(error))
            await self._refuse(context, RefusalKind.PROTOCOL, str(error))
            return
        if fault := name_fault(hello.name):
            self.refusals.report(caller_site.get(), fault)
            await self._refuse(context, RefusalKind.TICKET, f"ticket: {fault}")
            return
        await self._quota.wait()
        stream = ControlStream(self._next_number, hello, caller_address.get())
        self._next_number += 1
        self.streams[stream.number] = stream
        try:
            with self._quota.charged():
                await self._listener.open_stream(stream)
            reader = asyncio.ensure_future(self._read(stream, context))
            try:
                await stream.deliver(context)
            finally:
                reader.cancel()
        finally:
            del self.streams[stream.number]
            with self._quota.charged():
                self._listener.close_stream(stream.number)

    async def _read(self, stream: ControlStream, context: Any) -> None:
        """Pass on a learner's messages until its stream ends or it breaks the protocol. Then close the stream."""
        try:
            while not stream.closing:
                data = await context.read()
                if data is grpc.aio.EOF:
                    break
                await self._handle_batch(stream, data)
        except WireError as error:
            with self._quota.charged():
                self._listener.report_fault(f"learner {stream.hello.name} was disconnected: {error}")
        except grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError:
            pass
        stream.close()

    async def _handle_batch(self, stream: ControlStream, data: bytes) -> None:
        """Decode a batch of messages, and pass each on as soon as the site's tape quota allows."""
        for kind, body in codec.unseal(data):
            message = codec.FROM_LEARNER.read(kind, body, self._listener.fragment_count())
            await self._quota.wait()
            if stream.closing:
                continue
            extra_bytes = OUTCOME_BYTES if isinstance(message, Announce) else 0
            with self._quota.charged(extra_bytes):
                self._listener.receive(stream.number, message)
