"""The WebSocket port: unwraps connections from a web server or tunnel, and passes them to the syncer's own port.

It authenticates nobody, because TLS and the ticket are checked inside the stream, as for a direct connection.
"""

from __future__ import annotations

import asyncio
import socket
from http import HTTPStatus
from typing import Any

from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.http11 import Request, Response

from atoll.errors import RunError
from atoll.network.tunnel import WEBSOCKET_OPTIONS, WebStream, in_background, subprotocols_for
from atoll.protocol.channel import LOOPBACK, websocket_port
from atoll.syncer.serving.credentials import local_host
from atoll.syncer.serving.relay import Relay
from atoll.syncer.serving.strangers import STRANGER_BYTES_MAX, STRANGERS_MAX, Caller, Stage

GREETING = "This is the WebSocket port of an Atoll syncer. Join with its ticket.\n"


class Gateway:
    """Serves WebSocket in the network thread. Raises RunError if its port cannot be opened.

    Args:
        host: The host of the gRPC server.
        port: The port of the gRPC server.
        relay: Records that server's callers.
        listener: The source of the connections. By default, the gateway opens the WebSocket port itself.
        shard: The shard that the server belongs to, or None for the syncer.
    """

    def __init__(
        self, host: str, port: int, relay: Relay, listener: socket.socket | None = None, shard: int | None = None
    ) -> None:
        self._host = host
        self._port = port
        self._relay = relay
        try:
            self._server = in_background(self._listen(listener, shard)).result()
        except OSError, OverflowError:
            raise RunError(
                f"WebSocket port {websocket_port(port)} of {host} cannot be opened; choose a --listen port whose "
                "successor is free too"
            ) from None

    def close(self) -> None:
        """Release the port."""
        in_background(self._close()).result()

    async def _close(self) -> None:
        self._server.server.close()  # The library's own `close` releases the port only later.
        self._server.close()

    async def _listen(self, listener: socket.socket | None, shard: int | None) -> Server:
        source: dict[str, Any] = {"sock": listener}
        if listener is None:
            host = None if self._host == "::" else self._host  # gRPC accepts IPv4 there too
            source = {"host": host, "port": websocket_port(self._port)}
        return await serve(
            self._serve,
            subprotocols=subprotocols_for(shard),
            create_connection=_LimitedConnection,
            process_request=self._check,
            server_header=None,
            backlog=STRANGERS_MAX // 2,
            **source,
            **WEBSOCKET_OPTIONS,
        )

    async def _serve(self, websocket: ServerConnection) -> None:
        assert isinstance(websocket, _LimitedConnection)
        await self._relay.carry(WebStream(websocket), websocket.caller, (local_host(self._host), self._port))

    def _check(self, connection: ServerConnection, request: Request) -> Response | None:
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
        self.caller = Caller(peer, Stage.UNANSWERED, self.transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        # The library answers every ping, so a peer that never reads could fill the write buffer.
        clogged = self.transport.get_write_buffer_size() > 4 * WEBSOCKET_OPTIONS["max_size"]
        if clogged or (self.caller.stage is Stage.UNANSWERED and self._received_bytes > STRANGER_BYTES_MAX):
            self.transport.abort()
        else:
            super().data_received(data)

    def connection_lost(self, exc: Exception | None) -> None:
        self.caller.release()
        super().connection_lost(exc)
