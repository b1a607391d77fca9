"""The results of `atoll eval`, and the rollbacks that make some of them obsolete."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from atoll.protocol.eval_faults import EvalFault
from atoll.storage.logs.evaluations import EvalLine, EvalLog
from atoll.storage.tape.records import ReopenedLine


@dataclass(slots=True)
class EvaluationView:
    """The evaluations of a run. They are not on the tape, so whoever reads the run's store calls `read`."""

    results: list[EvalLine] = field(default_factory=list)
    fault: EvalFault | None = None
    rollbacks: list[tuple[int, int]] = field(default_factory=list)
    """For each rollback, the newest slot before it, and the slot of its checkpoint."""

    def read(self, log: EvalLog) -> None:
        """Update the results and the fault. Raises OSError."""
        self.results = log.read()
        self.fault = log.fault

    def on_reopened(self, line: ReopenedLine) -> None:
        if line.checkpoint is not None:
            self.rollbacks.append((line.slot, line.checkpoint))

    def newest_valid(self) -> EvalLine | None:
        """Return the newest result whose model no rollback has discarded."""
        return next((result for result in reversed(self.results) if not self._is_discarded(result.slot)), None)

    def since_last_rollback(self) -> list[EvalLine]:
        if not self.rollbacks:
            return self.results
        last_slot_before, _ = self.rollbacks[-1]
        return [result for result in self.results if result.slot > last_slot_before]

    def _is_discarded(self, slot: int) -> bool:
        """Return whether a rollback has discarded the model of this slot.

        A rollback from slot 90 to 50 discards slots 51 to 90. But a later rollback to slot 80 brings 51 to 80 back. So
        the rollbacks are visited newest first, and those that a later one has undone are skipped.
        """
        ancestor_slot = math.inf
        for last_slot_before, checkpoint_slot in reversed(self.rollbacks):
            if slot <= last_slot_before < ancestor_slot:
                ancestor_slot = checkpoint_slot
        return slot > ancestor_slot
