"""Records which learner reads which data, and how far, from the lines of the tape (R16).

    untaken block -> leased piece -> read          or: leased piece -> free piece, with its offset

The position in a source is one bit per block, which says whether any of it was leased in this epoch, and the list of
free pieces. Unlike a counter, that stays valid when files are added or removed. Every change is a line on the tape, so
a restarted syncer continues with the same leases.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from atoll.protocol.data_messages import PARTS, READ, Piece, PieceKey, names_in
from atoll.protocol.messages import Draw, SessionId
from atoll.storage.tape.data_state import NO_DATA, CatalogEntry, DataState, StoredLeases, StoredPosition
from atoll.storage.tape.records import DataPlanLine, DrawLine, LeaseLine, ReadLine, Record, SessionEndLine, SourceLine

PROBES_KEPT = 16
"""Probes kept per source. A probe is the checksum of a file's first sample, and helps to recognize the source."""
DRAWS_MAX = 256


@dataclass(slots=True)
class Position:
    """The run's position in one source. `StoredPosition` is its stored form."""

    epoch: int = 0
    taken: int = 0
    """A mask with one bit per block, which is set once any part of the block was leased in this epoch."""
    free: dict[PieceKey, Piece] = field(default_factory=dict)

    @classmethod
    def of(cls, stored: StoredPosition) -> Position:
        return cls(stored.epoch, int.from_bytes(stored.taken), _by_key(stored.free))

    @property
    def next_untaken_epoch(self) -> int:
        """The first epoch in which no row of a data set was leased."""
        return self.epoch + 1 if self.taken else self.epoch

    def take(self, piece: Piece, block_index: int, block_parts: int = PARTS) -> None:
        """Mark a piece as leased.

        The piece is the start of a free piece, or of a block that was not yet leased in this epoch. The remainder
        stays free for other readers.
        """
        if piece.epoch > self.epoch:
            self.begin_epoch(piece.epoch)
        available = self.free.pop(piece.key, None)
        if available is None:
            available = piece._replace(stop=block_parts)
            self.taken |= 1 << block_index
        if piece.stop < available.stop:
            self.add_free(available._replace(start=piece.stop))

    def add_free(self, piece: Piece) -> None:
        self.free[piece.key] = piece

    def begin_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        self.taken = 0
        # Drop pieces that nobody has leased for a whole epoch, because their files must have been removed.
        self.free = {key: piece for key, piece in self.free.items() if piece.epoch >= epoch - 1}

    def stored(self, source: int) -> StoredPosition:
        mask_bytes = (self.taken.bit_length() + 7) // 8
        return StoredPosition(source, self.epoch, self.taken.to_bytes(mask_bytes), tuple(self.free.values()))


@dataclass(slots=True)
class _SessionLeases:
    """The leases of one session. `StoredLeases` is their stored form."""

    number: int = 0
    """Number of the session's newest lease request."""
    granted: tuple[tuple[Piece, ...], ...] = ()
    """The leases that were granted for the newest request."""
    pieces: dict[PieceKey, Piece] = field(default_factory=dict)
    """The pieces that it has not read to their end."""


