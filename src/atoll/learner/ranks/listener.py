"""The sockets on which rank 0 accepts the other ranks."""

from __future__ import annotations

import hmac
import os
import secrets
import selectors
import shutil
import socket
import tempfile
import time
from types import TracebackType

import msgspec

from atoll.errors import JoinError
from atoll.learner.ranks.messages import LinkLostError, RankHello, RankSocket

WAIT_S = 60.0
FIRST_WORD_S = 5.0
FIRST_WORD_BYTES = 1024
PATH_MAX = 100
"""Maximum length of a Unix socket's path; the system allows about 107 bytes."""


class Key(msgspec.Struct, frozen=True):
    """What a rank needs to connect to the leader. All ranks receive it through a collective."""

    path: str = ""
    host: str = ""
    port: int = 0
    secret: str = ""


class Listener:
    """The leader's listening sockets. Accepted connections stay open when it closes."""

    def __init__(self) -> None:
        folder = tempfile.mkdtemp(prefix="atoll-")
        if len(folder) > PATH_MAX:
            os.rmdir(folder)
            folder = tempfile.mkdtemp(prefix="atoll-", dir="/tmp")
        self._folder = folder
        self.key = Key(path=f"{folder}/door", secret=secrets.token_hex())
        sock = socket.socket(socket.AF_UNIX)
        sock.bind(self.key.path)
        sock.listen(1024)
        self._socks = [sock]

    def open_to_all(self) -> Key:
        """Listen for other machines too."""
        both = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if both else socket.AF_INET
        sock = socket.create_server(("", 0), family=family, backlog=1024, dualstack_ipv6=both)
        self._socks.append(sock)
        self.key = msgspec.structs.replace(self.key, host=own_address(), port=sock.getsockname()[1])
        return self.key

    def admit(self, count: int, far: list[int]) -> tuple[list[RankSocket], dict[int, RankSocket]]:
        """Return links to ranks 1 to `count`, and block links to the `far` ones. Raises JoinError if a rank does not
        connect."""
        wanted = [(rank, False) for rank in range(1, count + 1)] + [(rank, True) for rank in far]
        links: dict[tuple[int, bool], RankSocket] = {}
        deadline = time.monotonic() + WAIT_S
        with selectors.DefaultSelector() as selector:
            for sock in self._socks:
                selector.register(sock, selectors.EVENT_READ)
            while missing := [key for key in wanted if key not in links]:
                ready = selector.select(max(0.0, deadline - time.monotonic()))
                if not ready:
                    raise JoinError(f"rank {missing[0][0]} of this learner did not connect; is it running?")
                for key, _ in ready:
                    assert isinstance(key.fileobj, socket.socket)
                    self._receive(key.fileobj.accept()[0], links)
        return [links[key] for key in wanted[:count]], {rank: links[rank, True] for rank in far}

    def _receive(self, sock: socket.socket, links: dict[tuple[int, bool], RankSocket]) -> None:
        """Accept one connection. Peers without the secret are rejected."""
        link = RankSocket(sock)
        sock.settimeout(FIRST_WORD_S)
        try:
            here = next(iter(link.receive(FIRST_WORD_BYTES)), None)
        except LinkLostError:
            here = None
        if isinstance(here, RankHello) and hmac.compare_digest(here.secret.encode(), self.key.secret.encode()):
            sock.settimeout(None)
            links[here.rank, here.blocks] = link
        else:
            link.close()

    def __enter__(self) -> Listener:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for sock in self._socks:
            sock.close()
        shutil.rmtree(self._folder, ignore_errors=True)


def own_address() -> str:
    """Return an address of this machine that the job's other machines can reach, found by the route to MASTER_ADDR."""
    master = os.environ.get("MASTER_ADDR", "")
    if not master:
        return socket.gethostbyname(socket.gethostname())
    family, kind, _, _, target = socket.getaddrinfo(master, 9, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(target)  # connecting a UDP socket sends nothing
        source = str(probe.getsockname()[0])
    return master if source == target[0] else source


def connect(key: Key, rank: int, *, far: bool = False, blocks: bool = False) -> RankSocket:
    """Connect this rank to the leader."""
    where = f"{key.host}:{key.port}" if far else key.path
    try:
        if far:
            sock = socket.create_connection((key.host, key.port), WAIT_S)
        else:
            sock = socket.socket(socket.AF_UNIX)
            sock.connect(key.path)
    except OSError as error:
        hint = "open ports between the machines of this learner" if far else "ranks on one machine must share /tmp"
        raise JoinError(f"rank {rank} cannot reach rank 0 at {where} ({error.strerror or error}); {hint}") from error
    link = RankSocket(sock)
    link.send(RankHello(rank, key.secret, blocks))
    return link
