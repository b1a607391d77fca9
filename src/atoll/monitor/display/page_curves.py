"""The dashboard's curves of the loss and the learning rate, and the marks on them.

Each point has a time, and the tokens and steps in the model then. So a fork begins where it has left its parent. A
point that a rollback has undone has only a time.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple

from atoll.monitor.view.counters import LossPoint
from atoll.monitor.view.history import StateSpan
from atoll.monitor.view.lineage import Lineage
from atoll.monitor.view.run_view import RunView
from atoll.protocol.reasons import ORDERED_ENDS, PLANNED_ENDS

POINTS_MAX = 600
LEARNER_POINTS_MAX = 200
MARKS_MAX = 300

Curve = dict[str, list[Any]]


class Departure(NamedTuple):
    """A moment at which a learner stopped taking part."""

    now_ns: int
    name: str
    is_planned: bool


def elapsed_s(view: RunView, now_ns: int) -> float:
    """Return the time since the first line of the tape."""
    return round((now_ns - (view.first_ns or 0)) / 1e9, 2)


def interpolate(x: float, xs: Sequence[float], ys: Sequence[float]) -> float | None:
    """Return the value of a polyline at x; None before its first point, and its last value after its last point."""
    if not xs or x < xs[0]:
        return None
    after = bisect_left(xs, x)
    if after == len(xs):
        return ys[-1]
    if xs[after] == x:
        return ys[after]
    share = (x - xs[after - 1]) / (xs[after] - xs[after - 1])
    return ys[after - 1] + share * (ys[after] - ys[after - 1])


class Curves:
    """The curves of a view at one moment."""

    def __init__(self, view: RunView) -> None:
        self._view = view
        self._lineage = Lineage(view.history)
        self._rows = [row for _, row in sorted(view.history.slots.items()) if row.closed_ns]
        self._known_tokens: list[int] = []
        self._known_steps: list[float] = []
        """The steps in the model at each of `_known_tokens`."""
        for tokens, steps in self._positions():
            if not self._known_tokens or tokens > self._known_tokens[-1]:
                self._known_tokens.append(tokens)
                self._known_steps.append(steps)

    def loss(self) -> Curve:
        """Return the training loss of all learners together."""
        return self._loss_curve(self._view.history.losses(POINTS_MAX))

    def learner_loss(self, name: str) -> Curve:
        """Return the training loss of one learner. A script that passes no loss reports 0."""
        curve = self._view.history.curves.get(name)
        points = [] if curve is None else curve.means(LEARNER_POINTS_MAX)
        return self._loss_curve([point for point in points if point.loss])

    def evaluations(self) -> Curve:
        """Return the held-out losses, each at its slot, or at the next slot that was kept."""
        history = self._view.history
        slots = sorted(history.slots)
        points = []
        for result in self._view.evaluations.results:
            if not slots or not 0 < result.slot <= slots[-1]:
                continue
            row = history.slots[slots[bisect_left(slots, result.slot)]]
            if row.settled_ns and bisect_left(history.loss_ns, row.settled_ns):
                points.append((row.settled_ns, result.loss))
        return self._curve("loss", sorted(points))

    def learning_rate(self) -> Curve:
        """Return the recipe's learning rate, times any `lr-scale`."""
        rows = [row for row in self._rows if row.lr]
        stride = max(1, math.ceil(len(rows) / POINTS_MAX))
        return self._curve("lr", ((row.closed_ns, row.lr) for row in rows[::stride]))

    def departures(self) -> Curve:
        """Return the newest moments at which a learner was killed, left or went offline."""
        newest = sorted(_find_departures(self._view))[-MARKS_MAX:]
        curve = self._curve("text", ((departure.now_ns, departure.name) for departure in newest))
        curve["planned"] = [departure.is_planned for departure in newest]
        return curve

    def stages(self) -> Curve:
        """Return the forks, rollbacks and changes of the recipe."""
        continuations = self._view.history.continuations
        return self._curve("text", ((continuation.now_ns, continuation.name) for continuation in continuations))

    def _loss_curve(self, points: Sequence[LossPoint]) -> Curve:
        unmixed = self._lineage.unmixed(points)
        return self._curve("loss", ((point.now_ns, float(f"{point.loss:.6g}")) for _, point in unmixed))

    def _curve(self, key: str, points: Iterable[tuple[int, Any]]) -> Curve:
        curve: Curve = {"t": [], "tokens": [], "steps": [], key: []}
        for now_ns, value in points:
            tokens = self._tokens_at(now_ns)
            steps = None if tokens is None else interpolate(tokens, self._known_tokens, self._known_steps)
            curve["t"].append(elapsed_s(self._view, now_ns))
            curve["tokens"].append(tokens)
            curve["steps"].append(None if steps is None else round(steps, 2))
            curve[key].append(value)
        return curve

    def _tokens_at(self, now_ns: int) -> int | None:
        history = self._view.history
        if self._view.work.tokens and not history.loss_ns:  # The history has tokens only together with losses.
            return None
        return self._lineage.tokens_at(now_ns)

    def _positions(self) -> Iterator[tuple[int, float]]:
        """Yield the tokens and steps in the model at its slots. The run's clock also counts the undone steps."""
        view = self._view
        earlier_tokens, earlier_steps = _earlier_position(view)
        rows = [row for row in self._rows if row.steps is not None]
        slots = [row.slot for row in rows]
        clocks = [row.steps or 0 for row in rows]
        if rows and rows[0] is self._rows[0]:  # Otherwise, an older version has saved the first rows.
            slots.insert(0, 0)
            clocks.insert(0, 0)
            yield earlier_tokens, earlier_steps

        undone_steps = {}
        for first, last in view.history.undone_spans():
            first_clock = interpolate(first, slots, clocks)
            last_clock = interpolate(last, slots, clocks)
            if first_clock is None or last_clock is None:
                return
            undone_steps[last] = last_clock - first_clock

        for row in rows:
            tokens = self._tokens_at(row.closed_ns)
            if tokens is not None and not view.history.is_discarded(row.slot):
                undone = sum(steps for last, steps in undone_steps.items() if last < row.slot)
                yield tokens, earlier_steps + (row.steps or 0) - undone


