"""Which states and faults a search has met.

Counted per seed and added up; `gaps` names what was met too rarely for a clean search to mean much.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from atoll.common.state_machine import Table
from atoll.learner.machine.learner import LEARNER
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.records import MemberLine, OutcomeLine
from atoll.syncer.machine.learners.contributions import CONTRIBUTION
from atoll.syncer.machine.learners.members import MEMBER
from atoll.syncer.machine.lifecycle.finish import PHASE
from atoll.syncer.machine.slots.slot import SLOT
from tests.simulation.plan import FAULTS, SLOT_STATES
from tests.simulation.rogue_peers import LIES, STRANGERS

if TYPE_CHECKING:
    from tests.simulation.faults import FaultWorld

TABLES: tuple[Table[Any, Any], ...] = (PHASE, MEMBER, SLOT, CONTRIBUTION, LEARNER)
LEAST_PER_1000 = 20
REFUSALS = ("name", "settings", "finished", *STRANGERS)
"""Kinds of `Refuse`; `token` is said by the wire, which no world has."""
OUTCOMES = (
    ReasonCode.BYTES_LATE,
    ReasonCode.STALE,
    ReasonCode.NORM_TOO_LARGE,
    ReasonCode.MERGE_NOT_FINITE,
    ReasonCode.DAMAGED,
    ReasonCode.NOT_FINITE,
    ReasonCode.INVALID_WEIGHT,
    ReasonCode.DISAGREES,
    ReasonCode.RUN_ENDING,
    ReasonCode.SLOT_CLOSED,
    ReasonCode.NOT_READY,
    ReasonCode.LEARNER_GONE,
)
"""Why a contribution is not merged."""

TOO_EARLY = "before version 0"
"""A rogue is evicted for this too, when it joins before the first parameters are there."""

FAULT = "fault x slot"
ROW = "row"
REFUSAL = "refusal"
OUTCOME = "outcome"
EXPELLED = "evicted"


class Coverage:
    """What one run has met."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()

    def struck(self, kind: str, states: set[str]) -> None:
        """A fault struck while slots were in these states."""
        for state in states:
            self.counts[FAULT, f"{kind} x {state}"] += 1

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Count the rows of the tables that are walked meanwhile. One world at a time per process."""
        original = Table.move
        counts = self.counts

        def move(self: Table[Any, Any], state: Any, cause: Any) -> Any:
            counts[ROW, _row(self, state, cause)] += 1
            return original(self, state, cause)

        Table.move = move
        try:
            yield
        finally:
            Table.move = original

    def ended(self, world: FaultWorld) -> None:
        """Read from the tape what was refused, and why."""
        for agent in world.processes:
            for kind in agent.refusals:
                self.counts[REFUSAL, kind] += 1
        for stranger in world.strangers:
            self.counts[REFUSAL, stranger.answer] += 1
        for record in world.syncer.tape:
            if isinstance(record, OutcomeLine):
                self.counts[OUTCOME, record.reason.code] += 1
            elif isinstance(record, MemberLine) and record.reason.code == ReasonCode.EVICTED:
                lie = next((lie for lie in (*LIES, TOO_EARLY) if lie in record.reason.detail), record.reason.detail)
                self.counts[EXPELLED, lie] += 1


def _row(table: Table[Any, Any], state: str, cause: str) -> str:
    return f"{table.name}: {state} --{cause}--> {table.rows.get((state, cause), '?')}"


def universe() -> Iterator[tuple[str, str]]:
    """All that a search should meet."""
    for kind in FAULTS:
        for state in SLOT_STATES:
            yield FAULT, f"{kind} x {state}"
    for table in TABLES:
        for state, cause in table.rows:
            yield ROW, _row(table, state, cause)
    for refusal in REFUSALS:
        yield REFUSAL, refusal
    for outcome in OUTCOMES:
        yield OUTCOME, outcome
    for lie in (*LIES[1:-1], TOO_EARLY):
        yield EXPELLED, lie


def gaps(total: Counter[tuple[str, str]], seeds: int) -> list[str]:
    """What was met fewer than 20 times per 1,000 seeds, with its count."""
    least = LEAST_PER_1000 * seeds / 1000
    return [f"{kind}: {thing} ({total[kind, thing]})" for kind, thing in universe() if total[kind, thing] < least]


def report(total: Counter[tuple[str, str]], seeds: int) -> Iterator[str]:
    """The table of a search: faults by slot state, then the rest by rarity."""
    width = max(len(kind) for kind in FAULTS)
    yield f"met in {seeds} seeds (at least {LEAST_PER_1000} per 1,000 seeds are wanted of each)"
    yield f"  {'fault x slot':{width}} " + " ".join(f"{state:>10}" for state in SLOT_STATES)
    for kind in FAULTS:
        row = " ".join(f"{total[FAULT, f'{kind} x {state}']:>10}" for state in SLOT_STATES)
        yield f"  {kind:{width}} {row}"
    for kind in (ROW, REFUSAL, EXPELLED, OUTCOME):
        things = {thing for k, thing in universe() if k == kind} | {thing for k, thing in total if k == kind}
        yield f"  {kind}:"
        for thing in sorted(things, key=lambda thing: (total[kind, thing], thing)):
            yield f"    {total[kind, thing]:>8}  {thing}"
