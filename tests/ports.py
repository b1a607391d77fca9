"""Ports for servers that must be known before they begin."""

from __future__ import annotations

import contextlib
import secrets
import socket


def free_port() -> int:
    """One of the loopback that nobody uses now."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def free_port_pair() -> int:
    """Return a free port whose successor is free too. Both lie below the ports that the kernel hands out itself."""
    while True:
        port = 20_000 + 2 * secrets.randbelow(6000)
        with contextlib.suppress(OSError), socket.socket() as first, socket.socket() as second:
            first.bind(("127.0.0.1", port))
            second.bind(("127.0.0.1", port + 1))
            return port
