"""The ledger of a run with one data set, in positions that count over all epochs."""

from __future__ import annotations

from collections.abc import Iterable

from atoll.protocol.data_messages import Piece
from atoll.storage.tape.data_ledger import DataLedger
from atoll.syncer.machine.data.row_offers import first_untouched


def ranges_of(pieces: Iterable[Piece], rows: int) -> list[range]:
    """Return the unread positions of each piece."""
    return [range(piece.epoch * rows + piece.unread_rows.start, piece.epoch * rows + piece.stop) for piece in pieces]


def leased_until(ledger: DataLedger) -> int:
    """Return the position from which all rows are free."""
    for source in ledger.datasets():
        position = ledger.position(source.number)
        return position.epoch * source.rows + first_untouched(source, position)
    return 0


def unread_ranges(ledger: DataLedger) -> list[range]:
    """Return the free and the leased positions, up to the end of the current epoch, in order."""
    for source in ledger.datasets():
        held = [piece for session in ledger.held for piece in ledger.pieces_of(session)]
        pieces = [*ledger.position(source.number).free.values(), *held]
        return sorted(ranges_of(pieces, source.rows), key=lambda positions: positions.start)
    return []


def read_count(ledger: DataLedger) -> int:
    """Return the number of positions that count as read."""
    end = leased_until(ledger)
    return end - sum(len(positions) for positions in unread_ranges(ledger) if positions.start < end)
