"""The data that the dashboard shows for one run, as plain values for JSON.

Times are in seconds since the first line of the tape. The scripts that draw them are in monitor/page/.
"""

import math
import re
import shlex
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from atoll.common.units import duration
from atoll.method.outer_step import AUTO_RATE
from atoll.monitor.analysis.attendance import Attendance, attendance
from atoll.monitor.analysis.diagnostics import advice
from atoll.monitor.analysis.finding import FindingKind
from atoll.monitor.analysis.headline import Health
from atoll.monitor.analysis.learner_status import LearnerStatus
from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import fragment_ledgers, weighted_tokens
from atoll.monitor.display.page_curves import Curves, elapsed_s, interpolate
from atoll.monitor.view.history import History, SlotRow, StateSpan
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.states import ObservedState
from atoll.monitor.view.wall_clock import NO_CLOCK, WallClock
from atoll.protocol.reasons import GOOD_ENDS

BINS_MAX = 160
"""Largest number of bins into which the time of a run is divided."""
EVENTS_MAX = 300
RUN_PLACEHOLDER = re.compile(r"(\batoll [a-z]+ |--run )RUN\b|\bRUN(?=/terms/)")
"""The places where a remedy says RUN for the run's location. Elsewhere, that word may be the user's."""

# A cell of a learner's timeline holds the percentage of merges that included it, or one of these codes.
ABSENT = -1
OFFLINE = -2
IDLE = -3
JOINING = -4
TRAINING = -5
OWNER = -6
EXCLUDED = -7
CELL_OF_STATE = {
    ObservedState.AWAY: OFFLINE,
    ObservedState.ENDED: OFFLINE,
    ObservedState.IDLE: IDLE,
    ObservedState.JOINING: JOINING,
    ObservedState.READY: TRAINING,
    ObservedState.YIELDED: OWNER,
    ObservedState.EXCLUDED: EXCLUDED,
}


class Event(NamedTuple):
    """A notice, or a change of a learner's state."""

    now_ns: int
    text: str


def page_data(view: RunView, location: str = "RUN", clock: WallClock = NO_CLOCK) -> dict[str, Any]:
    """Return everything that the page shows. Remedies name the run by its `location`."""
    now = status(view)
    curves = Curves(view)
    events = _newest_events(view, clock)
    stage_texts = {stage.text for stage in view.stages}
    bins = TimeBins(view)
    states = attendance(view)
    return {
        "run": now.run_id,
        "phase": now.phase,
        "level": now.level,
        "verdict": with_location(now.headline, location),
        "standby": now.standby,
        "progress": now.progress,
        "slot": now.slot,
        "position": now.position,
        "elapsed_s": now.elapsed_s,
        "left_s": now.left_s,
        "tokens": now.tokens,
        "model_tokens": _whole_tokens(view, view.merges.kept_fragment_tokens),
        "earlier_tokens": _whole_tokens(view, view.merges.earlier_fragment_tokens),
        "tokens_s": now.tokens_per_s,
        "loss": now.loss,
        "evaluated": now.evaluated,
        "evaluated_at": now.evaluated_at,
        "kept": now.kept,
        "problems": [with_location(text, location) for text in _problems(view, now.level)],
        "learners": [_learner_data(view, learner, states[learner.name], bins, curves) for learner in now.learners],
        "seconds": bins.width_s * bins.count,
        "curve": curves.loss(),
        "evals": curves.evaluations(),
        "rates": curves.learning_rate(),
        "departures": curves.departures(),
        "stages": curves.stages(),
        "speed": bins.speed(),
        "links": bins.traffic(),
        "events": [(round(elapsed_s(view, now_ns), 1), with_location(text, location)) for now_ns, text in events],
        "events_unix_s": [clock.unix_s(now_ns, is_command=text in stage_texts) for now_ns, text in events],
        "details": _details(view),
    }


def _problems(view: RunView, level: Health) -> Iterator[str]:
    """Yield all findings, including those that the status leaves to the dashboard."""
    for finding in advice(view):
        if finding.omitted:
            yield from (omitted.text for omitted in finding.omitted)
        elif finding.kind is not FindingKind.ALL_GOOD or level is not Health.BAD:
            yield finding.text


def with_location(text: str, location: str) -> str:
    """Return a text whose commands can be pasted into a shell."""
    return RUN_PLACEHOLDER.sub(lambda found: (found[1] or "") + shlex.quote(location), text)


def _whole_tokens(view: RunView, fragment_tokens: int) -> int:
    return fragment_tokens // max(1, view.fragments)


