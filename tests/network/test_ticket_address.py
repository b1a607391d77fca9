"""The address in a ticket leads out of its machine, and errors say when it may not."""

from __future__ import annotations

import asyncio
import errno
import socket
from types import SimpleNamespace

import psutil
import pytest

from atoll.network import route
from atoll.syncer.serving.credentials import reachable_address

INTERFACES = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "usb0": "169.254.3.1", "down0": "10.0.0.9", "ib0": "10.1.0.5"}


def unreachable(*_: object) -> None:
    raise OSError(errno.ENETUNREACH, "Network is unreachable")


def test_without_a_default_route__the_ticket_has_a_real_interface(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = {name: [SimpleNamespace(family=socket.AF_INET, address=host)] for name, host in INTERFACES.items()}
    states = {name: SimpleNamespace(isup=name != "down0") for name in INTERFACES}
    monkeypatch.setattr(socket.socket, "connect", unreachable)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)
    assert reachable_address("0.0.0.0", 7700) == "10.1.0.5:7700"
    del addresses["ib0"]
    assert reachable_address("0.0.0.0", 7700) == "127.0.0.1:7700"


@pytest.mark.parametrize(("host", "is_named"), [("127.0.0.1", True), ("10.0.0.5", True), ("8.8.8.8", False)])
def test_an_error__names_the_option__for_a_local_or_private_address(
    monkeypatch: pytest.MonkeyPatch, host: str, *, is_named: bool
) -> None:
    monkeypatch.setattr(route, "connect_tcp", unreachable)
    with pytest.raises(route.HopError) as error:
        asyncio.run(route.open_tcp(host, 7700))
    assert ("--address" in str(error.value)) == is_named
