"""The newest committed version of every fragment, according to the tape.

A restarted syncer and readers of the merged model start from it. The head of each tape file repeats it, so that nobody
has to read earlier files.
"""

from __future__ import annotations

from dataclasses import replace

from atoll.protocol.messages import SessionId
from atoll.storage.records import (
    CommittedFragment,
    HeadLine,
    Record,
    ReopenedLine,
    RestoredLine,
    SeedLine,
    SessionEndLine,
    SlotLine,
)


class Committed:
    """Tracks committed fragments; `feed` it the records in tape order."""

    def __init__(self) -> None:
        self._rows: dict[int, CommittedFragment] = {}
        self._merged: dict[int, dict[SessionId, int]] = {}

    def feed(self, record: Record) -> None:
        """Process one record; most kinds change nothing."""
        if isinstance(record, SlotLine) and record.merged:
            self._set(
                CommittedFragment(
                    record.fragment,
                    record.version,
                    record.slot,
                    record.staged,
                    record.update_hash,
                    merged=(),
                    exact=record.exact,
                )
            )
            self._merged[record.fragment] |= {each.id.session: each.id.seq for each in record.merged}
        elif isinstance(record, SeedLine):
            for fragment, staged in enumerate(record.staged):
                previous, update_hash = self._rows.get(fragment), record.update_hashes[fragment]
                slot = 0 if previous is None else previous.slot
                self._set(CommittedFragment(fragment, record.version, slot, staged, update_hash, merged=()))
        elif isinstance(record, RestoredLine):
            row = self._rows[record.fragment]
            new = replace(row, version=record.version, staged=record.staged, update_hash=record.update_hash)
            self._rows[record.fragment] = new
        elif isinstance(record, ReopenedLine):
            for restored in record.fragments:
                self.feed(restored)
            self._rows = {fragment: replace(row, exact=False) for fragment, row in self._rows.items()}
        elif isinstance(record, SessionEndLine):
            for merged in self._merged.values():
                merged.pop(record.session, None)
        elif isinstance(record, HeadLine):
            self._rows = {row.fragment: row for row in record.committed}
            self._merged = {row.fragment: dict(row.merged) for row in record.committed}

    def _set(self, row: CommittedFragment) -> None:
        self._rows[row.fragment] = row
        self._merged.setdefault(row.fragment, {})

    def row(self, fragment: int) -> CommittedFragment | None:
        """Return the newest commit of a fragment, or None before version 0."""
        row = self._rows.get(fragment)
        return None if row is None else _with(row, self._merged[fragment])

    def rows(self) -> tuple[CommittedFragment, ...]:
        """Return the newest commits of all fragments in order; empty before version 0."""
        return tuple(_with(self._rows[fragment], self._merged[fragment]) for fragment in sorted(self._rows))


def _with(row: CommittedFragment, merged: dict[SessionId, int]) -> CommittedFragment:
    return replace(row, merged=tuple(sorted(merged.items())))