class TimeBins:
    """The time of a run in equal bins, each with at least two slots on average."""

    def __init__(self, view: RunView) -> None:
        self._history = view.history
        self._start_ns = view.first_ns or 0
        self._stop_ns = max(view.last_ns or 0, self._start_ns + 1)
        self._rows = [
            row for slot, row in sorted(view.history.slots.items()) if row.settled_ns and view.is_regular(slot)
        ]
        self._closed_ns = [row.closed_ns for row in self._rows]
        self._slots = [row.slot for row in self._rows]
        self.count = min(BINS_MAX, max(1, len(self._rows) // 2))
        self.width_s = (self._stop_ns - self._start_ns) / 1e9 / self.count
        self._bins_per_half_round = math.ceil(view.fragments * self.count / max(1, 2 * len(self._rows)))
        self._merges_by_learner = self._count_merges()

    def _count_merges(self) -> dict[str, list[int]]:
        """Return for each learner how many slots have merged it in each bin."""
        counts: dict[str, list[int]] = {}
        for row in self._rows:
            index = self._index_at(row.closed_ns)
            for contributor in row.merged:
                if contributor.name not in counts:
                    counts[contributor.name] = [0] * self.count
                counts[contributor.name][index] += 1
        return counts

    def _index_at(self, now_ns: int) -> int:
        return min(self.count - 1, (now_ns - self._start_ns) * self.count // (self._stop_ns - self._start_ns))

    def _start_of_bin_ns(self, index: int) -> int:
        return self._start_ns + (self._stop_ns - self._start_ns) * index // self.count

    def _centers_s(self) -> list[float]:
        return [round((index + 0.5) * self.width_s, 2) for index in range(self.count)]

    def timeline(self, name: str) -> list[int]:
        """Return for each bin the percentage of slots that merged a learner while it trained, or else its state."""
        cells = [ABSENT] * self.count
        ready_slots = [0] * self.count
        for span in self._history.spans.get(name, []):
            has_left_for_good = span.state is ObservedState.ENDED and span.stop_ns is None
            if has_left_for_good or span.state not in CELL_OF_STATE:
                continue
            for index, start_ns, stop_ns in self._split(span):
                if span.state is ObservedState.READY:
                    ready_slots[index] += bisect_left(self._closed_ns, stop_ns) - bisect_left(self._closed_ns, start_ns)
                fills_most_of_bin = 2 * (stop_ns - start_ns) > self.width_s * 1e9
                if cells[index] == ABSENT or fills_most_of_bin:
                    cells[index] = CELL_OF_STATE[span.state]
        merges = self._merges_by_learner.get(name, [0] * self.count)
        for index, cell in enumerate(cells):
            if cell == TRAINING:
                cells[index] = self._merged_percent(index, ready_slots, merges)
        return cells

    def _split(self, span: StateSpan) -> Iterator[tuple[int, int, int]]:
        """Yield the index of each bin that a span touches, with the start and the stop of their overlap."""
        stop_ns = self._stop_ns if span.stop_ns is None else span.stop_ns
        for index in range(self._index_at(span.start_ns), self._index_at(stop_ns) + 1):
            yield (
                index,
                max(span.start_ns, self._start_of_bin_ns(index)),
                min(stop_ns, self._start_of_bin_ns(index + 1)),
            )

    def _merged_percent(self, index: int, ready_slots: Sequence[int], merges: Sequence[int]) -> int:
        """Return the percentage of slots that merged a learner, or TRAINING if there were no slots.

        The value is smoothed over one round, because a slow learner may take part in only every other slot.
        """
        nearby = slice(max(0, index - self._bins_per_half_round), index + self._bins_per_half_round + 1)
        slots = sum(ready_slots[nearby])
        return min(100, 100 * sum(merges[nearby]) // slots) if slots else TRAINING

    def speed(self) -> dict[str, list[float]]:
        """Return the tokens per second of all learners together. The history has tokens only together with losses."""
        if not self._history.loss_ns:
            return {"t": [], "all": []}
        totals = [self._tokens_at(self._start_of_bin_ns(index)) for index in range(self.count + 1)]
        rates = [round((after - before) / self.width_s, 1) for before, after in pairwise(totals)]
        return {"t": self._centers_s(), "all": rates}

    def _tokens_at(self, now_ns: int) -> float:
        """Return the tokens computed up to a moment, interpolated between slots."""
        times_ns = self._history.loss_ns
        tokens = self._history.loss_tokens
        after = bisect_left(times_ns, now_ns)
        if after == len(times_ns):
            return tokens[-1] if tokens else 0
        before_ns = times_ns[after - 1] if after else self._start_ns
        tokens_before = tokens[after - 1] if after else 0
        new_tokens = tokens[after] - tokens_before
        return tokens_before + new_tokens * (now_ns - before_ns) / max(1, times_ns[after] - before_ns)

    def traffic(self) -> dict[str, list[float]]:
        """Return the syncer's payload in MB/s, without retries and headers."""
        rows_by_bin: list[list[SlotRow]] = [[] for _ in range(self.count)]
        for row in self._rows:
            rows_by_bin[self._index_at(row.closed_ns)].append(row)
        received = []
        sent = []
        for index, rows in enumerate(rows_by_bin):
            scale = self._slots_per_row(index, rows) / (1e6 * self.width_s)
            received.append(round(scale * sum(row.received_bytes for row in rows), 4))
            sent.append(round(scale * sum(row.sent_bytes for row in rows), 4))
        return {"t": self._centers_s(), "in": received, "out": sent}

    def _slots_per_row(self, index: int, rows: Sequence[SlotRow]) -> float:
        """Return for how many slots each row of a bin stands. A bin has a varying share of the sampled old slots."""
        if all(row.represented_slots == 1 for row in rows):
            return 1.0
        first_slot = interpolate(self._start_of_bin_ns(index), self._closed_ns, self._slots) or 0
        last_slot = interpolate(self._start_of_bin_ns(index + 1), self._closed_ns, self._slots) or 0
        return (last_slot - first_slot) / len(rows)


def _learner_data(
    view: RunView, learner: LearnerStatus, presence: Attendance, bins: TimeBins, curves: Curves
) -> dict[str, Any]:
    return {
        "name": learner.name,
        "state": learner.state,
        "in": not view.phase.has_syncer or presence in (Attendance.TAKES_PART, Attendance.EXCUSED),
        "merged": learner.merged,
        "token_share": learner.token_share,
        "weight_share": learner.weight_share,
        "similarity": learner.similarity,
        "merge_steps": learner.merge_steps,
        "steps": learner.steps,
        "tokens_s": learner.tokens_per_s,
        "sessions": learner.sessions,
        "last": learner.last_outcome,
        "cells": bins.timeline(learner.name),
        "curve": curves.learner_loss(learner.name),
    }


def _newest_events(view: RunView, clock: WallClock) -> list[Event]:
    """Return the notices and the learners' events, newest first."""
    events = list(view.history.notices)
    for name in view.history.spans:
        events += _learner_events(view.history, name, clock)
    return [Event(now_ns, text) for now_ns, text in sorted(events, reverse=True)[:EVENTS_MAX]]


def _learner_events(history: History, name: str, clock: WallClock) -> Iterator[tuple[int, str]]:
    spans = history.spans[name]
    first_ready = next((span for span in spans if span.state is ObservedState.READY), None)
    if first_ready is not None:
        yield first_ready.start_ns, f"{name} joined"
    for span in spans:
        if span.state is ObservedState.YIELDED:
            yield span.start_ns, f"{name} yielded to the machine's owner"
            if span.stop_ns is not None:
                yield span.stop_ns, f"{name} came back"
    for absence in history.absences(name):
        yield absence.start_ns, f"{name} went offline ({absence.reason})"
        if absence.return_ns is not None:
            yield (
                absence.return_ns,
                f"{name} came back after {duration(clock.between_s(absence.start_ns, absence.return_ns))}",
            )
    last = spans[-1]
    if last.state is ObservedState.ENDED and last.reason.code not in GOOD_ENDS:
        yield last.start_ns, f"{name} left ({last.reason})"


def _details(view: RunView) -> dict[str, list[tuple[str, str]]]:
    """Return tables of the stages, token outcomes, settings and versions."""
    tokens = weighted_tokens(view, fragment_ledgers(view))
    computed = max(1, tokens["computed"])
    settings = view.config.to_dict() if view.config is not None else {}
    versions = view.run.versions if view.run is not None else {}
    stages = [(f"slot {line.slot}", line.text) for line in view.stages]
    return {
        **({"Changes of the recipe": stages} if stages else {}),
        "Outcome of the tokens computed in this run": [
            (name, f"{count:,.0f} ({count / computed:.1%})") for name, count in tokens.items()
        ],
        "Settings": [_setting_row(name, value) for name, value in sorted(settings.items())],
        "Versions": [(name, str(value)) for name, value in sorted(versions.items())],
    }


def _setting_row(name: str, value: object) -> tuple[str, str]:
    if name.endswith("_ns") and isinstance(value, int):
        return name.removesuffix("_ns"), duration(value / 1e9)
    is_automatic_count = name == "quorum" and value == 0
    is_automatic_rate = name.startswith("outer_") and value == AUTO_RATE
    if is_automatic_count or is_automatic_rate:
        return name, "auto"
    label = "learners before slots begin" if name == "learners" else name
    return label, str(value)
