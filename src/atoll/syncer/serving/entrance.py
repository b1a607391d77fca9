"""Passes accepted connections to the gRPC server of any process on this machine.

gRPC cannot adopt a socket that another process has accepted. So the server's own process receives the socket, and
relays its bytes to the server's loopback port:

    router ── Handover ══ the socket itself ══► Entrance ── its bytes ──► gRPC
"""

import socket
from enum import Enum, auto
from typing import Any, NamedTuple

from atoll.network.tunnel import Acceptor, TcpStream, in_background
from atoll.syncer.serving.gateway import open_gateway
from atoll.syncer.serving.relay import Relay
from atoll.syncer.serving.strangers import CallerState, count_as_stranger


class Framing(Enum):
    """How a connection carries gRPC's bytes."""

    PLAIN = auto()
    WEBSOCKET = auto()


class EntranceFds(NamedTuple):
    """The receiving ends of a `Handover`, which a child process can inherit."""

    plain: int
    websocket: int


class Handover:
    """Sends sockets to one `Entrance`. It outlives the entrance's process, so a restarted one needs no new route."""

    def __init__(self) -> None:
        self._senders: dict[Framing, socket.socket] = {}
        self._receivers: dict[Framing, socket.socket] = {}
        for framing in Framing:
            self._senders[framing], self._receivers[framing] = socket.socketpair()
            self._senders[framing].setblocking(False)

    @property
    def fds(self) -> EntranceFds:
        return EntranceFds(self._receivers[Framing.PLAIN].fileno(), self._receivers[Framing.WEBSOCKET].fileno())

    def send(self, connection: socket.socket, framing: Framing) -> None:
        """Send a duplicate of a socket. Raises OSError if the kernel's queue is full, as when the receiver hangs."""
        socket.send_fds(self._senders[framing], [b"."], [connection.fileno()])

    def close(self) -> None:
        for end in (*self._senders.values(), *self._receivers.values()):
            end.close()


class _HandoverListener(socket.socket):
    """The receiving end of a `Handover`, with the interface of a listening socket, so that any server can use it."""

    def __init__(self, fd: int) -> None:
        super().__init__(fileno=socket.dup(fd))

    def listen(self, backlog: int = 0, /) -> None:
        """Do nothing, because the router listens."""

    def accept(self) -> tuple[socket.socket, Any]:
        _, fds, _, _ = socket.recv_fds(self, bufsize=1, maxfds=1)
        if not fds:  # This process has no free descriptor, so the kernel has closed the connection.
            raise ConnectionAbortedError
        return socket.socket(fileno=fds[0]), None


class Entrance:
    """Relays the connections from a `Handover` to a loopback port, in this process's network thread.

    Args:
        fds: The receiving ends of the handover.
        port: The gRPC server's port.
        relay: Records that server's callers.
        shard: The shard that listens there, or None for the syncer.
    """

    def __init__(self, fds: EntranceFds, port: int, relay: Relay, shard: int | None = None) -> None:
        self._port = port
        self._relay = relay
        in_background(self._open(fds, shard)).result()

    async def _open(self, fds: EntranceFds, shard: int | None) -> None:
        self._gateway = await open_gateway(_HandoverListener(fds.websocket), self._port, self._relay, shard)
        self._acceptor = Acceptor(_HandoverListener(fds.plain), self._serve)

    async def _serve(self, connection: socket.socket) -> None:
        with count_as_stranger(connection, CallerState.UNANSWERED) as caller:
            await self._relay.carry(TcpStream(connection), caller, self._port)

    async def _close(self) -> None:
        self._gateway.server.close()  # The library's own `close` closes the listener only later.
        self._gateway.close()
        self._acceptor.close()

    def close(self) -> None:
        """Accept no more connections. Those that are open end with their server."""
        in_background(self._close()).result()
