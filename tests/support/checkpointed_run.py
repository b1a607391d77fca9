"""A stored run with checkpoints, and without a syncer."""

from __future__ import annotations

from pathlib import Path

from atoll.protocol.data_messages import ONLY_BLOCK, Piece, joined_names
from atoll.protocol.messages import SessionId
from atoll.storage.checkpoints.rollback import IdleRun
from atoll.storage.tape.data_state import CatalogEntry, StoredPosition
from atoll.storage.tape.files import load_past
from atoll.storage.tape.records import LeaseLine, QuorumLine, ReadLine, RunState, SourceLine
from tests.support.fake_run import FakeRun

SESSION = SessionId("a", 1)
LEASE = Piece(1, 0, ONLY_BLOCK, 0, 50)


class Run(FakeRun):
    """A run of 30 slots that reads one row in each."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.begin(0)
        self.tape.append(SourceLine(0, CatalogEntry(1, joined_names([ONLY_BLOCK]), rows=100), StoredPosition(1)))
        self.tape.append(LeaseLine(0, SESSION, 1, ((LEASE,),)))

    def train(self, first: int, last: int) -> None:
        for slot in range(first, last + 1):
            self.tape.append(ReadLine(slot, SESSION, (LEASE._replace(offset=slot),)))
            self.commit(slot, save=False)
            self.tape.append(QuorumLine(slot, slot, 1, 1, 0, 0, 0, 0, 0, slot / 30), sync=True)

    def idle(self) -> IdleRun:
        return IdleRun(self.path, self.config, self.layout)

    def state(self) -> RunState:
        return load_past(self.path / "tape", 100).snapshot.run_state()
