"""Keeps the learner's messages that the agent repeats after a reconnect, so that no lost message blocks the learner."""

from __future__ import annotations

from dataclasses import replace

from atoll.protocol.messages import Announce, Counters, Declare, LearnerMessage, Leave, Report


class RepeatedMessages:
    """The newest report and declaration of a session, and its announcements without an outcome."""

    def __init__(self) -> None:
        self._announcements: dict[int, Announce] = {}
        """Newest announcement of each fragment without an outcome. A merged one remains until the next capture."""
        self._report: Report | None = None
        self._declare: Declare | None = None
        self._counters: Counters | None = None
        """Newest counters of any message. Repeated messages carry these, or the counters would seem to run backward."""

    def record(self, message: LearnerMessage) -> None:
        match message:
            case Announce():
                self._announcements[message.fragment] = message
                self._counters = message.counters
            case Report():
                self._report = message
                self._counters = message.counters
            case Declare():
                self._declare = message

    def record_handover(self, leave: Leave) -> None:
        """Adopt the final counters of a learner that has exited, and stop repeating its report."""
        self._counters = leave.counters
        self._report = None

    def find_announcement(self, fragment: int, seq: int) -> Announce | None:
        """Return a contribution's announcement, or None if it has an outcome or a successor."""
        announce = self._announcements.get(fragment)
        if announce is None or announce.seq != seq:
            return None
        return announce

    def drop_announcement(self, fragment: int, seq: int) -> None:
        if self.find_announcement(fragment, seq) is not None:
            del self._announcements[fragment]

    def announcements(self) -> list[Announce]:
        """Return the announcements to repeat, oldest first."""
        if self._counters is None:
            return []
        oldest_first = sorted(self._announcements.values(), key=lambda announce: announce.seq)
        return [replace(announce, counters=self._counters) for announce in oldest_first]

    def status_messages(self, now_ns: int) -> list[LearnerMessage]:
        """Return the report and the declaration to repeat, if the learner has sent them."""
        messages: list[LearnerMessage] = []
        if self._report is not None and self._counters is not None:
            messages.append(replace(self._report, counters=self._counters, sent_ns=now_ns))
        if self._declare is not None:
            messages.append(self._declare)
        return messages
