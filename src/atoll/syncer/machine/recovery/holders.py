"""Tracks which learners hold values that the syncer has lost, and chooses the one that uploads each fragment."""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.protocol.messages import AnchorQuery, Anchors, SessionId, Version
from atoll.storage.tape.records import FragmentVersion
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster

ABSENT_TIMEOUTS = 1
ALL_ABSENT_TIMEOUTS = 60
STOPPING_TIMEOUTS = 6
"""Liveness timeouts to wait for a learner's answer: normally, when no other learner holds the model, and in that case
after `atoll stop`. A distant learner may need minutes, for example until somebody opens the new syncer's port."""
SILENT_TIMEOUTS = 12
"""Liveness timeouts after which a learner that sends nothing is passed over for one with older values."""
WAIT_MAX_TIMEOUTS = 120
"""Longest wait for a learner's answer or its next fragment, in liveness timeouts."""
FAR_QUICKER = 8
WINDOW = 4
"""Number of fragments that one learner is asked for at a time. Each takes a copy in its memory."""


@dataclass(slots=True)
class Holder:
    """A session that existed when the values were lost."""

    member: Member
    seen_ns: int
    """When it was last queried, or last seen online after answering."""
    versions: tuple[Version, ...] | None = None
    """The version of each fragment that it holds; None until it answers."""
    wrong: set[int] = field(default_factory=set)
    """Fragments for which it has uploaded other values than it claimed."""
    uploads: set[int] = field(default_factory=set)
    """Fragments that it is asked for."""
    moved_ns: int = 0
    delivered_ns: int = 0
    """When it last sent bytes, and when it last completed a fragment. Both are reset when its uploads begin."""

    @property
    def online(self) -> bool:
        """Whether it has answered, and can be asked for its values."""
        return self.versions is not None and self.member.present and self.member.stream is not None

    def is_far_quicker_than(self, other: Holder) -> bool:
        """Return whether this learner's uplink is fast enough to justify taking over an upload from `other`."""
        return self.member.link.up_bytes_per_s > FAR_QUICKER * other.member.link.up_bytes_per_s > 0


class Holders:
    """The learners that may hold values during one recovery. lost: the fragments that are still missing."""

    def __init__(self, ctx: Context, roster: Roster, lost: set[int]) -> None:
        self._ctx = ctx
        self._roster = roster
        self._lost = lost
        self._turn = ctx.next_turn()
        self._holders = {member.session: Holder(member, ctx.now_ns) for member in roster}
        self._since_ns: int | None = None
        """When the first learner was online. Until then, the syncer itself may be the one that is unreachable."""
        for member in roster:
            self.ask(member)

    def get(self, session: SessionId) -> Holder | None:
        """Return the holder of a session, unless that has ended or was passed over."""
        holder = self._holders.get(session)
        return holder if holder is not None and holder.member.state != "ended" else None

    def ask(self, member: Member) -> None:
        """Ask a learner that has connected what it holds. Its earlier answer no longer counts."""
        if (holder := self.get(member.session)) is not None:
            holder.versions = None
            holder.seen_ns = self._ctx.now_ns
            lost = tuple(index in self._lost for index in range(self._ctx.config.fragments))
            self._ctx.send(member.stream, AnchorQuery(self._turn, lost))

    def answered(self, member: Member, message: Anchors) -> None:
        """Record an answer."""
        holder = self.get(member.session)
        if holder is not None and message.turn == self._turn and len(message.versions) == self._ctx.config.fragments:
            holder.versions = message.versions

    def look(self, *, stopping: bool) -> None:
        """Note who is online now."""
        for holder in self._holders.values():
            holder.seen_ns = self._ctx.now_ns if holder.online else holder.seen_ns
        if self._since_ns is None and (stopping or any(member.stream is not None for member in self._roster)):
            self._since_ns = self._ctx.now_ns

    def pass_over(self, holder: Holder) -> None:
        """Stop counting on a learner."""
        del self._holders[holder.member.session]

    def clock_jumped(self, gap_ns: int) -> None:
        """Extend all waits after the syncer was suspended."""
        self._since_ns = None if self._since_ns is None else self._since_ns + gap_ns
        for holder in self._holders.values():
            holder.moved_ns += gap_ns
            holder.delivered_ns += gap_ns

    def offers(self, fragment: int) -> list[tuple[Holder, FragmentVersion]]:
        """Return the online learners that hold the fragment's newest version or one of its ancestors."""
        known = {each.version: each for each in self._ctx.committed.history(fragment)}
        return [
            (holder, known[holder.versions[fragment]])
            for holder in self._holders.values()
            if holder.online and holder.versions and holder.versions[fragment] in known and fragment not in holder.wrong
        ]

    def absent(self) -> list[Holder]:
        """Return the learners that may still come back."""
        return [each for each in self._holders.values() if not each.online and each.member.state != "ended"]

    def expects_more(self, *, patient: bool, stopping: bool) -> bool:
        """Return whether to wait for absent learners. patient: wait longer, as no online learner has the model."""
        absent = self.absent()
        if not absent or self._since_ns is None:
            return bool(absent)
        seen_ns = max(self._since_ns, *(holder.seen_ns for holder in absent))
        timeouts = (STOPPING_TIMEOUTS if stopping else ALL_ABSENT_TIMEOUTS) if patient else ABSENT_TIMEOUTS
        return not self.has_passed(timeouts, seen_ns) and not self.has_passed(WAIT_MAX_TIMEOUTS, self._since_ns)

    def has_passed(self, timeouts: int, since_ns: int) -> bool:
        """Return whether so many liveness timeouts have passed."""
        return self._ctx.now_ns >= since_ns + timeouts * self._ctx.config.liveness_timeout_ns

    def is_stuck(self, holder: Holder, *, replaceable: bool) -> bool:
        """Return whether its uploads take too long. replaceable: another learner has values, perhaps older ones."""
        silent = replaceable and self.has_passed(SILENT_TIMEOUTS, holder.moved_ns)
        return silent or self.has_passed(WAIT_MAX_TIMEOUTS, holder.delivered_ns)


def quickest(holders: list[Holder]) -> Holder | None:
    """Return the learner whose uplink would deliver one more fragment first; None while its window is full."""
    usual = max(holder.member.link.up_bytes_per_s for holder in holders) or 1
    best = min(holders, key=lambda holder: (len(holder.uploads) + 1) / (holder.member.link.up_bytes_per_s or usual))
    return best if len(best.uploads) < WINDOW else None
