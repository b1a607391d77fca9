"""Finds learners that miss many merges, and what limits them.

Even if all their tokens are merged in the end, work that arrives rarely improves the model less.
"""

from collections import defaultdict
from math import ceil
from statistics import fmean, median
from typing import NamedTuple

from atoll.common.units import format_quantity
from atoll.monitor.analysis.recent import SlotWindow, window
from atoll.monitor.view.history import Contributor, SlotRow
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.sessions import SessionView
from atoll.monitor.view.states import ObservedState
from atoll.protocol.config import RunConfig
from atoll.protocol.problems import SLOW_SYNCER, ProblemKind
from atoll.protocol.reasons import ReasonCode
from atoll.tensors.bits import BITS

WINDOW_ROUNDS = 8
WINDOW_SLOTS_MIN = 32
MERGED_SHARE_MIN = 0.6
"""Share of the merges below which a learner counts as limited."""
SHORT_ROUND_NS = 100_000_000
"""If a round is shorter than this, even an upload on the same machine arrives late."""
ROUND_SHARE_MAX = 0.5
"""A step or a merge is blamed if it takes more than this share of a round."""
INTERVAL_MARGIN = 4
"""Factor on the advised interval. Rounds that wait for the syncer look longer than their steps take."""
OVERLAP_SHARE = 0.125
"""Share of the advised interval for the overlap. A longer interval alone gives a merge no more time."""
SLOW_STEPS_REMEDY = "it needs faster or more GPUs"


class Bottleneck(NamedTuple):
    """The factor that limits one learner."""

    name: str
    cause: str
    """A noun phrase, such as "a slow link"."""
    text: str
    """Observation, evidence and remedy."""


def bottlenecks(view: RunView) -> list[Bottleneck]:
    """Return the learners that were left out of many recent merges while they trained, sorted by name."""
    if view.alerts.has_shard_outage:
        return []
    window_slots = max(WINDOW_SLOTS_MIN, WINDOW_ROUNDS * view.fragments)
    recent = window(view, window_slots)
    merges_by_name = _merges_by_name(recent)
    found = []
    for (name, _), session in sorted(view.sessions.items()):
        since_ns = _training_since_ns(view, name, session)
        if since_ns is None or session.outcomes.was_last_refused:  # A refusal is reported with its own reason.
            continue
        slots = sum(row.closed_ns > since_ns for row in recent.rows)
        merged = [contributor for row, contributor in merges_by_name[name] if row.closed_ns > since_ns]
        has_enough_slots = slots >= window_slots / 2
        if has_enough_slots and len(merged) < MERGED_SHARE_MIN * slots:
            cause, evidence = _find_cause(view, name, session, merged, recent)
            observation = f"{name} took part in only {len(merged) / slots:.0%} of the last {slots} merges"
            effect = ". The model may not learn its private data" if view.fleet.private else ""
            found.append(Bottleneck(name, cause, f"{observation}, because of {cause}: {evidence}{effect}"))
    return found


def _merges_by_name(recent: SlotWindow) -> defaultdict[str, list[tuple[SlotRow, Contributor]]]:
    merges: defaultdict[str, list[tuple[SlotRow, Contributor]]] = defaultdict(list)
    for row in recent.rows:
        for contributor in row.merged:
            merges[contributor.name].append((row, contributor))
    return merges


def _training_since_ns(view: RunView, name: str, session: SessionView) -> int | None:
    """Return since when a session has trained, or None if it does not train. After training, its last state counts."""
    if not session.speed.step_ns and session.end is None:  # A script may validate before its first step.
        return None
    if not session.is_ready and not session.has_ended_well:
        return None
    spans = view.history.spans.get(name, [])
    drain_ns = view.lifecycle.drain_ns
    if drain_ns is not None:
        spans = [span for span in spans if span.start_ns <= drain_ns]
    if spans and spans[-1].state is ObservedState.READY:
        # An outage of the run is not its fault.
        return max(spans[-1].start_ns, session.speed.first_steps_ns, view.alerts.unblocked_ns)
    return None


