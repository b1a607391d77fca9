"""Which versions of Atoll can work together, and what both sides report if they cannot."""

from atoll.common.version import __version__
from atoll.errors import SAME_VERSION

PROTOCOL_VERSION = 29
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
    release = version or "of an unknown version"
    return (
        f"the {who} has Atoll {release} (protocol {spoken}), and the syncer has {__version__} (protocol "
        f"{PROTOCOL_VERSION}); {UPGRADE}"
    )


def _minor_of(version: str) -> list[str]:
    return version.split(".")[:2]
