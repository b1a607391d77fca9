"""Sites need the syncer's minor version, and both sides name both versions."""

from __future__ import annotations

import pytest

from atoll.common.version import __version__
from atoll.protocol.versions import PROTOCOL_VERSION, protocol_fault

MAJOR, MINOR, *_ = __version__.split(".")


def test_another_patch_release__may_join() -> None:
    assert protocol_fault(PROTOCOL_VERSION, f"{MAJOR}.{MINOR}.99") is None


@pytest.mark.parametrize(
    ("protocol", "version", "named"),
    [
        (PROTOCOL_VERSION, f"{MAJOR}.{MINOR}1.0", f"{MAJOR}.{MINOR}1.0"),
        (21, "", "of an unknown version"),
        (99, "7.0.0", "7.0.0"),
    ],
)
def test_another_minor_version__is_refused_with_both(protocol: int, version: str, named: str) -> None:
    fault = protocol_fault(protocol, version)
    assert f"Atoll {named} " in fault
    assert f"the syncer has {__version__} " in fault