class DataLedger:
    """State of every block of every source."""

    def __init__(self, state: DataState = NO_DATA) -> None:
        self.catalog = {source.number: source for source in state.catalog}
        self._positions = {
            stored.source: Position.of(stored) for stored in state.positions if stored.source in self.catalog
        }
        self.held = {
            stored.session: _SessionLeases(stored.number, stored.granted, _by_key(stored.pieces))
            for stored in state.held
        }
        self.draws: dict[Draw, float] = dict(state.draws)
        self.plan = state.plan
        self._bits: dict[int, dict[int, int]] = {}
        """A cache of the results of `bits`."""

    def state(self) -> DataState:
        """Return the whole ledger in its stored form, for the head of a tape file."""
        positions = [position.stored(source) for source, position in sorted(self._positions.items())]
        held = [
            StoredLeases(session, leases.number, leases.granted, tuple(leases.pieces.values()))
            for session, leases in sorted(self.held.items())
        ]
        catalog = tuple(self.catalog.values())
        return DataState(tuple(positions), tuple(held), catalog, tuple(self.draws.items()), plan=self.plan)

    def released(self) -> DataState:
        """Return the positions for a checkpoint, in which the unread pieces of all sessions are free."""
        copy = DataLedger(self.state())
        for session in self.held:
            copy._end_session(session)
        return copy.state()._replace(held=(), catalog=())

    def datasets(self) -> list[CatalogEntry]:
        """Return the data sets that have a position, oldest first. A rollback removes the positions of later ones."""
        return [source for source in self.catalog.values() if source.rows and source.number in self._positions]

    def position(self, source: int) -> Position:
        """Return the position in a source, which is its start if nothing was leased yet."""
        return self._positions.get(source, Position())

    def bits(self, source: int) -> dict[int, int]:
        """Map the hash of each block's name to the block's index, which is also its bit in `Position.taken`."""
        if source not in self._bits:
            names = names_in(self.catalog[source].names)
            self._bits[source] = {name: block_index for block_index, name in enumerate(names)}
        return self._bits[source]

    def is_begun(self, source: int) -> bool:
        """Return whether any part of a source is read or leased."""
        position = self.position(source)
        untouched = sum(piece.stop - piece.start for piece in position.free.values() if not piece.offset)
        return position.epoch > 0 or untouched < position.taken.bit_count() * self.catalog[source].block_parts

    def pieces_of(self, session: SessionId) -> list[Piece]:
        """Return a session's unread pieces."""
        return list(self._unread(session).values())

    def is_finished(self, session: SessionId, reported: Piece) -> bool:
        """Return whether a session holds this piece, and reports an offset at its end."""
        leased = self._unread(session).get(reported.key)
        if leased is None:
            return False
        end = leased.stop if self._is_dataset(leased.source) else READ
        return reported.offset >= end

    def feed(self, record: Record) -> None:
        """Process one line."""
        match record:
            case SourceLine():
                self._update_catalog(record)
            case DataPlanLine():
                self.plan = record.plan
            case ReadLine():
                self._advance_offsets(record.session, record.read)
                self._free_refused(record.session, record.refused)
                self._free_pieces(record.session, record.returned)
            case LeaseLine():
                self._lease(record)
            case DrawLine():
                self._count_draw(record)
            case SessionEndLine():
                self._end_session(record.session)

    def _count_draw(self, line: DrawLine) -> None:
        """Add passes to an order. Beyond DRAWS_MAX, the two smallest orders count as one."""
        self.draws[line.draw] = self.draws.get(line.draw, 0.0) + line.passes
        if len(self.draws) > DRAWS_MAX:
            smallest, second, *_ = sorted(self.draws, key=self.draws.__getitem__)
            self.draws[second] += self.draws.pop(smallest)

    def _end_session(self, session: SessionId) -> None:
        """Free a session's unread pieces, and forget it."""
        self._free_pieces(session, self.pieces_of(session))
        self.held.pop(session, None)

    def _unread(self, session: SessionId) -> dict[PieceKey, Piece]:
        return self.held[session].pieces if session in self.held else {}

    def _update_catalog(self, line: SourceLine) -> None:
        """Add a source or its new files to the catalog, and drop the sources that the line lists as forgotten."""
        source = line.source
        known = self.catalog.get(source.number)
        if known is not None and not source.rows:
            probes = dict(known.probes) | dict(source.probes)
            source = source._replace(names=known.names + source.names, probes=tuple(probes.items())[-PROBES_KEPT:])
            source = source._replace(unreadable=source.unreadable or known.unreadable)
        self.catalog[source.number] = source
        self._bits.pop(source.number, None)
        if line.position is not None:
            self._positions[source.number] = Position.of(line.position)
        for number in line.forgotten:
            self.catalog.pop(number, None)
            self._positions.pop(number, None)
            self._bits.pop(number, None)
        if line.forgotten:
            kept = tuple(planned for planned in self.plan.sources if planned.number in self.catalog)
            self.plan = self.plan._replace(sources=kept)

    def _lease(self, line: LeaseLine) -> None:
        held = self.held.setdefault(line.session, _SessionLeases())
        held.number = line.number
        held.granted = line.leases
        for lease in line.leases:
            for piece in lease:
                position = self._positions.setdefault(piece.source, Position())
                position.take(piece, self.bits(piece.source)[piece.file], self.catalog[piece.source].block_parts)
                held.pieces[piece.key] = piece

    def _advance_offsets(self, session: SessionId, reported: Iterable[Piece]) -> None:
        """Record how far a session has read its pieces, and drop those that it has finished."""
        unread = self._unread(session)
        for piece in reported:
            leased = unread.get(piece.key)
            if leased is None:
                continue
            if self.is_finished(session, piece):
                del unread[piece.key]
            else:
                unread[piece.key] = leased._replace(offset=max(leased.offset, piece.offset))

    def _free_refused(self, session: SessionId, reported: Iterable[Piece]) -> None:
        """Free the samples that a session has newly read, and leave it the rest of its pieces.

        A file cannot be divided at an offset, so the refused samples of an unfinished file count as read.
        """
        for piece in reported:
            if self.is_finished(session, piece):
                self._free_pieces(session, [piece])
                continue
            leased = self._unread(session).get(piece.key)
            if leased is not None and self._is_dataset(leased.source):
                # A piece is identified by its first row, so that row must stay with the session's piece.
                start = max(leased.start + 1, leased.offset)
                if start < piece.offset and leased.source in self._positions:
                    self._positions[leased.source].add_free(leased._replace(start=start, stop=piece.offset))
            self._advance_offsets(session, [piece])

    def _is_dataset(self, source: int) -> bool:
        return source in self.catalog and self.catalog[source].rows > 0

    def _free_pieces(self, session: SessionId, returned: Iterable[Piece]) -> None:
        """Take pieces from a session. They keep their offsets, so the next reader continues there."""
        unread = self._unread(session)
        for piece in returned:
            leased = unread.pop(piece.key, None)
            if leased is not None and leased.source in self._positions:
                self._positions[leased.source].add_free(leased)


def _by_key(pieces: Iterable[Piece]) -> dict[PieceKey, Piece]:
    return {piece.key: piece for piece in pieces}
