"""Recognizes a session that begins with the same batches as an earlier one, and so would only repeat its work."""

from __future__ import annotations

from atoll.protocol.messages import WASTED, Advice, Report
from atoll.protocol.reasons import OWN_BATCHES
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import NAMES_MAX, Member


class SameBatches:
    """Compares the checksums of the sessions' first batches, once for each session."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._names: dict[int, str] = {}
        """Name of the learner that began with these batches, by their checksum."""

    def find_original(self, member: Member, report: Report) -> str | None:
        """Return the other learner whose batches this one repeats, if it must stop for that.

        A learner is only warned if its data is private, or if it repeats its own batches after a restart.
        """
        if not report.first_batches or member.warnings.batches_compared:
            return None
        member.warnings.batches_compared = True
        name = member.session.name
        original = self._names.get(report.first_batches)
        if original is None:
            if len(self._names) < NAMES_MAX:
                self._names[report.first_batches] = name
            return None
        if original != name and not report.counters.private:
            return original
        text = describe_same_batches(name, "before its restart" if original == name else f"learner {original}")
        self._ctx.notice(text, WASTED, (name, original))
        self._ctx.send(member.stream, Advice(text))
        return None


def describe_same_batches(name: str, other: str) -> str:
    return f"learner {name} trains on the same batches as {other}, which wastes its work; {OWN_BATCHES}"
