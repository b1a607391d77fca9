"""R42: the ledger frees the samples of files whose work was refused. Rows are in syncer/machine/test_row_leases.py."""

from __future__ import annotations

from atoll.protocol.data_messages import READ, Piece, joined_names
from atoll.protocol.messages import SessionId
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import CatalogEntry, StoredPosition
from atoll.storage.tape.records import LeaseLine, ReadLine, SourceLine

SESSION = SessionId("a", 1)
FIRST = Piece(source=1, epoch=0, file=11)
SECOND = Piece(source=1, epoch=0, file=12)


def test_a_refused_file__is_free_from_its_last_accepted_offset__unless_it_is_still_being_read() -> None:
    ledger = DataLedger()
    ledger.feed(SourceLine(0, CatalogEntry(1, joined_names([FIRST.file, SECOND.file])), StoredPosition(1)))
    ledger.feed(LeaseLine(0, SESSION, 1, ((FIRST, SECOND),)))
    ledger.feed(ReadLine(0, SESSION, (FIRST._replace(offset=40),)))
    ledger.feed(ReadLine(0, SESSION, (), refused=(FIRST._replace(offset=READ), SECOND._replace(offset=7))))
    assert list(ledger.position(1).free.values()) == [FIRST._replace(offset=40)]
    assert ledger.pieces_of(SESSION) == [SECOND._replace(offset=7)]