def _find_cause(
    view: RunView, name: str, session: SessionView, merged: list[Contributor], recent: SlotWindow
) -> tuple[str, str]:
    """Return why a learner misses merges, and the evidence. Checks its steps, then the syncer, and then its link."""
    assert view.config is not None
    slot_ns = 0.0 if recent.slot_ns is None else recent.slot_ns
    round_ns = slot_ns * view.fragments
    round_text = f"the whole model is merged every {_format_time(round_ns)}"
    step_ns = session.speed.unpaused_step_ns
    if not step_ns:
        return "slow steps", f"it has made too few to time them, and {round_text}; {SLOW_STEPS_REMEDY}"
    if step_ns > ROUND_SHARE_MAX * round_ns:
        step_text = f"a step takes {_format_time(step_ns)}"
        return "slow steps", f"{step_text}, and {round_text}; {SLOW_STEPS_REMEDY}"
    merge_ns = fmean(row.settled_ns - row.closed_ns - row.collect_ns for row in recent.rows)
    if merge_ns > ROUND_SHARE_MAX * round_ns or round_ns < SHORT_ROUND_NS:
        # A round has a fixed number of steps, so quick steps leave the syncer too little time.
        merge_text = f"the syncer needs {_format_time(merge_ns)} for each merge"
        interval = _sufficient_interval(view, round_ns, merge_ns)
        overlap = ceil(OVERLAP_SHARE * interval)
        remedy = f"start the next run with --set interval={interval} --set overlap={overlap}"
        return "very short steps", f"{round_text}, and {merge_text}; {remedy}"
    if _is_slowed_by_syncer(view):  # Its own transfers and round trips then look like those of a slow link.
        return (
            "a slow syncer",
            f"{round_text}, and even that is the syncer's limit; give it more cores, or a faster store",
        )
    due_text = f"one is due every {_format_time(slot_ns)}; {_link_remedy(view.config)}"
    if merged:
        upload_ns = median(contributor.upload_ns for contributor in merged)
        if upload_ns > slot_ns:
            return "a slow link", f"an upload takes {_format_time(upload_ns)}, but {due_text}"
    elif any(key.name == name and key.reason == ReasonCode.BYTES_LATE for key in view.history.unmerged):
        return "a slow link", f"no upload arrives in time, and {due_text}"
    remedy = "it needs a faster link or shorter pauses"
    return "late updates", f"{round_text}, which is too often for its downlink, its round trip or its pauses; {remedy}"


def _is_slowed_by_syncer(view: RunView) -> bool:
    """Return whether the interval is stretched now, and the syncer has named itself as the cause."""
    assert view.config is not None
    traffic = view.timeline.traffic
    if traffic is None or traffic.stretch <= view.config.usual_stretch:
        return False
    causes = (problem.subject for problem in view.alerts.problems if problem.kind is ProblemKind.INTERVAL)
    return SLOW_SYNCER in causes


def _sufficient_interval(view: RunView, round_ns: float, merge_ns: float) -> int:
    """Return an interval with which a round lasts longer than the syncer needs."""
    assert view.config is not None
    stretch = 1 if view.timeline.traffic is None else view.timeline.traffic.stretch
    needed_round_ns = max(SHORT_ROUND_NS, merge_ns / ROUND_SHARE_MAX)
    factor = ceil(INTERVAL_MARGIN * needed_round_ns / max(1.0, round_ns))
    return factor * stretch * view.config.interval


def _link_remedy(config: RunConfig) -> str:
    if config.bits > min(BITS):
        return "start the next run without --set bits, so that uploads fit the link"
    return "it needs a faster link to take part more often"


def _format_time(duration_ns: float) -> str:
    return format_quantity(duration_ns / 1e9, "time")
