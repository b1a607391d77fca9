"""What the dashboard shows of one run, as plain values for JSON. Times are in seconds since its first line."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from atoll.common.units import duration
from atoll.method.outer_step import AUTO_RATE
from atoll.monitor.diagnostics import advice
from atoll.monitor.headline import remedies
from atoll.monitor.history import YIELDED, Span
from atoll.monitor.learner_status import LearnerStatus, takes_part
from atoll.monitor.run_view import ENDED, RunView
from atoll.monitor.status import status
from atoll.monitor.summary import fragment_ledgers, weighted_tokens
from atoll.protocol.reasons import GOOD_ENDS

BINS_MAX = 160
"""Parts into which the time of a run is divided."""
POINTS_MAX = 600
EVENTS_MAX = 300
ABSENT = -1
OFFLINE = -2
IDLE = -3
JOINING = -4
TRAINING = -5
OWNER = -6
EXCLUDED = -7
"""Cells of a learner's row that are no share of merges."""
CELLS = {"away": OFFLINE, "idle": IDLE, "joining": JOINING, "ready": TRAINING, YIELDED: OWNER, "excluded": EXCLUDED}


def page_data(view: RunView) -> dict[str, Any]:
    """Return everything that the page shows."""
    now = status(view)
    problems = [finding.text for finding in advice(view) if now.level != "bad" or finding.kind != "good"]
    bins = Bins(view)
    return {
        "run": now.run_id,
        "phase": now.phase,
        "level": now.level,
        "verdict": now.headline,
        "standby": now.standby,
        "progress": now.progress,
        "slot": now.slot,
        "position": now.position,
        "elapsed": duration(now.elapsed_s),
        "left": None if now.left_s is None else duration(now.left_s),
        "tokens": now.tokens,
        "tokens_s": now.tokens_per_s,
        "loss": now.loss,
        "evaluated": now.evaluated,
        "evaluated_at": now.evaluated_at,
        "kept": now.kept,
        "problems": [*remedies(view, now.learners), *problems],
        "learners": [_learner(view, learner, bins) for learner in now.learners],
        "seconds": bins.length_s * bins.count,
        "curve": _curve(view),
        "evals": _evaluations(view),
        "speed": bins.speed(),
        "links": bins.traffic(),
        "events": _events(view),
        "details": _details(view),
    }


