"""Finds learners that miss many merges, and what limits them.

Even if all their tokens are merged in the end, work that arrives rarely improves the model less.
"""

from __future__ import annotations

from collections import defaultdict
from statistics import fmean, median
from typing import NamedTuple

from atoll.common.units import format_quantity
from atoll.monitor.counters import SessionView
from atoll.monitor.history import Contributor, SlotRow
from atoll.monitor.recent import Window, window
from atoll.monitor.run_view import RunView
from atoll.protocol.config import RunConfig
from atoll.protocol.reasons import GOOD_ENDS, ReasonCode
from atoll.tensors.bits import BITS

ROUNDS = 8
SLOTS_LEAST = 32
"""Length of the window. A learner is judged when it has trained for half of it."""
MERGED_LEAST = 0.6
"""Share of the merges below which a learner counts as limited."""
ROUND_LEAST_NS = 100_000_000
"""In shorter rounds, even a local upload is late."""


class Bottleneck(NamedTuple):
    """The limit of one learner."""

    name: str
    cause: str
    """A noun phrase, such as "a slow link"."""
    text: str
    """Observation, evidence and remedy."""


def bottlenecks(view: RunView) -> list[Bottleneck]:
    """Return the learners that were left out of many recent merges while they trained, sorted by name."""
    length = max(SLOTS_LEAST, ROUNDS * view.fragments)
    recent = window(view, length)
    found = []
    merged: defaultdict[str, list[tuple[SlotRow, Contributor]]] = defaultdict(list)
    for row in recent.rows:
        for part in row.merged:
            merged[part.name].append((row, part))
    for (name, _), session in sorted(view.sessions.items()):
        since_ns = _training_since_ns(view, name, session)
        if since_ns is None:
            continue
        slots = sum(row.closed_ns > since_ns for row in recent.rows)
        parts = [part for row, part in merged[name] if row.closed_ns > since_ns]
        refused = session.was_last_refused  # a refusal is reported with its own reason
        if 2 * slots >= length and len(parts) < MERGED_LEAST * slots and not refused:
            cause, evidence = _cause(view, name, session, parts, recent)
            seen = f"{name} took part in only {len(parts) / slots:.0%} of the last {slots} merges"
            effect = ". The model may not learn its private data" if view.fleet.private else ""
            found.append(Bottleneck(name, cause, f"{seen}, because of {cause}: {evidence}{effect}"))
    return found


def _training_since_ns(view: RunView, name: str, session: SessionView) -> int | None:
    """Return since when a session has been ready, up to now or to the last slot; None if it is not."""
    stayed = session.end is not None and session.end.reason.code in GOOD_ENDS
    spans = [span for span in view.history.spans.get(name, []) if span.start_ns <= (view.drain_ns or span.start_ns)]
    return spans[-1].start_ns if (stayed or session.state == "ready") and spans and spans[-1].state == "ready" else None


def _cause(view: RunView, name: str, session: SessionView, parts: list[Contributor], recent: Window) -> tuple[str, str]:
    """Return the cause, and the evidence with a remedy if there is one."""
    assert view.config is not None
    slot_ns = recent.slot_ns or 0.0
    round_ns = slot_ns * view.fragments
    rounds = f"the whole model is merged every {_time(round_ns)}"
    if 2 * session.step_ns > round_ns:
        return "slow steps", f"a step takes {_time(session.step_ns)}, and {rounds}"
    merge_ns = fmean(row.settled_ns - row.closed_ns - row.collect_ns for row in recent.rows)
    if 2 * merge_ns > round_ns or round_ns < ROUND_LEAST_NS:
        return "very short steps", f"{rounds}, and the syncer needs {_time(merge_ns)} for each merge"
    remedy = _link_remedy(view.config)
    due = f"one is due every {_time(slot_ns)}"
    if parts and (upload_ns := median(part.upload_ns for part in parts)) > slot_ns:
        return "a slow link", f"an upload takes {_time(upload_ns)}, but {due}; {remedy}"
    if not parts and any(key[0] == name and key[3] == ReasonCode.BYTES_LATE for key in view.history.outcomes):
        return "a slow link", f"no upload arrives in time, and {due}; {remedy}"
    return "late updates", f"{rounds}, which is too often for its downlink, its round trip or its pauses"


def _link_remedy(config: RunConfig) -> str:
    if config.bits > min(BITS):
        return "start the next run without --set bits, so that uploads fit the link"
    return "it needs a faster link to take part more often"


def _time(duration_ns: float) -> str:
    return format_quantity(duration_ns / 1e9, "time")
