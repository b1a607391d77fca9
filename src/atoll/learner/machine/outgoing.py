"""Contributions on their way to the syncer.

In the decoupled mode, `CapturePlanner` chooses what to send. The synchronous modes send one fragment after another, one
every `slot_steps` steps.
"""

from collections.abc import Callable
from dataclasses import replace

from atoll.common.state_machine import Average
from atoll.learner.machine.capture import CapturePlanner
from atoll.learner.machine.events import Capture, Divert, LearnerAction, SendMessage
from atoll.learner.machine.fragment_state import LearnerFragment, Unsettled
from atoll.learner.machine.ledger import LearnerLedger
from atoll.learner.machine.link import LinkEstimate
from atoll.method import weight_decay
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Announce
from atoll.protocol.site_link.agent_messages import UploadDone
from atoll.tensors.bits import PLAIN


class OutgoingContributions:
    """The contributions of one session.

    It passes its actions to `act`. With `async_copies`, the caller reports the end of each capture to `on_captured`.
    """

    def __init__(
        self,
        config: RunConfig,
        fragments: list[LearnerFragment],
        ledger: LearnerLedger,
        link: LinkEstimate,
        act: Callable[[LearnerAction], None],
        *,
        async_copies: bool,
    ) -> None:
        self._config = config
        self._fragments = fragments
        self._ledger = ledger
        self._link = link
        self._act = act
        self._async_copies = async_copies
        self.seq = 0
        """Number of the newest contribution."""
        self._last_upload_end_ns = 0
        self._last_turn_step = 0
        """Step at which `capture_in_turn` last captured a fragment."""
        self.copy_ns = Average(config.average_rate)
        """Time from a capture to its announcement."""

    @property
    def unsettled(self) -> list[Unsettled]:
        """Unsettled contributions, in the order of their capture."""
        found = [fragment.unsettled for fragment in self._fragments if fragment.unsettled is not None]
        return sorted(found, key=lambda unsettled: unsettled.seq)

    def steps_since(self, unsettled: Unsettled) -> int:
        """Return the steps since a capture."""
        return self._ledger.steps - unsettled.announce.own_step

    def is_older_than_overlap(self, unsettled: Unsettled) -> bool:
        """Return whether a capture is `overlap` steps old, after which the synchronous modes wait for its update."""
        return self.steps_since(unsettled) >= self._config.overlap

    def on_upload_done(self, event: UploadDone) -> None:
        """Record that an upload is complete or must be repeated, and learn the link's speed from it."""
        self._last_upload_end_ns = event.at_ns
        fragment = self._fragments[event.fragment]
        unsettled = fragment.unsettled
        if unsettled is not None and unsettled.seq == event.seq:
            unsettled.is_uploaded = event.left
            unsettled.times.uploaded_ns = event.at_ns
            bits = unsettled.announce.bits
            if unsettled.is_uploaded and event.moved_bytes and bits != PLAIN:
                self._link.up.add_size_ratio(event.fragment, event.moved_bytes / fragment.wire_bytes[bits])
        bytes_per_s = event.moved_bytes / max(event.duration_ns, 1) * 1e9
        self._link.up.add_rate(event.fragment, bytes_per_s)

    def expected_bytes(self, index: int, bits: int) -> int:
        """Return the size that a contribution to this fragment will probably have on the wire."""
        usual_bytes = self._fragments[index].wire_bytes[bits]
        if bits == PLAIN:
            return usual_bytes
        return int(usual_bytes * self._link.up.size_ratio(index))

    def capture(self, index: int, slot: int, now_ns: int, *, is_probe: bool = False, is_final: bool = False) -> None:
        """Capture all local work of a fragment for this slot."""
        fragment = self._fragments[index]
        self.seq += 1
        steps, tokens = fragment.ledger.capture()
        announce = replace(self._draft_announce(index, steps, tokens), seq=self.seq, slot=slot, final=is_final)
        fragment.record_capture(announce, now_ns, is_probe=is_probe)
        fragment.capturing_since_ns = now_ns
        self._act(Capture(announce))
        if not self._async_copies:
            self.on_captured(index, now_ns)

    def capture_last(self, index: int, now_ns: int) -> Announce:
        """Capture all unmerged work of a fragment for the agent, which uploads it after the learner has left.

        If the upload buffer still holds an unsettled contribution, the capture goes to the spare buffer.
        """
        fragment = self._fragments[index]
        steps = fragment.ledger.in_flight_steps + fragment.ledger.local_steps
        announce = self._draft_announce(index, steps, fragment.ledger.pending)
        fragment.capturing_since_ns = now_ns if self._async_copies else None
        if fragment.unsettled is not None:
            self._act(Divert(index))
        self._act(Capture(announce))
        return announce

    def _draft_announce(self, index: int, steps: int, tokens: int) -> Announce:
        """Return the announcement of this much work, still without its sequence number and slot."""
        fragment = self._fragments[index]
        assert fragment.anchor is not None
        return Announce(
            seq=0,
            fragment=index,
            slot=0,
            anchor=fragment.anchor,
            own_step=self._ledger.steps,
            c_steps=steps,
            c_tokens=tokens,
            counters=self._ledger.counters(),
            size_bytes=fragment.wire_bytes[PLAIN],
            bits=self._link.bits,
            decay=weight_decay.encode(fragment.ledger.in_flight_decay + fragment.ledger.local_decay),
        )

    def on_captured(self, index: int, now_ns: int) -> None:
        """Announce a finished capture."""
        fragment = self._fragments[index]
        assert fragment.unsettled is not None
        assert fragment.capturing_since_ns is not None
        self.copy_ns.add(now_ns - fragment.capturing_since_ns)
        fragment.capturing_since_ns = None
        fragment.unsettled.times.announced_ns = now_ns
        # A report may have been sent during the copy, and counters must never run backward.
        announce = replace(fragment.unsettled.announce, counters=self._ledger.counters())
        self._act(SendMessage(announce))

    def capture_planned(self, planner: CapturePlanner, now_ns: int) -> None:
        """Capture what the planner chooses."""
        for index, slot in planner.plan(self._backlog_bytes(now_ns), self._link.up.bytes_per_s):
            self.capture(index, slot, now_ns, is_probe=planner.is_probe)

    def capture_rest(self, closed_slot: int, last_slot: int, now_ns: int) -> None:
        """Capture the local work of each settled fragment for its next slot. The syncer waits for it before a pause."""
        for slot in range(closed_slot + 1, min(closed_slot + self._config.fragments, last_slot) + 1):
            index = self._config.fragment_of(slot)
            if self._fragments[index].can_capture:
                self.capture(index, slot, now_ns)

    def _backlog_bytes(self, now_ns: int) -> list[int]:
        """Return the remaining size of each unfinished upload, in order."""
        unfinished = [unsettled for unsettled in self.unsettled if not unsettled.is_uploaded]
        sizes_bytes = [self.expected_bytes(upload.announce.fragment, upload.announce.bits) for upload in unfinished]
        if unfinished and unfinished[0].times.announced_ns:
            began_ns = max(unfinished[0].times.announced_ns, self._last_upload_end_ns)
            sent_bytes = int(self._link.up.bytes_per_s * (now_ns - began_ns) / 1e9)
            if sent_bytes < sizes_bytes[0]:  # An upload that is overdue counts in full, because the link may be down.
                sizes_bytes[0] -= sent_bytes
        return sizes_bytes

    def capture_in_turn(self, closed_slot: int, last_slot: int, now_ns: int) -> None:
        """Every `slot_steps` steps, capture for the first open slot that has no contribution from this learner.

        That includes a slot whose contribution was missed before it closed, because the other learners wait for it.

        Args:
            closed_slot: Newest slot that has closed.
            last_slot: Highest slot that a contribution may target.
            now_ns: The monotonic time.
        """
        if self._ledger.steps - self._last_turn_step < self._config.slot_steps:
            return
        served_slots = {unsettled.slot for unsettled in self.unsettled}
        slot = closed_slot + 1
        while slot in served_slots:
            slot += 1
        index = self._config.fragment_of(slot)
        if slot > last_slot or not self._fragments[index].can_capture:
            return
        self._last_turn_step = self._ledger.steps
        self.capture(index, slot, now_ns)
