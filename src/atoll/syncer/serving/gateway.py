"""The WebSocket port: unwraps connections from a web server or tunnel, and passes them to a gRPC server.

It authenticates nobody, because TLS and the ticket are checked inside the stream, as for a direct connection.
"""

import asyncio
import socket
from http import HTTPStatus

from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.http11 import Request, Response

from atoll.network.tunnel import WEBSOCKET_OPTIONS, WebStream, subprotocols_for
from atoll.protocol.channel import LOOPBACK
from atoll.syncer.serving.relay import Relay
from atoll.syncer.serving.strangers import STRANGER_BYTES_MAX, STRANGERS_MAX, Caller, CallerState

GREETING = "This is the WebSocket port of an Atoll syncer. Join with its ticket.\n"


async def open_gateway(listener: socket.socket, port: int, relay: Relay, shard: int | None) -> Server:
    """Serve WebSocket in the network thread.

    Args:
        listener: The source of the connections.
        port: The loopback port of the gRPC server.
        relay: Records that server's callers.
        shard: The shard that the server belongs to, or None for the syncer.
    """

    async def carry(websocket: ServerConnection) -> None:
        assert isinstance(websocket, _LimitedConnection)
        await relay.carry(WebStream(websocket), websocket.caller, port)

    return await serve(
        carry,
        subprotocols=subprotocols_for(shard),
        create_connection=_LimitedConnection,
        process_request=_check_request,
        server_header=None,
        backlog=STRANGERS_MAX // 2,
        sock=listener,
        **WEBSOCKET_OPTIONS,
    )


def _check_request(connection: ServerConnection, request: Request) -> Response | None:
    """Return an HTTP response that ends the request, or None to accept it as a WebSocket."""
    if "Upgrade" not in request.headers:  # The caller is a load balancer's health check, or a browser.
        return connection.respond(HTTPStatus.OK, GREETING)
    return None


class _LimitedConnection(ServerConnection):
    """A connection that counts toward the limits on strangers."""

    caller: Caller
    _received_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        peer = self.remote_address or (LOOPBACK, 0)  # A connection that was already reset has no address.
        self.caller = Caller(peer, CallerState.UNANSWERED, self.transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        # The library answers every ping, so a peer that never reads could fill the write buffer.
        clogged = self.transport.get_write_buffer_size() > 4 * WEBSOCKET_OPTIONS["max_size"]
        if clogged or (self.caller.state is CallerState.UNANSWERED and self._received_bytes > STRANGER_BYTES_MAX):
            self.transport.abort()
        else:
            super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.caller.release()
        super().connection_lost(exc)
