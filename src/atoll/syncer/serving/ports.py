"""The syncer's gRPC server, and the public ports that lead to it."""

from __future__ import annotations

from contextlib import ExitStack, closing

import grpc

from atoll.errors import RunError
from atoll.network.endpoint import close_port, open_port
from atoll.protocol.channel import LOOPBACK
from atoll.protocol.tls import Tls
from atoll.syncer.serving.entrance import Entrance
from atoll.syncer.serving.gateway import Gateway
from atoll.syncer.serving.relay import Relay
from atoll.syncer.serving.router import Router


class DirectPorts:
    """The ports of a syncer without workers, on which gRPC listens itself. Raises RunError if one is in use."""

    def __init__(
        self, server: grpc.aio.Server, relay: Relay, tls: Tls, host: str, port: int, *, websocket: bool
    ) -> None:
        self._server = server
        self.port = _bind(server, tls, host, port)
        self._gateway = Gateway(host, self.port, relay) if websocket else None
        self._is_started = False

    async def start(self) -> None:
        """Begin to accept calls, unless that has been done."""
        if not self._is_started:
            self._is_started = True
            await self._server.start()

    async def close(self, grace_s: float) -> None:
        """Release the ports, after up to `grace_s` for the open calls."""
        await self.start()  # Only a started server releases its port.
        await close_port(self._server, grace_s)
        if self._gateway is not None:
            self._gateway.close()


class RoutedPorts:
    """The ports of a syncer with workers, on which a router listens. Raises RunError if one is in use."""

    def __init__(
        self, server: grpc.aio.Server, relay: Relay, tls: Tls, host: str, port: int, *, websocket: bool
    ) -> None:
        self._server = server
        self._opened = ExitStack()
        self.router = self._opened.enter_context(closing(Router(host, port, websocket=websocket)))
        self.port = self.router.port
        self.loopback_port = _bind(server, tls, LOOPBACK, 0)
        """The port of the gRPC server, which the router's connections and this machine's workers use."""
        entrance = Entrance(self.router.handover_to(None).fds, self.loopback_port, relay)
        self._opened.callback(entrance.close)
        self._is_started = False

    async def start(self) -> None:
        """Begin to accept calls, unless that has been done."""
        if not self._is_started:
            self._is_started = True
            await self._server.start()
            self.router.start()

    async def close(self, grace_s: float) -> None:
        """Release the ports, after up to `grace_s` for the open calls."""
        if not self._is_started:
            self._is_started = True
            await self._server.start()  # Only a started server releases its port.
        await close_port(self._server, grace_s)
        self._opened.close()


def _bind(server: grpc.aio.Server, tls: Tls, host: str, port: int) -> int:
    bound_port = open_port(server, host, port, tls)
    if not bound_port:
        raise RunError(f"port={port} of {host} cannot be opened; is it in use? choose another")
    return bound_port
