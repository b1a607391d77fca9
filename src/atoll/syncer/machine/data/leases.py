"""Leases the shared data to learners, so that each trains on different samples (R16)."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import ceil

from atoll.protocol.data_messages import (
    FILES_MAX,
    NAME_BYTES,
    ONLY_BLOCK,
    PIECES_MAX,
    DataGranted,
    DataRequest,
    Growth,
    LeaseRequest,
    Piece,
    names_in,
)
from atoll.protocol.sites import site_of_name
from atoll.storage.tape.records import LeaseLine, RefusalLine
from atoll.storage.tape.states import MemberState
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.file_offers import LeasePlanner, OwnFiles
from atoll.syncer.machine.data.file_watch import FileWatch
from atoll.syncer.machine.data.listings import DataRefusal, Listing, Listings
from atoll.syncer.machine.data.offsets import Offsets
from atoll.syncer.machine.data.row_offers import RowPlanner, select_reclaimable_pieces
from atoll.syncer.machine.data.sources import Sources
from atoll.syncer.machine.data.stream_windows import StreamWindows
from atoll.syncer.machine.learners.members import Member, Roster


class DataLeases:
    """Answers requests for data."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._listings = Listings(roster)
        self._sources = Sources(ctx, roster, self._listings)
        self._windows = StreamWindows(ctx, roster, self._listings)
        self._watch = FileWatch(ctx, roster, self._listings)
        self._offsets = Offsets(ctx, roster, self._listings)

    def record_last_offsets(self, member: Member, read: tuple[Piece, ...]) -> None:
        """Record how far a learner that leaves has read its pieces."""
        self._offsets.record(member, read)

    def handle_request(self, member: Member, message: DataRequest) -> str | None:
        """Record a learner's offsets, and lease pieces to it. Return the fault if the request breaks the protocol."""
        ctx = self._ctx
        held = ctx.data.held.get(member.session)
        number = held.number if held else 0
        fault = _request_fault(message, number) or _wants_fault(self._listings.of(member), message)
        if fault is not None:
            return fault
        if message.number > number:  # This comes first, because a data set that has grown inherits a position.
            self._offsets.count_repeats(member, message)
            self._offsets.record(member, message.read, message.returned)
        refusal = self._sources.register(member, message) if message.sources else None
        if refusal is None:
            refusal = self._windows.compare(member, message.windows)
        if refusal is not None:
            self._refuse(member, message, refusal)
            return None
        if message.unreadable is not None:
            self._sources.set_unreadable(member, message.unreadable)
        if held and message.number == number:  # A repeated request gets the same leases again.
            self._answer(member, message, held.granted)
        elif any(want.key not in self._listings.of(member).sources for want in message.wants):
            ctx.send(member.stream, DataGranted(message.number, needs_sources=True))
        else:
            self._grant(member, message)
        return None

    def _refuse(self, member: Member, message: DataRequest, refusal: DataRefusal) -> None:
        ctx = self._ctx
        name = member.session.name
        ctx.notice(refusal.text)
        if refusal.awaits_owner:
            ctx.write(RefusalLine(ctx.now_ns, site_of_name(name), name, refusal.text, has_other_data=True))
        ctx.send(member.stream, DataGranted(message.number, fault=refusal.text, awaits_owner=refusal.awaits_owner))

    def _grant(self, member: Member, message: DataRequest) -> None:
        """Choose a learner's new leases, and send them once they are on the tape."""
        ctx = self._ctx
        leases = tuple(self._leases(member, message.wants))
        skipped_passes = self._watch.skipped_passes(member, message.wants, leases)
        if leases:
            ctx.write(LeaseLine(ctx.now_ns, member.session, message.number, leases), sync=True)
        self._answer(member, message, leases, skipped_passes)

    def _answer(
        self, member: Member, message: DataRequest, leases: tuple[tuple[Piece, ...], ...], skipped_passes: float = 0.0
    ) -> None:
        must_wait = self._watch.review(member, message)
        answer = DataGranted(
            message.number,
            leases,
            needs_sources=not self._listings.of(member).sources and not leases,
            must_wait=must_wait,
            skipped_passes=skipped_passes,
            growth=self._growth_of(leases),
        )
        self._ctx.send(member.stream, answer)

    def _growth_of(self, leases: tuple[tuple[Piece, ...], ...]) -> tuple[Growth, ...]:
        numbers = {lease[0].source for lease in leases if lease}
        return next((source.growth for source in self._ctx.data.datasets() if source.number in numbers), ())

    def _leases(self, member: Member, wants: Sequence[LeaseRequest]) -> Iterator[tuple[Piece, ...]]:
        """Yield one lease for each reader's request. The learner's limit on pieces is divided among them."""
        if not wants:
            return
        ledger = self._ctx.data
        held_by_source = defaultdict[int, list[Piece]](list)
        for held in ledger.held.values():
            for piece in held.pieces.values():
                held_by_source[piece.source].append(piece)
        planners: dict[int, LeasePlanner | RowPlanner] = {}
        pieces_left = PIECES_MAX - len(ledger.pieces_of(member.session))
        for index, want in enumerate(wants):
            own = self._listings.of(member).sources[want.key]
            if want.file_samples:
                own.file_samples = want.file_samples
            if own.number not in planners and own.source.dataset is None:
                planners[own.number] = self._file_planner(member, own, held_by_source[own.number])
            elif own.number not in planners:
                planners[own.number] = self._row_planner(own.number, want)
            pieces_max = ceil(pieces_left / (len(wants) - index))
            lease = planners[own.number].lease(want, pieces_max)
            pieces_left -= len(lease)
            yield lease

    def _row_planner(self, number: int, want: LeaseRequest) -> RowPlanner:
        """Prepare the lease of a data set. Near the end of an epoch, reclaim rows from offline or excluded learners."""
        ctx = self._ctx
        source = ctx.data.catalog[number]
        epochs = ctx.plan.length.epochs
        is_selected = select_reclaimable_pieces(source, ctx.data.position(number), want, epochs)
        for other in self._roster:
            if not other.ready:
                ctx.free_pieces(other.session, is_selected)
        return RowPlanner(source, ctx.data.position(number), len(self._roster.ready()), epochs, want.first_row)

    def _file_planner(self, member: Member, own: OwnFiles, held: Sequence[Piece]) -> LeasePlanner:
        """Prepare the leases of files. Near the end of an epoch, reclaim pieces from offline or excluded learners."""
        ctx = self._ctx
        ledger = ctx.data
        untaken_files = (own.mask & ~ledger.position(own.number).taken).bit_count()
        if untaken_files < own.source.readers:
            for other in self._roster:
                if other.state is MemberState.AWAY or self._roster.is_excluded(other):
                    ctx.free_pieces(other.session, lambda piece: piece.source == own.number)
        present = [other for other in self._roster.present() if other is not member]
        others = [
            files
            for other in present
            for files in self._listings.of(other).sources.values()
            if files.number == own.number
        ]
        learners = 1 + len(present)
        if member.is_founder:
            learners = max(learners, ctx.plan.sites)
        # Learners that have yet to ask probably have as many readers as this one.
        learners_like_this = max(1, learners - len(others))
        readers = sum(files.source.readers for files in others) + learners_like_this * own.source.readers
        return LeasePlanner(ledger, own, others, readers, ctx.config.order_id, held)


def _request_fault(message: DataRequest, number: int) -> str | None:
    """Return how a request breaks the protocol, or None. `number` is the number of the previous request."""
    if message.number < max(1, number):  # Numbers may be skipped, because a crash can lose tape lines.
        return f"it asked for data with number {message.number} after {number}"
    if sum(len(source.names) for source in message.sources) > FILES_MAX * NAME_BYTES:
        return f"it listed more than {FILES_MAX} files"
    for source in message.sources:
        if not source.names or len(set(names_in(source.names))) * NAME_BYTES != len(source.names):
            return "it listed a source without files, or one file twice"
        if source.dataset is not None and names_in(source.names) != [ONLY_BLOCK]:
            return "it listed a data set with files"
    if sum(source.dataset is not None for source in message.sources) > 1:
        return "it listed more than one data set"
    return None


def _wants_fault(listing: Listing, message: DataRequest) -> str | None:
    """Return a fault if a request asks for several leases of a data set. All ranks together are its one reader."""
    sources = message.sources or [own.source for own in listing.sources.values()]
    dataset_keys = {source.key for source in sources if source.dataset is not None}
    if sum(want.key in dataset_keys for want in message.wants) > 1:
        return "it asked for more than one lease of a data set"
    return None
