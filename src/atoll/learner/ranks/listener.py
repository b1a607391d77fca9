"""The sockets on which a rank accepts other ranks."""

import contextlib
import os
import secrets
import shutil
import socket
import tempfile
import time
from collections.abc import Sequence
from enum import IntEnum

import msgspec

from atoll.common.host.disk_space import temporary_folder
from atoll.errors import JoinError
from atoll.learner.ranks.messages import RankSocket
from atoll.protocol.site_link.addresses import own_address
from atoll.protocol.site_link.frames import LinkLostError
from atoll.protocol.site_link.handshake import Acceptor, CallerHandshake
from atoll.protocol.site_link.sockets import BACKLOG, listen_everywhere

WAIT_S = 60.0
POLL_S = 0.005
FAR_REMEDY = "open ports between the machines of this learner, or choose their network with NCCL_SOCKET_IFNAME"
MACHINE = "ATOLL_MACHINE"
"""Environment variable that names this machine. Ranks with the same name share sockets and memory."""
NEAR_REMEDY = f"ranks on one machine must share its temporary folder, or else each container needs its own {MACHINE}"
PATH_MAX = 100
"""Maximum length of a Unix socket's path; the system allows about 107 bytes."""


class Channel(IntEnum):
    """The purpose of a link. Two ranks may have one of each."""

    STEPS = 0
    BACKGROUND = 1
    BLOCKS = 2
    FEEDS = 3

    def caller_number(self, rank: int) -> int:
        """Return the number with which a rank calls on this channel."""
        return rank * len(Channel) + self


class RankAddress(msgspec.Struct, frozen=True):
    """What a rank needs to connect to another. All ranks receive it through a collective."""

    path: str = ""
    host: str = ""
    port: int = 0
    secret: str = ""


class Listener:
    """One rank's listening sockets. Admitted links stay open when it closes."""

    def __init__(self) -> None:
        self.key = RankAddress(secret=secrets.token_hex())
        self._acceptors: list[Acceptor] = []
        self._unclaimed: dict[int, RankSocket] = {}
        """Accepted links by caller number. A rank may call before its link is awaited."""

    def open_locally(self) -> None:
        """Listen for ranks on this machine."""
        folder = tempfile.mkdtemp(prefix="atoll-", dir=temporary_folder())
        if len(folder) > PATH_MAX:
            os.rmdir(folder)
            folder = tempfile.mkdtemp(prefix="atoll-", dir="/tmp")
        self.key = msgspec.structs.replace(self.key, path=f"{folder}/door")
        sock = socket.socket(socket.AF_UNIX)
        self._acceptors.append(Acceptor(sock))
        sock.bind(self.key.path)
        sock.listen(BACKLOG)

    def open_to_all(self, master: str | None) -> None:
        """Listen for other machines, on the network that leads to `master`, the job's first one. Raises JoinError."""
        try:
            host = own_address(master, os.environ)
        except OSError as error:
            raise JoinError(
                f"this machine's address cannot be found from {master or socket.gethostname()!r} ({error}); set "
                "MASTER_ADDR to the address of the learner's first machine"
            ) from error
        sock = listen_everywhere(0)
        self._acceptors.append(Acceptor(sock))
        self.key = msgspec.structs.replace(self.key, host=host, port=sock.getsockname()[1])

    def admit(self, ranks: Sequence[int], channel: Channel) -> list[RankSocket]:
        """Return links to these ranks. Raises JoinError if one does not connect."""
        deadline_s = time.monotonic() + WAIT_S
        while missing := [rank for rank in ranks if channel.caller_number(rank) not in self._unclaimed]:
            if time.monotonic() > deadline_s:
                raise JoinError(f"rank {min(missing)} of this learner did not connect; is it running?")
            time.sleep(POLL_S)
            for acceptor in self._acceptors:
                for session in acceptor.poll(self.key.secret.encode(), len(ranks)):
                    self._unclaimed[session.caller_number] = RankSocket(session.sock)
        return [self._unclaimed.pop(channel.caller_number(rank)) for rank in ranks]

    def close(self) -> None:
        """Stop listening. May be called repeatedly."""
        while self._acceptors:
            self._acceptors.pop().close()
        while self._unclaimed:
            _, link = self._unclaimed.popitem()
            link.close()
        if self.key.path:
            shutil.rmtree(os.path.dirname(self.key.path), ignore_errors=True)


def connect(key: RankAddress, rank: int, other: int, channel: Channel, *, far: bool) -> RankSocket:
    """Connect this rank to the rank `other`, which has published `key`. Uses TCP if it is `far`. Raises JoinError."""
    try:
        with contextlib.ExitStack() as on_failure:
            if far:
                sock = on_failure.enter_context(socket.create_connection((key.host, key.port), WAIT_S))
            else:
                sock = on_failure.enter_context(socket.socket(socket.AF_UNIX))
                sock.connect(key.path)
            handshake = CallerHandshake(sock, channel.caller_number(rank))
            while handshake.poll(key.secret.encode(), WAIT_S) is None:
                time.sleep(POLL_S)
            on_failure.pop_all()
    except (OSError, LinkLostError) as error:
        where = f"{key.host}:{key.port}" if far else key.path
        remedy = FAR_REMEDY if far else NEAR_REMEDY
        raise JoinError(f"rank {rank} cannot reach rank {other} at {where} ({error}); {remedy}") from error
    return RankSocket(sock)
