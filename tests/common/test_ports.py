"""The ports that tests choose for their servers."""

from __future__ import annotations

from atoll.testing.ports import free_port


def test_free_ports__differ__although_nobody_has_taken_them() -> None:
    ports = [free_port() for _ in range(500)]
    assert len(set(ports)) == len(ports)
