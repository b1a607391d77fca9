"""Ports for servers that must be known before they begin."""

from __future__ import annotations

import contextlib
import secrets
import socket


def free_port() -> int:
    """Return a free port whose successor is free too.

    Both lie below the ports that the kernel hands out itself. Any connection could take one of those while a server
    restarts.
    """
    while True:
        port = 20_000 + 2 * secrets.randbelow(4000)
        with contextlib.suppress(OSError), socket.socket() as first, socket.socket() as second:
            first.bind(("127.0.0.1", port))
            second.bind(("127.0.0.1", port + 1))
            return port
