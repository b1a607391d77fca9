"""The state of one fragment: its anchor, a pending update, contributions in flight."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.learner.machine.capture import FragmentView
from atoll.learner.machine.ledger import FragmentLedger
from atoll.protocol.agent_messages import UpdateArrived
from atoll.protocol.messages import Announce, Merged, UpdateReady, Version


@dataclass(slots=True)
class Unsettled:
    """A contribution from its capture until its outcome, or an update that contains it, is applied.

    A capture contains the whole change since the anchor, so a second one could get the same work merged twice. A
    fragment therefore has at most one unsettled contribution (R6).
    """

    announce: Announce
    probe: bool = False
    """Whether it was sent although it was expected to be late. If it misses its slot, the margins do not grow."""
    uploaded: bool = False
    """The uplink has finished with it."""
    passed: bool = False
    """An update of its slot or a later one was applied that does not contain it. Synchronous modes stop waiting."""

    @property
    def seq(self) -> int:
        return self.announce.seq

    @property
    def slot(self) -> int:
        return self.announce.slot

    @property
    def captured_step(self) -> int:
        return self.announce.own_step


@dataclass(frozen=True, slots=True)
class PendingUpdate:
    """An update that is being applied."""

    update: UpdateArrived
    how: str
    contains: bool
    """Whether the update contains this learner's unsettled contribution."""


@dataclass(slots=True)
class LearnerFragment:
    """One fragment of one learner. Slots are 0 until there is one."""

    wire_bytes: dict[int, int]
    """Expected size of a contribution, for each number of bits per parameter."""
    ledger: FragmentLedger
    anchor: Version | None = None
    newest: UpdateReady | None = None
    """Newest update that the syncer has announced."""
    arrived: UpdateArrived | None = None
    """Newest update that is downloaded and not applied yet."""
    unsettled: Unsettled | None = None
    last_named: int = 0
    """Slot of the last capture that was not missed."""
    last_merged: int = 0
    passed: int = 0
    """Newest slot of this fragment to which this learner can no longer contribute."""
    capturing_since_ns: int | None = None
    """Time at which the capture into the upload buffer began; None: no capture is running."""
    applying: PendingUpdate | None = None
    """An update is being written into the model."""

    @property
    def copying(self) -> bool:
        """Whether a copy is running. Until it ends, the fragment is neither captured nor updated nor reverted."""
        return self.capturing_since_ns is not None or self.applying is not None

    @property
    def settled(self) -> bool:
        """Whether no contribution is unsettled and no copy is running."""
        return self.unsettled is None and not self.copying

    @property
    def held(self) -> Version | None:
        """Newest version on this machine, applied or not."""
        if self.arrived is not None:
            return self.arrived.version
        return self.applying.update.version if self.applying is not None else self.anchor

    def receive(self, message: UpdateReady) -> None:
        """Remember an update that is ready at the syncer. Only the newest counts."""
        newest = self.newest
        if newest is None or (message.version, message.slot) > (newest.version, newest.slot):
            self.newest = message

    def arrive(self, event: UpdateArrived) -> int | None:
        """Keep an update. Returns the inbox that becomes free: this update's, if a newer one is already waiting."""
        older = self.arrived
        if older is not None and older.version >= event.version:
            return event.inbox
        self.arrived = event
        return older.inbox if older is not None else None

    def is_newer(self, update: UpdateArrived) -> bool:
        """Whether the update is newer than the anchor."""
        return self.anchor is None or update.version > self.anchor

    def contains_unsettled(self, update: UpdateArrived, generation: int) -> bool:
        """Whether the update contains this learner's unsettled contribution."""
        return self.is_in(update.merged, generation)

    def is_in(self, merged: Merged, generation: int) -> bool:
        """Whether `merged` includes the unsettled contribution."""
        own = self.unsettled
        return own is not None and merged.generation == generation and merged.seq >= own.seq

    def applied(self, update: UpdateArrived, *, contains: bool) -> None:
        """Make an applied update the anchor."""
        self.anchor = update.version
        self.passed = max(self.passed, update.slot)
        if contains:
            self.unsettled = None
            self.last_merged = update.slot
        elif self.unsettled is not None and update.slot >= self.unsettled.slot:
            self.unsettled.passed = True

    def captured(self, announce: Announce, *, probe: bool) -> None:
        """Remember a contribution that is on its way to the slot that it names."""
        assert self.unsettled is None, "one contribution per fragment is unsettled (R6)"
        self.unsettled = Unsettled(announce, probe)
        self.last_named = announce.slot

    def not_merged(self, slot: int, *, missed: bool = True) -> None:
        """Settle the unsettled contribution: its slot is over without it.

        After a missed slot, the fragment is due again at once. After a refusal, it waits for its next turn, because
        the next contribution would otherwise contain only one step.
        """
        self.unsettled = None
        self.last_named = 0 if missed else self.last_named
        self.passed = max(self.passed, slot)

    def view(self, size_bytes: int) -> FragmentView:
        """Return what the planner needs for a contribution of this size."""
        anchor = self.anchor
        newest = self.newest
        assert anchor is not None
        return FragmentView(
            size_bytes,
            self.settled,
            self.ledger.local_steps > 0,
            anchor.n,
            max(newest.version.n if newest is not None else 0, anchor.n),
            newest.slot if newest is not None else 0,
            self.last_named,
            self.last_merged,
            self.passed,
        )
