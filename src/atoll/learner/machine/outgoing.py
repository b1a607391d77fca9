"""Contributions on their way to the syncer.

`learner.machine.capture` chooses the fragments that are sent ahead of their slots. In the synchronous modes the next
one in turn is sent every s steps.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from atoll.common.state_machine import Average
from atoll.learner.machine.capture import CapturePlanner
from atoll.learner.machine.events import Capture, Divert, LearnerAction, SendMessage
from atoll.learner.machine.fragment_state import LearnerFragment, Unsettled
from atoll.learner.machine.ledger import LearnerLedger
from atoll.learner.machine.link import LinkEstimate
from atoll.method import weight_decay
from atoll.protocol.agent_messages import UploadDone
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Announce
from atoll.tensors.bits import PLAIN


class OutgoingContributions:
    """Contributions of one session. act: receives actions. async_copies: `captured` is called later; otherwise at
    once."""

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
        self._last_in_turn = 0
        """Step at which `capture_in_turn` last captured a fragment."""
        self.copy_ns = Average(config.average_rate)
        """Time from a capture to its announcement."""

    @property
    def unsettled(self) -> list[Unsettled]:
        """Unsettled contributions, in the order of their capture."""
        return sorted((own.unsettled for own in self._fragments if own.unsettled is not None), key=lambda u: u.seq)

    def older_than_overlap(self, unsettled: Unsettled) -> bool:
        """Whether a capture is `overlap` steps old, after which the synchronous modes wait for it."""
        return self._ledger.steps >= unsettled.captured_step + self._config.overlap

    def uploaded(self, event: UploadDone) -> None:
        """Record that the uplink has finished with a contribution, or must send it again."""
        own = self._fragments[event.fragment]
        unsettled = own.unsettled
        if unsettled is not None and unsettled.seq == event.seq:
            unsettled.uploaded = event.left
            if event.left and event.moved_bytes and unsettled.announce.bits != PLAIN:
                self._link.up.coded(event.fragment, event.moved_bytes / own.wire_bytes[unsettled.announce.bits])
        self._link.up.add(event.fragment, event.moved_bytes / max(event.duration_ns, 1) * 1e9)

    def expected_bytes(self, fragment: int, bits: int) -> int:
        """Return the size that a contribution will probably have on the wire."""
        return int(self._fragments[fragment].wire_bytes[bits] * (1 if bits == PLAIN else self._link.up.share(fragment)))

    def capture(self, fragment: int, slot: int, now_ns: int, *, probe: bool = False, final: bool = False) -> None:
        """Capture all local work of the fragment for this slot."""
        own = self._fragments[fragment]
        self.seq += 1
        c_steps, c_tokens = own.ledger.capture()
        announce = replace(self._announce(fragment, c_steps, c_tokens), seq=self.seq, slot=slot, final=final)
        own.captured(announce, probe=probe)
        own.capturing_since_ns = now_ns
        self._act(Capture(announce))
        if not self._async_copies:
            self.captured(fragment, now_ns)

    def capture_last(self, fragment: int, now_ns: int) -> Announce:
        """Capture all unmerged work for the agent, which chooses its seq and slot.

        If the upload buffer still holds an unsettled contribution, the capture goes to the spare buffer.
        """
        own = self._fragments[fragment]
        announce = self._announce(fragment, own.ledger.in_flight_steps + own.ledger.local_steps, own.ledger.pending)
        own.capturing_since_ns = now_ns if self._async_copies else None
        if own.unsettled is not None:
            self._act(Divert(fragment))
        self._act(Capture(announce))
        return announce

    def _announce(self, fragment: int, c_steps: int, c_tokens: int) -> Announce:
        own = self._fragments[fragment]
        assert own.anchor is not None
        return Announce(
            seq=0,
            fragment=fragment,
            slot=0,
            anchor=own.anchor,
            own_step=self._ledger.steps,
            c_steps=c_steps,
            c_tokens=c_tokens,
            counters=self._ledger.counters(),
            size_bytes=own.wire_bytes[PLAIN],
            bits=self._link.bits,
            decay=weight_decay.encode(own.ledger.in_flight_decay + own.ledger.local_decay),
        )

    def captured(self, fragment: int, now_ns: int) -> None:
        """Announce a finished capture, with the current counters: a report may have been sent since."""
        own = self._fragments[fragment]
        assert own.unsettled is not None
        assert own.capturing_since_ns is not None
        self.copy_ns.add(now_ns - own.capturing_since_ns)
        own.capturing_since_ns = None
        self._act(SendMessage(replace(own.unsettled.announce, counters=self._ledger.counters())))

    def capture_planned(self, planner: CapturePlanner, now_ns: int) -> None:
        """Capture what the planner chooses."""
        for fragment, slot in planner.plan(self._backlog_bytes(), self._link.up.bytes_per_s):
            self.capture(fragment, slot, now_ns, probe=planner.probes)

    def _backlog_bytes(self) -> list[int]:
        """Return the size of each unfinished upload, in order.

        The running one counts in full, because a lower estimate gave worse results
        (docs/internals/design-decisions.md).
        """
        return [self.expected_bytes(u.announce.fragment, u.announce.bits) for u in self.unsettled if not u.uploaded]

    def capture_in_turn(self, closed: int, last: int, now_ns: int) -> None:
        """Every s steps, capture the fragment of the first slot that has not closed and is not named yet.

        A slot whose contribution was missed before it closed is named again, because the others wait for it. closed:
        newest closed slot. last: highest slot that may be named.
        """
        if self._ledger.steps - self._last_in_turn < self._config.slot_steps:
            return
        named = {u.slot for u in self.unsettled}
        slot = next(s for s in range(closed + 1, closed + len(named) + 2) if s not in named)
        fragment = self._config.fragment_of(slot)
        own = self._fragments[fragment]
        if slot > last or own.unsettled is not None or own.copying or not own.ledger.local_steps:
            return
        self._last_in_turn = self._ledger.steps
        self.capture(fragment, slot, now_ns)
