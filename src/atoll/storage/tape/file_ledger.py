"""Records which learner reads which files, and how far, from the lines of the tape (R48).

    untaken file -> leased piece -> read          or: leased piece -> free piece, with its offset

A source's position is one bit per file and a few pieces. So it survives when files are added or removed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from atoll.protocol.file_messages import PARTS, READ, Piece, PieceKey, names_in
from atoll.protocol.messages import SessionId
from atoll.storage.tape.data_state import FilePosition, FileSource, FileState, HeldFiles
from atoll.storage.tape.records import FilesLine, FileSourceLine, FilesReadLine, Record, SessionEndLine

PROBES_KEPT = 16


@dataclass(slots=True)
class Position:
    """The run's position in one source. The fields are those of `FilePosition`."""

    epoch: int = 0
    taken: int = 0
    free: dict[PieceKey, Piece] = field(default_factory=dict)

    def take(self, piece: Piece, bit: int) -> None:
        """Remove a piece from the start of a free one, or of an untaken file. bit: the index of its file."""
        if piece.epoch > self.epoch:
            self.begin(piece.epoch)
        if (whole := self.free.pop(piece[:4], None)) is None:
            whole = piece._replace(stop=PARTS)
            self.taken = self.taken | 1 << bit
        if piece.stop < whole.stop:
            self.give(whole._replace(start=piece.stop))

    def give(self, piece: Piece) -> None:
        """Make a piece free."""
        self.free[piece[:4]] = piece

    def begin(self, epoch: int) -> None:
        """Begin an epoch. Pieces that have been free for a whole epoch belong to files that were removed."""
        self.epoch = epoch
        self.taken = 0
        self.free = {key: piece for key, piece in self.free.items() if piece.epoch >= epoch - 1}


@dataclass(slots=True)
class _SessionFiles:
    """The fields are those of `HeldFiles`."""

    number: int = 0
    granted: tuple[tuple[Piece, ...], ...] = ()
    pieces: dict[PieceKey, Piece] = field(default_factory=dict)


class FileLedger:
    """State of every file of every source."""

    def __init__(self, state: FileState, catalog: Iterable[FileSource]) -> None:
        self.catalog = {source.number: source for source in catalog}
        self._positions = {
            each.source: Position(each.epoch, int.from_bytes(each.taken), _by_key(each.free))
            for each in state.positions
            if each.source in self.catalog
        }
        self.held = {
            each.session: _SessionFiles(each.number, each.granted, _by_key(each.pieces)) for each in state.held
        }
        self._bits: dict[int, dict[int, int]] = {}

    def state(self) -> FileState:
        """Return everything but the catalog."""
        positions = (
            FilePosition(source, at.epoch, at.taken.to_bytes((at.taken.bit_length() + 7) // 8), (*at.free.values(),))
            for source, at in sorted(self._positions.items())
        )
        held = (
            HeldFiles(session, each.number, each.granted, (*each.pieces.values(),))
            for session, each in sorted(self.held.items())
        )
        return FileState(tuple(positions), tuple(held))

    def position(self, source: int) -> Position:
        """Return the position in a source."""
        return self._positions.get(source) or Position()

    def bits(self, source: int) -> dict[int, int]:
        """Return the index of each file of a source, by its name."""
        if source not in self._bits:
            self._bits[source] = {name: bit for bit, name in enumerate(names_in(self.catalog[source].names))}
        return self._bits[source]

    def pieces_of(self, session: SessionId) -> list[Piece]:
        """Return a session's unread pieces."""
        return list(self.held[session].pieces.values()) if session in self.held else []

    def feed(self, record: Record) -> None:
        """Process one line."""
        match record:
            case FileSourceLine():
                self._learn(record)
            case FilesReadLine():
                self._read(record.session, record.read)
                self._return(record.session, record.returned)
            case FilesLine():
                self._lease(record)
            case SessionEndLine():
                self.end(record.session)

    def end(self, session: SessionId) -> None:
        """Free a session's unread pieces, and forget it."""
        self._return(session, self.pieces_of(session))
        self.held.pop(session, None)

    def _learn(self, line: FileSourceLine) -> None:
        known = self.catalog.get(line.source, FileSource(line.source, b"", ()))
        probes = tuple((dict(known.probes) | dict(line.probes)).items())[-PROBES_KEPT:]
        self.catalog[line.source] = FileSource(line.source, known.names + line.names, probes)
        self._bits.pop(line.source, None)
        for source in line.forgotten:
            for table in (self.catalog, self._positions, self._bits):
                table.pop(source, None)

    def _lease(self, line: FilesLine) -> None:
        held = self.held.setdefault(line.session, _SessionFiles())
        held.number = line.number
        held.granted = line.leases
        for piece in (piece for lease in line.leases for piece in lease):
            self._positions.setdefault(piece.source, Position()).take(piece, self.bits(piece.source)[piece.file])
            held.pieces[piece[:4]] = piece

    def _read(self, session: SessionId, read: Iterable[Piece]) -> None:
        pieces = self.held[session].pieces if session in self.held else {}
        for piece in read:
            if piece.offset == READ:
                pieces.pop(piece[:4], None)
            elif (own := pieces.get(piece[:4])) is not None:
                pieces[piece[:4]] = own._replace(offset=max(own.offset, piece.offset))

    def _return(self, session: SessionId, returned: Iterable[Piece]) -> None:
        pieces = self.held[session].pieces if session in self.held else {}
        for piece in returned:
            if (own := pieces.pop(piece[:4], None)) is not None and own.source in self._positions:
                self._positions[own.source].give(own)


def _by_key(pieces: Iterable[Piece]) -> dict[PieceKey, Piece]:
    return {piece[:4]: piece for piece in pieces}
