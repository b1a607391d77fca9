"""Recognizes a session that begins with the same batches as an earlier one, and so would only repeat its work."""

from atoll.protocol.messages import HIDDEN_BATCHES, WASTED, Advice, Report, SessionId
from atoll.protocol.reasons import OWN_BATCHES
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import NAMES_MAX, Member, Roster


class SameBatches:
    """Compares the checksums of the sessions' first batches."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._originals: dict[int, SessionId] = {}
        """The session that trains on these batches, or has done so last, by their checksum."""

    def find_original(self, member: Member, report: Report) -> str | None:
        """Return the other learner whose batches this one repeats, if it must stop for that.

        It is only warned if the other is gone: a restart or a replacement must not fail. Private data is not compared
        between learners, because equal inputs may have other labels there.
        """
        checksum = report.first_batches
        if checksum and len(self._originals) < NAMES_MAX:
            self._originals.setdefault(checksum, member.session)
        session = self._originals.get(checksum, member.session)
        if session == member.session or (report.counters.private and session.name != member.session.name):
            return None
        original = self._roster.by_session(session)
        if original is None:
            self._originals[checksum] = member.session
        elif original.present:
            return session.name
        self._warn(member, session.name, checksum)
        return None

    def _warn(self, member: Member, original: str, checksum: int) -> None:
        if member.warnings.batches_warned:
            return
        member.warnings.batches_warned = True
        name = member.session.name
        text = describe_same_batches(
            name, "before its restart" if original == name else f"learner {original}", checksum
        )
        self._ctx.notice(text, "" if checksum == HIDDEN_BATCHES else WASTED, (name, original))
        self._ctx.send(member.stream, Advice(text))


def describe_same_batches(name: str, other: str, checksum: int) -> str:
    if checksum == HIDDEN_BATCHES:
        return (
            f"learner {name} may train on the same batches as {other}: Atoll cannot see its model's inputs, and the "
            f"script draws from no global generator of the CPU; {OWN_BATCHES}. If the sites' batches differ, pass "
            "--no-verify-data"
        )
    return f"learner {name} trains on the same batches as {other}, which wastes its work; {OWN_BATCHES}"