class Bins:
    """The time of a run in equal parts."""

    def __init__(self, view: RunView) -> None:
        self._view = view
        self._start_ns = view.first_ns or 0
        self._stop_ns = max(view.last_ns or 0, self._start_ns + 1)
        self._rows = [row for slot, row in sorted(view.history.slots.items()) if row.settled_ns and view.regular(slot)]
        self.count = min(BINS_MAX, max(1, len(self._rows) // 2))
        """Parts, of which each has at least two slots on average."""
        self._round = -(-view.fragments * self.count // (2 * len(self._rows) or 1))
        """Half of the parts that a round of slots takes."""
        self.length_s = (self._stop_ns - self._start_ns) / 1e9 / self.count
        self._closed_ns = [row.closed_ns for row in self._rows]
        self._merged: dict[str, list[int]] = {}
        for row in self._rows:
            at = self._at(row.closed_ns)
            for part in row.merged:
                if part.name not in self._merged:
                    self._merged[part.name] = [0] * self.count
                self._merged[part.name][at] += 1

    def _at(self, ns: int) -> int:
        return min(self.count - 1, (ns - self._start_ns) * self.count // (self._stop_ns - self._start_ns))

    def _begin_ns(self, number: int) -> int:
        return self._start_ns + (self._stop_ns - self._start_ns) * number // self.count

    def cells(self, spans: Sequence[Span], name: str) -> list[int]:
        """Return for each part the percentage of slots that merged the learner while it trained, or its state."""
        states = [ABSENT] * self.count
        expected = [0] * self.count
        for span in spans:
            stop_ns = span.stop_ns or self._stop_ns
            if span.state not in CELLS:
                continue
            for number in range(self._at(span.start_ns), self._at(stop_ns) + 1):
                start = max(span.start_ns, self._begin_ns(number))
                stop = min(stop_ns, self._begin_ns(number + 1))
                if span.state == "ready":
                    expected[number] += bisect_left(self._closed_ns, stop) - bisect_left(self._closed_ns, start)
                if states[number] == ABSENT or 2 * (stop - start) > self.length_s * 1e9:
                    states[number] = CELLS[span.state]
        merged = self._merged.get(name, [0] * self.count)
        return [
            self._share(number, expected, merged) if states[number] == TRAINING else states[number]
            for number in range(self.count)
        ]

    def _share(self, number: int, expected: Sequence[int], merged: Sequence[int]) -> int:
        """Return the percentage around one part. It covers a round, because a learner may join every other slot."""
        near = slice(max(0, number - self._round), number + self._round + 1)
        slots = sum(expected[near])
        return min(100, 100 * sum(merged[near]) // slots) if slots else TRAINING

    def speed(self) -> dict[str, list[float]]:
        """Return tokens per second of all learners."""
        totals = [self._tokens(self._begin_ns(number)) for number in range(self.count + 1)]
        return {"t": self._times(), "all": [round((b - a) / self.length_s, 1) for a, b in pairwise(totals)]}

    def _tokens(self, ns: int) -> float:
        """Return the tokens computed up to a moment, interpolated between slots."""
        times = self._view.history.loss_ns
        tokens = self._view.history.loss_tokens
        after = bisect_left(times, ns)
        if after == len(times):
            return tokens[-1] if tokens else 0
        before_ns, before = (times[after - 1], tokens[after - 1]) if after else (self._start_ns, 0)
        return before + (tokens[after] - before) * (ns - before_ns) / max(1, times[after] - before_ns)

    def traffic(self) -> dict[str, list[float]]:
        """Return the syncer's payload in MB/s, without retries and headers."""
        sent = [0.0] * self.count
        received = [0.0] * self.count
        for row in self._rows:
            at = self._at(row.closed_ns)
            received[at] += row.stands_for * row.received_bytes
            sent[at] += row.stands_for * row.sent_bytes
        rate = 1e6 * self.length_s
        return {
            "t": self._times(),
            "in": [round(size / rate, 4) for size in received],
            "out": [round(size / rate, 4) for size in sent],
        }

    def _times(self) -> list[float]:
        return [round((number + 0.5) * self.length_s, 2) for number in range(self.count)]


def _learner(view: RunView, learner: LearnerStatus, bins: Bins) -> dict[str, Any]:
    curve = view.history.curves[learner.name].means(200) if learner.name in view.history.curves else []
    start_ns = view.first_ns or 0
    return {
        "name": learner.name,
        "state": learner.state,
        "in": view.phase in ENDED or learner.state == YIELDED or takes_part(view, learner),
        "merged": learner.merged,
        "token_share": learner.token_share,
        "weight_share": learner.weight_share,
        "similarity": learner.similarity,
        "merge_steps": learner.merge_steps,
        "steps": learner.steps,
        "tokens_s": learner.tokens_per_s,
        "sessions": learner.sessions,
        "last": learner.last_outcome,
        "cells": bins.cells(view.history.spans.get(learner.name, []), learner.name),
        "loss": [[round((ns - start_ns) / 1e9, 2) for ns, *_ in curve], [round(loss, 4) for *_, loss in curve]],
    }


def _curve(view: RunView) -> dict[str, list[float]]:
    start_ns = view.first_ns or 0
    points = view.history.losses(POINTS_MAX)
    return {
        "t": [round((ns - start_ns) / 1e9, 2) for ns, *_ in points],
        "tokens": [tokens for _, tokens, _ in points],
        "loss": [round(loss, 4) for *_, loss in points],
    }


def _evaluations(view: RunView) -> dict[str, list[float]]:
    history = view.history
    found = []
    kept = sorted(view.history.slots)
    for line in view.evals:
        row = history.slots[kept[bisect_left(kept, line.slot)]] if kept and 0 < line.slot <= kept[-1] else None
        at = bisect_left(history.loss_ns, row.settled_ns) if row is not None and row.settled_ns else 0
        if row is not None and at:
            found.append(((row.settled_ns - (view.first_ns or 0)) / 1e9, history.loss_tokens[at - 1], line.loss))
    return {"t": [t for t, *_ in found], "tokens": [n for _, n, _ in found], "loss": [loss for *_, loss in found]}


def _events(view: RunView) -> list[tuple[float, str]]:
    """Return what happened to learners, and all notices, newest first."""
    last_ns = view.last_ns or 0
    found = list(view.history.notices)
    for name, spans in view.history.spans.items():
        ready = [span.start_ns for span in spans if span.state == "ready"]
        found += [(ready[0], f"{name} joined")] if ready else []
        for span in (span for span in spans if span.state == YIELDED):
            found.append((span.start_ns, f"{name} yielded to the machine's owner"))
            found += [(span.stop_ns, f"{name} came back")] if span.stop_ns else []
        for absence in view.history.absences(name, last_ns):
            found.append((absence.start_ns, f"{name} went offline ({absence.reason})"))
            if absence.came_back:
                away = duration((absence.stop_ns - absence.start_ns) / 1e9)
                found.append((absence.stop_ns, f"{name} came back after {away}"))
        if spans[-1].state == "ended" and spans[-1].reason.code not in GOOD_ENDS:
            found.append((spans[-1].start_ns, f"{name} left ({spans[-1].reason})"))
    start_ns = view.first_ns or 0
    newest = sorted(found, reverse=True)[:EVENTS_MAX]
    return [(round((ns - start_ns) / 1e9, 1), text) for ns, text in newest]


def _details(view: RunView) -> dict[str, list[tuple[str, str]]]:
    """Return tables of token outcomes, settings and versions."""
    tokens = weighted_tokens(view, fragment_ledgers(view))
    whole = tokens["computed"] or 1
    settings = view.run.settings if view.run is not None else {}
    versions = view.run.versions if view.run is not None else {}
    return {
        "Outcome of all tokens": [(name, f"{count:,.0f} ({count / whole:.1%})") for name, count in tokens.items()],
        "Settings": [(name, str(value)) for name, value in (_setting(*pair) for pair in sorted(settings.items()))],
        "Versions": [(name, str(value)) for name, value in sorted(versions.items())],
    }


def _setting(name: str, value: object) -> tuple[str, object]:
    """Return name and value of a setting as displayed."""
    if name.endswith("_ns") and isinstance(value, int):
        return name.removesuffix("_ns"), duration(value / 1e9)
    if (name, value) in (("quorum", 0), ("batch_tokens", 0)) or (name.startswith("outer_") and value == AUTO_RATE):
        return name, "auto"
    return ("learners before slots begin" if name == "learners" else name), value