def _earlier_position(view: RunView) -> tuple[int, float]:
    """Return the tokens and steps of a fork's parent, or of adopted training. A checkpoint stores no steps."""
    if not view.stages or view.stages[0].earlier_tokens is None:
        return 0, 0.0
    stage = view.stages[0]
    tokens = round(stage.earlier_tokens or 0)
    if stage.plan.length.steps:
        return tokens, stage.progress * stage.plan.length.steps
    batch_tokens = stage.plan.batch_tokens or view.batch_tokens
    return tokens, tokens / batch_tokens if batch_tokens else 0.0


def _find_departures(view: RunView) -> Iterator[Departure]:
    for name, spans in view.history.spans.items():
        for is_online, group in groupby(spans, key=lambda span: span.state.is_online):
            first, *later = group
            is_departure = not is_online and first is not spans[0] and first.state.is_gone
            if is_departure and first.reason.code not in ORDERED_ENDS:
                yield Departure(first.start_ns, name, _is_planned(view, name, [first, *later]))


def _is_planned(view: RunView, name: str, absence: Sequence[StateSpan]) -> bool:
    """Return whether somebody has intended an absence. Its reason may arrive after the connection has closed."""
    if any(span.reason.code in PLANNED_ENDS for span in absence):
        return True
    start_ns = absence[0].start_ns
    stop_ns = math.inf if absence[-1].stop_ns is None else absence[-1].stop_ns
    return any(
        key.name == name and session.end is not None and start_ns <= session.end.now_ns <= stop_ns
        for key, session in view.sessions.items()
        if session.is_end_confirmed
    )
