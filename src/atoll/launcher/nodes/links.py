"""The connections between the head and the other launchers. They trust each other if they have the same ticket."""

from __future__ import annotations

import contextlib
import hmac
import itertools
import secrets
import socket
import time
from collections import Counter
from typing import Generic, TypeVar

import msgspec

from atoll.common.site_sockets import keep_alive, listen_everywhere
from atoll.errors import ConfigError
from atoll.launcher.nodes.attempts import Attempts, NodeState, Verdict
from atoll.launcher.nodes.site import Site

LINE_BYTES_MAX, STRANGERS_MAX = 8192, 256
CONNECT_S, RETRY_S, STRANGER_S = 2.0, 1.0, 10.0
Message = TypeVar("Message")
_numbers = itertools.count(1)


class _Link(Generic[Message]):
    """A connection that never blocks, on which only the newest message counts.

    Each side first sends a random line. Every later line is signed with the secret, that line and a count.
    """

    def __init__(self, sock: socket.socket, kind: type[Message]) -> None:
        sock.setblocking(False)
        self.sock, self.opened_s, self._kind = sock, time.monotonic(), kind
        self.number = next(_numbers)
        self.newest: Message | None = None
        self._ours, self._theirs, self._buffer = secrets.token_hex().encode(), b"", b""
        self._sent: object = None
        self._counts = Counter[type]()
        with contextlib.suppress(OSError):  # `receive` notices it too
            keep_alive(sock)
            sock.sendall(self._ours + b"\n")

    def receive(self, secret: bytes) -> None:
        """Read what has arrived. Raises OSError at the end, and PermissionError if a signature is wrong."""
        with contextlib.suppress(BlockingIOError):
            while data := self.sock.recv(LINE_BYTES_MAX):
                *lines, self._buffer = (self._buffer + data).split(b"\n")
                if len(self._buffer) > LINE_BYTES_MAX:
                    raise PermissionError
                for line in lines:
                    self._read(line, secret)
            raise ConnectionResetError("it has closed the connection")

    def _read(self, line: bytes, secret: bytes) -> None:
        signature, _, body = line.partition(b" ")
        if not self._theirs and line not in (b"", self._ours):
            self._theirs = line
        elif hmac.compare_digest(signature, self._signature(secret, self._kind, self._ours, body)):
            with contextlib.suppress(msgspec.DecodeError):
                self.newest = msgspec.json.decode(body, type=self._kind)
        else:
            raise PermissionError

    def send(self, message: object, secret: bytes) -> None:
        """Send a message if it is new. Raises OSError."""
        if self._theirs and message != self._sent:
            self._sent, body = message, msgspec.json.encode(message)
            self.sock.sendall(b"%s %s\n" % (self._signature(secret, type(message), self._theirs, body), body))

    def _signature(self, secret: bytes, kind: type, nonce: bytes, body: bytes) -> bytes:
        self._counts[kind] += 1
        signed = b"%s %s %d %s" % (kind.__name__.encode(), nonce, self._counts[kind], body)
        return hmac.new(secret, signed, "sha256").hexdigest().encode()


class Head:
    """The launcher at the master address."""

    def __init__(self, site: Site, listener: socket.socket) -> None:
        listener.setblocking(False)
        self._listener, self._links_max = listener, site.nodes + STRANGERS_MAX
        self._attempts = Attempts(site.nodes, iter(secrets.token_hex, ""))
        self._links: list[_Link[NodeState]] = []

    def exchange(self, own: NodeState, secret: bytes) -> Verdict:
        """Report this node's state, and return the verdict."""
        with contextlib.suppress(OSError):
            while len(self._links) < self._links_max:
                self._links.append(_Link(self._listener.accept()[0], NodeState))
        lost = [link for link in self._links if not self._works(link, secret)]
        states = {0: own} | {link.number: link.newest for link in self._links if link.newest is not None}
        self._attempts.decide(states)  # a lost link still counts here, for its last words
        for link in self._links:
            with contextlib.suppress(OSError):  # a stranger learns nothing but that its ticket differs
                link.send(Verdict() if link.newest is None else self._attempts.verdict_for(link.number), secret)
        for link in lost:
            self._links.remove(link)
            link.sock.close()
        return self._attempts.verdict_for(0)

    @staticmethod
    def _works(link: _Link[NodeState], secret: bytes) -> bool:
        try:
            link.receive(secret)
        except OSError:
            return False
        return link.newest is not None or time.monotonic() < link.opened_s + STRANGER_S

    def close(self) -> None:
        for sock in (self._listener, *(link.sock for link in self._links)):
            sock.close()


class Member:
    """Any other launcher."""

    def __init__(self, site: Site) -> None:
        self._site, self._retry_at_s = site, 0.0
        self._link: _Link[Verdict] | None = None
        self._head = f"the first node at {site.host}:{site.port}"
        self._verdict = Verdict(waiting=self._head)

    @property
    def is_due(self) -> bool:
        """Whether it is time to look for the head."""
        return self._link is None and time.monotonic() >= self._retry_at_s

    def exchange(self, own: NodeState, secret: bytes) -> Verdict:
        """Report this node's state, and return the verdict."""
        try:
            if self.is_due and own.phase == "idle":
                self._link = _Link(socket.create_connection((self._site.host, self._site.port), CONNECT_S), Verdict)
            if self._link is not None:
                self._link.receive(secret)
                self._link.send(own, secret)
                self._verdict = self._link.newest or self._verdict
        except OSError as error:
            self._lost(error)
        return self._verdict

    def _lost(self, error: OSError) -> None:
        last = self._verdict if self._link is None else self._link.newest or self._verdict
        why = "which has another ticket" if isinstance(error, PermissionError) else "where no `atoll run` answers"
        last = Verdict(end="lost", cause="the first node is lost") if last.attempt else last
        self._verdict = msgspec.structs.replace(last, waiting=f"{self._head}, {why}")
        self._retry_at_s = time.monotonic() + RETRY_S
        self.close()

    def close(self) -> None:
        if self._link is not None:
            self._link.sock.close()
            self._link = None


def meet(site: Site) -> Head | Member:
    """Return this launcher's end of the connections. Raises ConfigError if it is the head, and cannot listen."""
    if site.node_rank != 0 and (site.node_rank is not None or not _is_own(site.host)):
        return Member(site)
    try:
        return Head(site, listen_everywhere(site.port))
    except OSError as error:
        if site.node_rank is None:  # several nodes share this machine
            return Member(site)
        raise ConfigError(
            f"the nodes of this learner meet at port {site.port}, which cannot be opened ({error.strerror}); choose "
            "another --master-port"
        ) from error


def _is_own(host: str) -> bool:
    with contextlib.suppress(OSError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return True
    return False
