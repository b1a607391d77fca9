"""Which versions of Atoll can work together, and what both sides report if they cannot."""

from __future__ import annotations

import re

from atoll.common.version import __version__
from atoll.errors import SAME_VERSION

PROTOCOL_VERSION = 26
RELEASES = {21: "0.9"}
"""By protocol, the releases that do not send their version."""
OLD_REFUSAL = re.compile(r"speaks protocol \d+, the syncer \d+ \(Atoll (?P<version>[\w.+]+)\)")
"""Matches the refusal by such a release, which cannot name the version of a newer site."""
UPGRADE = f"{SAME_VERSION}. A newer syncer continues the stored run, and sites keep their checkpoints"


def protocol_fault(spoken: int, version: str = "", who: str = "learner") -> str | None:
    """Return why a peer is refused, or None if it has the syncer's protocol and minor version.

    Args:
        spoken: The peer's protocol.
        version: Its version of Atoll; empty if it has sent none.
        who: The peer's role.
    """
    has_same_minor = not version or _minor_of(version) == _minor_of(__version__)
    if spoken == PROTOCOL_VERSION and has_same_minor:
        return None
    release = version or RELEASES.get(spoken, "of an unknown version")
    return (
        f"the {who} has Atoll {release} (protocol {spoken}), and the syncer has {__version__} (protocol "
        f"{PROTOCOL_VERSION}); {UPGRADE}"
    )


def with_own_version(refusal: str) -> str:
    """Return a syncer's refusal, reworded if it is too old to name this site's version."""
    old = OLD_REFUSAL.search(refusal)
    if old is None:
        return refusal
    return f"this site has Atoll {__version__}, and the syncer has {old['version']}; {UPGRADE}"


def _minor_of(version: str) -> list[str]:
    return version.split(".")[:2]
