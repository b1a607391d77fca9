"""Run figures over the newest slots only."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

from atoll.monitor.counters import SessionView
from atoll.monitor.history import SlotRow
from atoll.monitor.run_view import RunView

ROUNDS = 4
SLOTS_LEAST = 16


@dataclass(frozen=True, slots=True)
class Window:
    """Means over the newest settled regular slots; None without data."""

    rows: list[SlotRow]
    """Slots, oldest first."""
    participation: float | None
    kept: float | None
    """Merged / computed tokens, summed over fragments, within these slots."""
    slot_ns: float | None
    """Time between two closings."""


def window(view: RunView, slots: int = 0) -> Window:
    """Return the metrics for the newest `slots`; 0: a few rounds of all fragments."""
    rows = newest(view, slots or max(SLOTS_LEAST, ROUNDS * view.fragments))
    gaps = [after.closed_ns - before.closed_ns for before, after in pairwise(rows)]
    return Window(
        rows,
        mean([min(1.0, len(row.merged) / row.ready) for row in rows if row.ready]),
        kept_share(view, rows),
        mean(gaps),
    )


def newest(view: RunView, slots: int) -> list[SlotRow]:
    """Return the newest settled regular slots, oldest first, as far back as the view knows all slots."""
    found: list[SlotRow] = []
    for slot in range(view.slots_closed, 0, -1):
        row = view.history.slots.get(slot)
        if row is None:
            break
        if row.settled_ns:
            found.append(row)
        if len(found) == slots:
            break
    return found[::-1]


def mean(values: list[float] | list[int]) -> float | None:
    """Return the mean, or None for an empty list."""
    return fmean(values) if values else None


def kept_share(view: RunView, rows: list[SlotRow]) -> float | None:
    """Return the merged share of the tokens computed between these slots, both summed over fragments.

    Work that learners must have in flight, because they joined recently, does not count as computed.
    """
    if len(rows) < 2:
        return None
    history = view.history
    first = bisect_left(history.loss_ns, rows[0].closed_ns)
    last = bisect_right(history.loss_ns, rows[-1].closed_ns) - 1
    computed = (history.loss_tokens[last] - history.loss_tokens[first]) * view.fragments if last > first else 0
    computed -= round(
        sum(on_the_way(view, session, rows) for session in view.sessions.values() if session.state == "ready")
    )
    merged = sum(part.c_tokens for row in rows[1:] for part in row.merged)
    return min(1.0, merged / computed) if computed > 0 else None


def on_the_way(view: RunView, session: SessionView, rows: list[SlotRow]) -> float:
    """Return the expected growth of a session's unmerged work over these slots, summed over fragments.

    At first nothing is merged. In the following round, each slot merges one fragment while the others wait. After that,
    as much is merged as is computed.
    """
    tokens_slot = session.tokens / max(1, view.slots_closed - session.ready_since)
    slot_ns = (rows[-1].closed_ns - rows[0].closed_ns) / (len(rows) - 1)
    # This many slots pass until its first contribution.
    first_slots = 1 + (session.step_ns / slot_ns if slot_ns else 0.0)

    def waiting(slot: int) -> float:
        online = max(0, slot - session.ready_since)
        slots = min(max(0.0, online - first_slots), view.fragments)
        return (min(online, first_slots) + slots) * view.fragments - slots * (slots + 1) / 2

    return tokens_slot * (waiting(rows[-1].slot) - waiting(rows[0].slot))
