"""Updates for tests of a model's copies."""

from atoll.learner.machine.events import ApplyMode, ApplyUpdate
from atoll.protocol.messages import Version


def update_of(fragment: int, mode: ApplyMode, *, subtract_sent: bool, kept_share: float = 1.0) -> ApplyUpdate:
    """Return the action that applies the update in the first inbox."""
    return ApplyUpdate(fragment, Version(0, 0), 0, mode, subtract_sent, kept_share=kept_share)
