"""Records which learner reads which files, and how far, from the lines of the tape (R48).

    untaken file -> leased piece -> read          or: leased piece -> free piece, with its offset

A piece is a range of a file's parts. The position in a source is one bit per file, which says whether any of it was
leased in this epoch, and the list of free pieces. Unlike a counter, that stays valid when files are added or removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from atoll.protocol.file_messages import PARTS, READ, Piece, PieceKey, names_in
from atoll.protocol.messages import SessionId
from atoll.storage.tape.data_state import CatalogEntry, FilePosition, FileState, HeldFiles
from atoll.storage.tape.records import FilesLine, FileSourceLine, FilesReadLine, Record, SessionEndLine

PROBES_KEPT = 16
"""Probes kept per source. A probe is the checksum of a file's first sample, and helps to recognize the source."""


@dataclass(slots=True)
class Position:
    """The run's position in one source. `FilePosition` is its stored form."""

    epoch: int = 0
    taken: int = 0
    """A mask with one bit per file, which is set once any part of the file was leased in this epoch."""
    free: dict[PieceKey, Piece] = field(default_factory=dict)

    def take(self, piece: Piece, file_index: int) -> None:
        """Mark a piece as leased.

        The piece is the start of a free piece, or of a file that was not yet leased in this epoch. The remainder stays
        free for other readers.
        """
        if piece.epoch > self.epoch:
            self.begin_epoch(piece.epoch)
        available = self.free.pop(piece.key, None)
        if available is None:
            available = piece._replace(stop=PARTS)
            self.taken |= 1 << file_index
        if piece.stop < available.stop:
            self.add_free(available._replace(start=piece.stop))

    def add_free(self, piece: Piece) -> None:
        self.free[piece.key] = piece

    def begin_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        self.taken = 0
        # Drop pieces that nobody has leased for a whole epoch, because their files must have been removed.
        self.free = {key: piece for key, piece in self.free.items() if piece.epoch >= epoch - 1}

    def stored(self, source: int) -> FilePosition:
        mask_bytes = (self.taken.bit_length() + 7) // 8
        return FilePosition(source, self.epoch, self.taken.to_bytes(mask_bytes), tuple(self.free.values()))


@dataclass(slots=True)
class _SessionFiles:
    """The leases of one session. `HeldFiles` is their stored form."""

    number: int = 0
    """Number of the session's newest lease request."""
    granted: tuple[tuple[Piece, ...], ...] = ()
    """The leases that were granted for the newest request."""
    pieces: dict[PieceKey, Piece] = field(default_factory=dict)
    """The pieces that it has not read to their end."""


class FileLedger:
    """State of every file of every source."""

    def __init__(self, state: FileState, catalog: Iterable[CatalogEntry]) -> None:
        self.catalog = {source.number: source for source in catalog}
        self._positions = {
            stored.source: Position(stored.epoch, int.from_bytes(stored.taken), _by_key(stored.free))
            for stored in state.positions
            if stored.source in self.catalog
        }
        self.held = {
            stored.session: _SessionFiles(stored.number, stored.granted, _by_key(stored.pieces))
            for stored in state.held
        }
        self._bits: dict[int, dict[int, int]] = {}
        """A cache of the results of `bits`."""

    def state(self) -> FileState:
        """Return the positions and leases in their stored form."""
        positions = [position.stored(source) for source, position in sorted(self._positions.items())]
        held = [
            HeldFiles(session, files.number, files.granted, tuple(files.pieces.values()))
            for session, files in sorted(self.held.items())
        ]
        return FileState(tuple(positions), tuple(held))

    def position(self, source: int) -> Position:
        """Return the position in a source, which is its start if nothing was leased yet."""
        return self._positions.get(source, Position())

    def bits(self, source: int) -> dict[int, int]:
        """Map the hash of each file's name to the file's index, which is also its bit in `Position.taken`."""
        if source not in self._bits:
            names = names_in(self.catalog[source].names)
            self._bits[source] = {name: file_index for file_index, name in enumerate(names)}
        return self._bits[source]

    def pieces_of(self, session: SessionId) -> list[Piece]:
        """Return a session's unread pieces."""
        return list(self._unread(session).values())

    def feed(self, record: Record) -> None:
        """Process one line."""
        match record:
            case FileSourceLine():
                self._update_catalog(record)
            case FilesReadLine():
                self._advance_offsets(record.session, record.read)
                self._free_pieces(record.session, record.returned)
            case FilesLine():
                self._lease(record)
            case SessionEndLine():
                self.end_session(record.session)

    def end_session(self, session: SessionId) -> None:
        """Free a session's unread pieces, and forget it."""
        self._free_pieces(session, self.pieces_of(session))
        self.held.pop(session, None)

    def _unread(self, session: SessionId) -> dict[PieceKey, Piece]:
        return self.held[session].pieces if session in self.held else {}

    def _update_catalog(self, line: FileSourceLine) -> None:
        """Add a source's new files and probes to the catalog, and drop the sources that the line lists as forgotten."""
        known = self.catalog.get(line.source, CatalogEntry(line.source, names=b"", probes=()))
        probes = dict(known.probes) | dict(line.probes)
        newest_probes = tuple(probes.items())[-PROBES_KEPT:]
        self.catalog[line.source] = CatalogEntry(line.source, known.names + line.names, newest_probes)
        self._bits.pop(line.source, None)
        for source in line.forgotten:
            self.catalog.pop(source, None)
            self._positions.pop(source, None)
            self._bits.pop(source, None)

    def _lease(self, line: FilesLine) -> None:
        held = self.held.setdefault(line.session, _SessionFiles())
        held.number = line.number
        held.granted = line.leases
        for lease in line.leases:
            for piece in lease:
                position = self._positions.setdefault(piece.source, Position())
                position.take(piece, self.bits(piece.source)[piece.file])
                held.pieces[piece.key] = piece

    def _advance_offsets(self, session: SessionId, reported: Iterable[Piece]) -> None:
        """Record how far a session has read its pieces, and drop those that it has finished."""
        unread = self._unread(session)
        for piece in reported:
            leased = unread.get(piece.key)
            if leased is None:
                continue
            if piece.offset == READ:
                del unread[piece.key]
            else:
                unread[piece.key] = leased._replace(offset=max(leased.offset, piece.offset))

    def _free_pieces(self, session: SessionId, returned: Iterable[Piece]) -> None:
        """Take pieces from a session. They keep their offsets, so the next reader continues there."""
        unread = self._unread(session)
        for piece in returned:
            leased = unread.pop(piece.key, None)
            if leased is not None and leased.source in self._positions:
                self._positions[leased.source].add_free(leased)


def _by_key(pieces: Iterable[Piece]) -> dict[PieceKey, Piece]:
    return {piece.key: piece for piece in pieces}
