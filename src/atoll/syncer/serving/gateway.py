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
from atoll.network.route import open_tcp
from atoll.network.tunnel import WEBSOCKET_OPTIONS, WebStream, in_background, splice, subprotocols_for
from atoll.protocol.channel import KIB, websocket_port
from atoll.syncer.serving.credentials import local_host

STRANGERS_MAX = 512
"""Limit on *strangers*: connections that the syncer has not answered yet.

At the limit, a new connection replaces the oldest, so that silent connections cannot lock learners out.
"""
STRANGER_BYTES_MAX = 32 * KIB
"""Bytes that such a connection may send: the HTTP request and the first message of TLS."""
ANSWERED_MAX = 4096
GREETING = "This is the WebSocket port of an Atoll syncer. Join with its ticket.\n"


class Gateway:
    """Serves WebSocket in the network thread. Raises RunError if its port cannot be opened.

    Args:
        host: The host of the gRPC server.
        port: The port of the gRPC server.
        listener: The source of the connections. By default, the gateway opens the WebSocket port itself.
        shard: The shard that the server belongs to, or None for the syncer.
    """

    def __init__(self, host: str, port: int, listener: socket.socket | None = None, shard: int | None = None) -> None:
        self._host = host
        self._port = port
        self.strangers: dict[_LimitedConnection, None] = {}
        """Connections that the syncer has not answered yet, in the order of their arrival."""
        self.answered: set[_LimitedConnection] = set()
        try:
            self._server = in_background(self._listen(listener, shard)).result()
        except (OSError, OverflowError):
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
        connection: Any = lambda *args, **options: _LimitedConnection(self, *args, **options)  # noqa: E731
        return await serve(
            lambda websocket: splice(WebStream(websocket), lambda: open_tcp(local_host(self._host), self._port)),
            subprotocols=subprotocols_for(shard),
            create_connection=connection,
            process_request=self._check,
            server_header=None,
            backlog=STRANGERS_MAX // 2,
            **source,
            **WEBSOCKET_OPTIONS,
        )

    def _check(self, connection: ServerConnection, request: Request) -> Response | None:
        """Return an HTTP response that ends the request, or None to accept it as a WebSocket."""
        if "Upgrade" not in request.headers:  # The caller is a load balancer's health check, or a browser.
            return connection.respond(HTTPStatus.OK, GREETING)
        if len(self.answered) >= ANSWERED_MAX:
            return connection.respond(HTTPStatus.SERVICE_UNAVAILABLE, "Too many connections.\n")
        return None


class _LimitedConnection(ServerConnection):
    """A connection that counts toward the gateway's limits."""

    def __init__(self, gateway: Gateway, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._strangers = gateway.strangers
        self._answered = gateway.answered
        self._received_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if len(self._strangers) >= STRANGERS_MAX:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            oldest.transport.abort()
        self._strangers[self] = None

    def data_received(self, data: bytes) -> None:
        self._received_bytes += len(data)
        # The library answers every ping, so a peer that never reads could fill the write buffer.
        clogged = self.transport.get_write_buffer_size() > 4 * WEBSOCKET_OPTIONS["max_size"]
        if clogged or (self in self._strangers and self._received_bytes > STRANGER_BYTES_MAX):
            self.transport.abort()
        else:
            super().data_received(data)

    async def send(self, *args: Any, **options: Any) -> None:
        if self in self._strangers:
            del self._strangers[self]
            self._answered.add(self)
        await super().send(*args, **options)

    def connection_lost(self, exc: Exception | None) -> None:
        self._strangers.pop(self, None)
        self._answered.discard(self)
        super().connection_lost(exc)
