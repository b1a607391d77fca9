"""The name of a learner whose script gives none."""

from __future__ import annotations

import socket

from atoll.learner.process.default_name import hold_default_name, release_name


def test_default_names__differ_while_they_are_held__and_come_back(monkeypatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "a host" + 80 * "x")
    first = hold_default_name()
    second = hold_default_name()
    assert first.startswith("a-hostx")
    assert second[-2:] == "-2"
    assert len(second) <= 32, "room for a site"
    release_name(f"{first}@berlin")
    with socket.socket(socket.AF_UNIX) as elsewhere:
        elsewhere.bind(f"\0atoll-{first}")  # another process has the name now
        third = hold_default_name()
        assert third[-2:] == "-3"
    assert hold_default_name() == first
    for name in (first, second, third):
        release_name(name)


def test_a_given_name__is_not_held() -> None:
    release_name("berlin")
