"""The limits of a connection are the ones that the kernel applies."""

from __future__ import annotations

import os
import socket

import grpc
import psutil
import pytest

from atoll.protocol.channel import AGENT_CONTROL_OPTIONS, BULK_OPTIONS, LOOPBACK, UNREACHABLE_MS, Options


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="needs Linux")
@pytest.mark.parametrize("options", [AGENT_CONTROL_OPTIONS, BULK_OPTIONS], ids=["control", "bulk"])
def test_unacknowledged_data__ends_a_connection_after_the_stated_time(options: Options) -> None:
    with socket.create_server((LOOPBACK, 0)) as server:
        server.settimeout(30)
        port = server.getsockname()[1]
        with grpc.insecure_channel(f"{LOOPBACK}:{port}", options) as channel:
            call = channel.unary_unary("/atoll.Control/Any").future(b"", timeout=30)
            with server.accept()[0]:
                [own] = [link for link in psutil.Process().net_connections() if link.raddr and link.raddr.port == port]
                with socket.socket(fileno=os.dup(own.fd)) as client:
                    assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == UNREACHABLE_MS
            call.cancel()
