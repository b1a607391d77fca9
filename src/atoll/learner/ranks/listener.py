"""The sockets on which a rank accepts other ranks."""

from __future__ import annotations

import hmac
import os
import secrets
import selectors
import shutil
import socket
import tempfile
import time
from collections.abc import Sequence
from ipaddress import ip_address

import msgspec

from atoll.common.site_sockets import BACKLOG, listen_everywhere
from atoll.errors import JoinError
from atoll.learner.ranks.messages import LinkLostError, RankHello, RankSocket

WAIT_S = 60.0
FIRST_WORD_S = 5.0
FIRST_WORD_BYTES = 1024
PATH_MAX = 100
"""Maximum length of a Unix socket's path; the system allows about 107 bytes."""


class Key(msgspec.Struct, frozen=True):
    """What a rank needs to connect to another. All ranks receive it through a collective."""

    path: str = ""
    host: str = ""
    port: int = 0
    secret: str = ""


class Listener:
    """One rank's listening sockets. Accepted connections stay open when it closes."""

    def __init__(self) -> None:
        self.key = Key(secret=secrets.token_hex())
        self._socks: list[socket.socket] = []

    def open_locally(self) -> None:
        """Listen for ranks on this machine."""
        folder = tempfile.mkdtemp(prefix="atoll-")
        if len(folder) > PATH_MAX:
            os.rmdir(folder)
            folder = tempfile.mkdtemp(prefix="atoll-", dir="/tmp")
        self.key = msgspec.structs.replace(self.key, path=f"{folder}/door")
        self._socks.append(sock := socket.socket(socket.AF_UNIX))
        sock.bind(self.key.path)
        sock.listen(BACKLOG)

    def open_to_all(self, master: str) -> None:
        """Listen for other machines. master: as for `own_address`."""
        self._socks.append(sock := listen_everywhere(0))
        self.key = msgspec.structs.replace(self.key, host=own_address(master), port=sock.getsockname()[1])

    def admit(self, ranks: Sequence[int]) -> list[RankSocket]:
        """Return links to these ranks. Raises JoinError if one does not connect."""
        links: dict[int, RankSocket] = {}
        deadline = time.monotonic() + WAIT_S
        with selectors.DefaultSelector() as selector:
            for sock in self._socks:
                selector.register(sock, selectors.EVENT_READ)
            while missing := [rank for rank in ranks if rank not in links]:
                ready = selector.select(max(0.0, deadline - time.monotonic()))
                if not ready:
                    raise JoinError(f"rank {missing[0]} of this learner did not connect; is it running?")
                for key, _ in ready:
                    assert isinstance(key.fileobj, socket.socket)
                    self._receive(key.fileobj.accept()[0], links)
        return [links[rank] for rank in ranks]

    def _receive(self, sock: socket.socket, links: dict[int, RankSocket]) -> None:
        """Accept one connection. Peers without the secret are rejected."""
        link = RankSocket(sock)
        sock.settimeout(FIRST_WORD_S)
        try:
            here = next(iter(link.receive(FIRST_WORD_BYTES)), None)
        except LinkLostError:
            here = None
        if isinstance(here, RankHello) and hmac.compare_digest(here.secret.encode(), self.key.secret.encode()):
            sock.settimeout(None)
            links[here.rank] = link
        else:
            link.close()

    def close(self) -> None:
        """Stop listening. May be called repeatedly."""
        while self._socks:
            self._socks.pop().close()
        if self.key.path:
            shutil.rmtree(os.path.dirname(self.key.path), ignore_errors=True)


def own_address(master: str) -> str:
    """Return an address of this machine that the job's other machines can reach, found by the route to `master`."""
    if not master:
        return socket.gethostbyname(socket.gethostname())
    family, kind, _, _, target = socket.getaddrinfo(master, 9, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(target)  # connecting a UDP socket sends nothing
        source = str(probe.getsockname()[0])
    # Debian resolves a machine's own name to a loopback address.
    return master if source == target[0] or ip_address(source).is_loopback else source


def connect(key: Key, rank: int, other: int, *, far: bool) -> RankSocket:
    """Connect this rank to the `other` one, whose key this is. far: over TCP."""
    where = f"{key.host}:{key.port}" if far else key.path
    try:
        if far:
            sock = socket.create_connection((key.host, key.port), WAIT_S)
        else:
            sock = socket.socket(socket.AF_UNIX)
            sock.connect(key.path)
    except OSError as error:
        hint = "open ports between the machines of this learner" if far else "ranks on one machine must share /tmp"
        raise JoinError(
            f"rank {rank} cannot reach rank {other} at {where} ({error.strerror or error}); {hint}"
        ) from error
    link = RankSocket(sock)
    link.send(RankHello(rank, key.secret))
    return link
