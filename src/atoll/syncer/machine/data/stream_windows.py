"""Stops a site whose stream begins like the run's, but turns out to differ later (R16).

Each site reads all batches of a stream, also those that it skips. So all report the same windows of them.
"""

from collections.abc import Iterable

from atoll.protocol.data_messages import WAIVER, StreamWindow
from atoll.protocol.messages import SessionId
from atoll.storage.tape.records import SourceLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.datasets import fingerprint_difference
from atoll.syncer.machine.data.listings import DataRefusal, Listings
from atoll.syncer.machine.data.streams import SAME_STREAM
from atoll.syncer.machine.learners.members import Member, Roster

KEPT_WINDOWS_MAX = 64
"""Per stream. They are ever farther apart, so that many cover billions of batches."""
EARLIER = SessionId("", 0)
"""Stands for the session that has reported a window to an earlier syncer."""


class StreamWindows:
    """Compares the windows that the sessions report. The catalog keeps each as its oldest session has read it."""

    def __init__(self, ctx: Context, roster: Roster, listings: Listings) -> None:
        self._ctx = ctx
        self._roster = roster
        self._listings = listings
        self._readers: dict[tuple[int, int], SessionId] = {}
        """That session, by the number of the source, and that of the window's first batch."""

    def compare(self, member: Member, windows: Iterable[StreamWindow]) -> DataRefusal | None:
        """Record a learner's windows. Return the reason if it must stop, because an older session has read others."""
        listing = self._listings.of(member)
        for window in windows:
            if listing.refusal is None and window.key in listing.sources:
                self._compare_window(member, listing.sources[window.key].number, window)
        return listing.refusal

    def _compare_window(self, member: Member, number: int, window: StreamWindow) -> None:
        source = self._ctx.data.catalog[number]
        kept = dict(source.windows)
        key = (number, window.first_batch)
        if window.first_batch not in kept and len(kept) >= KEPT_WINDOWS_MAX:
            return
        other = self._readers.get(key, EARLIER) if window.first_batch in kept else member.session
        older, newer = sorted([other, member.session], key=lambda session: session.generation)
        self._readers[key] = older
        differs = fingerprint_difference(window.fingerprint, kept.get(window.first_batch, ()))
        if window.first_batch not in kept or (differs and older != other):
            kept[window.first_batch] = window.fingerprint
            self._ctx.write(SourceLine(self._ctx.now_ns, source._replace(windows=tuple(kept.items()))))
        stopped = self._roster.by_session(newer)
        if stopped is not None and differs:
            whose = "the run's" if older == EARLIER else f"that of learner {older.name}"
            self._listings.of(stopped).refusal = DataRefusal(
                f"the stream of learner {newer.name} has other batches than {whose} by batch {window.first_batch:,}, "
                f"so samples would repeat; {SAME_STREAM}. {WAIVER}"
            )
