"""Uploads the unmerged work of an exiting learner, so that a preemption does not lose it (R41).

Fragments are offered one after the other, each for the first slot that its bytes can reach, and again if they miss it.
If an earlier contribution of a fragment is unsettled, its outcome decides what the next one contains: the whole last
capture if it was missed, and only the steps since if it was merged.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from atoll.agent.machine.events import AgentAction, Refill
from atoll.agent.machine.upload_queues import UploadQueues
from atoll.method import weight_decay
from atoll.protocol.agent_messages import Handover
from atoll.protocol.config import next_slot
from atoll.protocol.messages import Announce, Merged, Outcome, Pace, SyncerMessage, UpdateReady, Welcome
from atoll.protocol.reasons import ReasonCode

MARGIN = 1.5
"""Factor on the expected duration of an upload."""
ROUNDS_MAX = 3
"""Cap on the expected duration, in rounds. An outage or a burst of slots can inflate the estimate."""
MISSES_MAX = 5
HOPELESS = (ReasonCode.STALE, ReasonCode.RUN_ENDING)
"""Reasons for which the same contribution would be missed again."""


@dataclass(slots=True)
class _Work:
    """The unmerged work of one fragment."""

    announce: Announce
    """Describes the upload buffer."""
    state: str
    """ready | offered | refilling"""
    spare: Announce | None = None
    """Describes the spare buffer, which holds this work and later steps."""
    misses: int = 0


class LastUpload:
    """Follows the syncer's messages during the whole session, because the learner may not have read the newest ones."""

    def __init__(self, uploads: UploadQueues, act: Callable[[AgentAction], None]) -> None:
        self._uploads = uploads
        self._act = act
        self._generation = self._fragments = self._closed = self._slot_interval_ns = self._seq = 0
        self._merged: dict[int, int] = {}
        """Newest merged seq of each fragment."""
        self._outcomes: dict[int, Outcome] = {}
        self._work: dict[int, _Work] = {}

    def receive(self, message: SyncerMessage) -> None:
        """Record what a message says about slots and contributions."""
        match message:
            case Welcome():
                if message.generation != self._generation:
                    self._generation = message.generation
                    self._merged = {}
                    self._outcomes = {}
                self._fragments = int(dict(message.settings).get("fragments", 0))
                self._closed = message.slot
                for fragment, merged in enumerate(message.merged):
                    self._record_merged(fragment, merged)
            case Pace():
                self._closed = max(self._closed, message.slot)
                self._slot_interval_ns = message.slot_interval_ns
            case UpdateReady():
                self._record_merged(message.fragment, message.merged)
            case Outcome():
                self._outcomes[message.fragment] = message
                if self._merged.get(message.fragment) == message.seq:  # a recovery of the syncer undid the merge
                    del self._merged[message.fragment]

    def _record_merged(self, fragment: int, merged: Merged) -> None:
        if merged.generation == self._generation:
            self._merged[fragment] = max(self._merged.get(fragment, 0), merged.seq)

    def begin(self, handover: Handover) -> None:
        """Take over the learner's work."""
        self._seq = handover.seq
        self._work = {announce.fragment: _Work(announce, "offered") for announce in handover.unsettled}
        for capture in handover.captures:
            if capture.fragment in self._work:
                self._work[capture.fragment].spare = capture
            else:
                self._work[capture.fragment] = _Work(capture, "ready")

    def refilled(self, fragment: int) -> None:
        """Record that the upload buffer holds the fragment's next contribution."""
        self._work[fragment].state = "ready"

    @property
    def done(self) -> bool:
        """Whether the shards have all the work. The syncer merges it without the agent."""
        return all(
            work.state == "offered" and work.spare is None and self._uploads.is_confirmed(fragment, work.announce.seq)
            for fragment, work in self._work.items()
        )

    def advance(self) -> Announce | None:
        """Handle new outcomes. Returns the next contribution to announce, if the uplink is free."""
        for fragment, work in list(self._work.items()):
            if work.state == "offered" and not self._continue(fragment, work):
                del self._work[fragment]
        ready = [work for work in self._work.values() if work.state == "ready"]
        if not ready or self._uploads.left:
            return None
        work = min(ready, key=self._slot_for)
        self._seq += 1
        work.announce = replace(work.announce, seq=self._seq, slot=self._slot_for(work))
        work.state = "offered"
        return work.announce

    def _continue(self, fragment: int, work: _Work) -> bool:
        """Prepare the next offer if the last one is settled. Returns False if nothing is left to offer."""
        sent = work.announce
        spare = work.spare
        outcome = self._outcomes.get(fragment)
        if self._merged.get(fragment, 0) >= sent.seq:
            if spare is not None:
                rest = replace(spare, c_steps=spare.c_steps - sent.c_steps, c_tokens=spare.c_tokens - sent.c_tokens)
                rest = replace(rest, decay=weight_decay.subtract(spare.decay, sent.decay))
                self._refill(work, rest, subtract_sent=True)
            return spare is not None
        if outcome is None or outcome.seq != sent.seq:
            return True
        if outcome.outcome == "refused":  # later steps build on the refused work, so they are dropped too
            return False
        if spare is not None:
            self._refill(work, spare, subtract_sent=False)
            return True
        work.state = "ready"
        work.misses = work.misses + 1
        return work.misses < MISSES_MAX and outcome.reason.code not in HOPELESS

    def _refill(self, work: _Work, announce: Announce, *, subtract_sent: bool) -> None:
        self._uploads.drop(announce.fragment, work.announce.seq)
        work.announce = announce
        work.spare = None
        work.state = "refilling"
        self._act(Refill(announce.fragment, subtract_sent))

    def _slot_for(self, work: _Work) -> int:
        """Return the fragment's first slot that closes after the upload. Each miss adds half a round."""
        fragment = work.announce.fragment
        upload_slots = MARGIN * self._uploads.upload_ns / self._slot_interval_ns if self._slot_interval_ns else 0
        upload_slots = min(upload_slots, ROUNDS_MAX * self._fragments)
        after = self._closed + int(upload_slots) + work.misses * self._fragments // 2
        if outcome := self._outcomes.get(fragment):
            after = max(after, outcome.slot)
        return next_slot(fragment, after, self._fragments)
