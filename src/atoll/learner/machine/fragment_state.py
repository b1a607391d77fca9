"""The state of one fragment: its anchor, a pending update, contributions in flight."""

from dataclasses import dataclass

import numpy as np

from atoll.learner.machine.delay import LegTimes
from atoll.learner.machine.events import ApplyMode
from atoll.learner.machine.ledger import FragmentLedger
from atoll.method.weight_decay import StepDecay
from atoll.protocol.messages import Announce, UpdateReady, Version
from atoll.protocol.site_link.agent_messages import UpdateArrived
from atoll.tensors.layout import Fragment


@dataclass(slots=True)
class Unsettled:
    """A captured contribution for which the learner has applied neither an update nor a rejection yet.

    A capture contains the whole change since the anchor, so a second one could get the same work merged twice. A
    fragment therefore has at most one unsettled contribution (R6).
    """

    announce: Announce
    times: LegTimes
    is_probe: bool = False
    """Whether it was sent only to measure the link. If it misses its slot, the margins do not grow."""
    is_uploaded: bool = False
    is_passed_over: bool = False
    """Whether its slot was merged without it. The synchronous modes then stop waiting for its update."""

    @property
    def seq(self) -> int:
        return self.announce.seq

    @property
    def slot(self) -> int:
        return self.announce.slot


@dataclass(frozen=True, slots=True)
class PendingUpdate:
    """An update that is being applied."""

    update: UpdateArrived
    mode: ApplyMode
    has_own_work: bool
    """Whether the update contains this learner's unsettled contribution."""
    kept_share: float


@dataclass(slots=True)
class LearnerFragment:
    """One fragment of one learner. Slots count from 1, so 0 stands for the time before the first."""

    layout: Fragment
    wire_bytes: dict[int, int]
    """Expected size of a contribution, for each number of bits per parameter."""
    ledger: FragmentLedger
    anchor: Version | None = None
    newest: UpdateReady | None = None
    """Newest update that the syncer has announced."""
    arrived: UpdateArrived | None = None
    """Newest update that is downloaded and not applied yet."""
    applying: PendingUpdate | None = None
    """The update that is being written into the model."""
    unsettled: Unsettled | None = None
    last_target_slot: int = 0
    """Slot that the last capture targeted; 0 if it missed that slot."""
    last_merged_slot: int = 0
    passed_slot: int = 0
    """Newest slot of this fragment to which this learner can no longer contribute."""
    capturing_since_ns: int | None = None
    """Time at which the capture into the upload buffer began; None if no capture is running."""

    @property
    def is_capturing(self) -> bool:
        """Whether the fragment is being copied into its upload buffer."""
        return self.capturing_since_ns is not None

    @property
    def is_copying(self) -> bool:
        """Whether a capture or an update is running. No other may begin until it ends."""
        return self.capturing_since_ns is not None or self.applying is not None

    @property
    def is_settled(self) -> bool:
        """Whether no contribution is unsettled and no copy is running."""
        return self.unsettled is None and not self.is_copying

    @property
    def can_capture(self) -> bool:
        """Whether the fragment is settled, and has local work to send."""
        return self.is_settled and self.ledger.local_steps > 0

    @property
    def newest_local_version(self) -> Version | None:
        """Newest version on this machine, applied or not."""
        if self.arrived is not None:
            return self.arrived.version
        if self.applying is not None:
            return self.applying.update.version
        return self.anchor

    def count_decay(self, decay: StepDecay) -> None:
        """Add one step's weight decay to the local work."""
        self.ledger.local_decay += np.array([decay.get(tensor.name, 0.0) for tensor in self.layout.parameters.tensors])

    def note_announced(self, message: UpdateReady) -> None:
        """Remember an update that is ready at the syncer, if it is the newest."""
        newest = self.newest
        if newest is None or (message.version, message.slot) > (newest.version, newest.slot):
            self.newest = message

    def keep_newest_download(self, event: UpdateArrived) -> int | None:
        """Keep the newer of this update and the waiting update. Returns the inbox that becomes free, if any."""
        older = self.arrived
        if older is not None and older.version >= event.version:
            return event.inbox
        self.arrived = event
        return older.inbox if older is not None else None

    def is_newer(self, update: UpdateArrived) -> bool:
        """Return whether the update is newer than the anchor."""
        return self.anchor is None or update.version > self.anchor

    def contains_unsettled(self, update: UpdateArrived | UpdateReady, generation: int) -> bool:
        """Return whether the update contains the unsettled contribution of the session with this generation."""
        if self.unsettled is None:
            return False
        return update.merged.generation == generation and update.merged.seq >= self.unsettled.seq

    def record_update(self, update: UpdateArrived, *, has_own_work: bool) -> None:
        """Make an applied update the anchor."""
        self.anchor = update.version
        self.passed_slot = max(self.passed_slot, update.slot)
        if has_own_work:
            self.unsettled = None
            self.last_merged_slot = update.slot
        elif self.unsettled is not None and update.slot >= self.unsettled.slot:
            self.unsettled.is_passed_over = True

    def record_capture(self, announce: Announce, now_ns: int, *, is_probe: bool) -> None:
        """Remember a contribution that is on its way to the syncer."""
        assert self.unsettled is None, "one contribution per fragment is unsettled (R6)"
        self.unsettled = Unsettled(announce, LegTimes(captured_ns=now_ns), is_probe)
        self.last_target_slot = announce.slot

    def record_rejection(self, slot: int, *, was_missed: bool) -> None:
        """Settle a contribution that has missed its slot, or was refused.

        After a missed slot, the fragment is due again at once. After a refusal, it waits for its next turn, because
        the next contribution would otherwise contain only one step.
        """
        self.unsettled = None
        self.passed_slot = max(self.passed_slot, slot)
        if was_missed:
            self.last_target_slot = 0
