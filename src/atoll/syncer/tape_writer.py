"""Writes the tape, and keeps lines in memory while the disk is full."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from pathlib import Path

from atoll.errors import RunError
from atoll.storage.records import Record
from atoll.storage.run_directory import Term
from atoll.storage.tape import Past, Tape
from atoll.syncer.open_files import reason_of

KEPT_MAX = 1_000_000


class TapeWriter:
    """Writes tape lines in order. show: shows a line to people. on_record: receives every line, written or kept."""

    tape: Tape

    def __init__(self, show: Callable[[str], None], on_record: Callable[[Record], None]) -> None:
        self._show = show
        self._on_record = on_record
        self._kept: deque[Record] = deque()
        self._unsynced = False

    def open(self, folder: Path, term: Term, past: Past) -> None:
        """Open the tape of this term, after those of earlier ones."""
        self.tape = Tape(folder, term.number, term.holder, past)

    def write(self, record: Record, *, sync: bool = False) -> None:
        """Append a line, or keep it in memory while the disk is full. sync: make the next `sync` flush it to disk."""
        self._kept.append(record)
        if len(self._kept) > KEPT_MAX:
            raise RunError(f"{KEPT_MAX} tape lines could not be written; free some disk space")
        try:
            self.write_kept()
        except OSError as error:
            if len(self._kept) == 1:
                self._show(f"the tape cannot be written: {reason_of(error)}; learners keep training")
        self._unsynced |= sync
        self._on_record(record)

    def write_now(self, record: Record) -> None:
        """Append a line after the kept ones. Raises OSError if the disk is full, and then does not keep the line."""
        self.write_kept()
        self.tape.append(record)
        self._on_record(record)

    def write_kept(self) -> None:
        """Write the kept lines. Raises OSError if the disk cannot hold all of them."""
        while self._kept:
            self.tape.append(self._kept[0])
            self._kept.popleft()

    def sync(self) -> None:
        """Flush the tape to disk if a line since the last call requires it."""
        if self._unsynced:
            self._unsynced = False
            self._flush_or_notify()

    def flush(self) -> None:
        """Flush the tape to disk. Raises OSError."""
        self.tape.flush()

    def close(self) -> None:
        """Sync the last lines and close the tape; show a notice if that fails."""
        try:
            self.tape.close()
        except OSError as error:
            self._show(f"the tape cannot be synced: {reason_of(error)}")

    def _flush_or_notify(self) -> None:
        try:
            self.tape.flush()
        except OSError as error:
            self._show(f"the tape cannot be synced: {reason_of(error)}")
