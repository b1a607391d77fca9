"""Plain progress lines."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean

from atoll.common.units import count, duration
from atoll.monitor.counters import Settled
from atoll.monitor.history import PRESENT
from atoll.monitor.run_view import RunView
from atoll.monitor.status import left_s
from atoll.monitor.summary import weighted
from atoll.protocol.notice_rules import LOST_SHARE_MIN
from atoll.protocol.reasons import GOOD_ENDS, ReasonCode
from atoll.storage.tape.records import (
    MemberLine,
    NoticeLine,
    PhaseLine,
    Record,
    SeedLine,
    SessionEndLine,
    StartLine,
    TrafficLine,
)

LINE_EVERY_PROGRESS = 0.2
LINE_EVERY_NS = 60_000_000_000
"""A round of slots gets a line if this much progress was made, or this much time has passed, since the last line."""


@dataclass(slots=True)
class Mark:
    """Totals at the last interval line."""

    now_ns: int
    tokens: int
    loss_sum: float
    loss_tokens: int
    progress: float


class ConsoleLines:
    """Turns tape lines into progress lines for the console. Feed it all lines in order."""

    def __init__(self, view: RunView | None = None, *, intervals: bool = True) -> None:
        """intervals: also print progress lines."""
        self.view = view or RunView(live=True)
        self._intervals = intervals
        self._limited: tuple[int, int] | None = None
        self._mark: Mark | None = None
        self._settled: list[Settled] = []
        self._joined: set[str] = set()
        self._no_learners = False

    def feed(self, record: Record) -> list[str]:
        """Process one tape line and return the lines to print."""
        if self._mark is None and self.view.tokens:  # the run began before this console
            self._mark = self._totals(record.now_ns)
        settled = self.view.settled_slots
        self.view.feed(record)
        out = self._describe(record)
        if self.view.settled_slots != settled and self.view.last_settled is not None:
            self._settled.append(self.view.last_settled)
            if self._intervals and len(self._settled) >= self.view.fragments and self._is_due(record.now_ns):
                out.append(self._interval(record.now_ns))
        return out

    def _totals(self, now_ns: int) -> Mark:
        return Mark(now_ns, self.view.tokens, self.view.loss_sum, self.view.loss_tokens, self.view.progress)

    def _is_due(self, now_ns: int) -> bool:
        mark = self._mark
        if mark is None or abs(now_ns - mark.now_ns) >= LINE_EVERY_NS:
            return True
        return abs(self.view.progress - mark.progress) >= LINE_EVERY_PROGRESS

    def _describe(self, record: Record) -> list[str]:
        if isinstance(record, NoticeLine):
            return [f"notice: {record.text}"]
        if isinstance(record, TrafficLine):
            return self._traffic(record)
        if isinstance(record, MemberLine):
            return self._member(record)
        if isinstance(record, SessionEndLine):
            return self._session_end(record)
        if isinstance(record, SeedLine):
            return [f"the model starts with the weights of {'--init' if record.source == 'file' else record.source}"]
        if isinstance(record, StartLine):
            self._mark = self._totals(record.now_ns)
            ready = len(record.ready)
            expected = self.view.config.learners if self.view.config else 0
            shortfall = f" of {expected} ({record.reason})" if ready < expected else ""
            return [f"training begins with {count(ready, 'learner')}{shortfall}"]
        if isinstance(record, PhaseLine):
            return self._phase(record)
        return []

    def _phase(self, record: PhaseLine) -> list[str]:
        if record.phase == "draining":
            return [
                f"training {'was stopped' if self.view.stopped else 'is done'}; learners upload their remaining work"
            ]
        return []

    def _traffic(self, line: TrafficLine) -> list[str]:
        """Report the limits of links and syncer. Changes of the recipe have a notice of their own."""
        before = self._limited
        self._limited = (line.bits, line.stretch) if line.bits_reason or line.stretch_reason else None
        return [] if self._limited == before else [f"adapted the exchange: {self.view.exchange}"]

    def _member(self, record: MemberLine) -> list[str]:
        out = self._member_line(record)
        none_left = not any(session.state in PRESENT for session in self.view.sessions.values())
        if none_left and not self._no_learners and self.view.phase == "running":
            out.append("no learner is online; waiting for one to join")
        self._no_learners = none_left
        return out

    def _missing(self) -> str:
        missing = self.view.config.learners - len(self.view.ready()) if self.view.config else 0
        waits = self.view.phase == "waiting" and missing > 0
        return f"; waiting for {count(missing, 'more learner')}" if waits else ""

    def _member_line(self, record: MemberLine) -> list[str]:
        name = record.session.name
        if record.state == "ready" and record.before == "joining":
            back = name in self._joined
            self._joined.add(name)
            return [f"learner {name} is {'back' if back else 'ready'}{self._missing()}"]
        if self.view.phase not in ("waiting", "running"):
            return []
        if record.state == "away":
            return [f"learner {name} went offline ({record.reason})"]
        if {record.before, record.state} == {"ready", "idle"} and not self.view.sessions[record.session].steps:
            return [f"learner {name} has not finished its first step yet"] if record.state == "idle" else []
        if record.state == "idle" and record.before == "ready":
            return [f"learner {name} is idle: {record.reason}"]
        if record.state == "ready" and record.before != "excluded":
            return [f"learner {name} is back ({record.reason})"]
        if record.reason.code == ReasonCode.YIELDED:
            return [f"learner {name} yielded to the machine's owner"]
        if record.state == "ended" and record.reason.code not in (*GOOD_ENDS, ReasonCode.REPLACED):
            return [f"learner {name} has left ({record.reason}){self._missing()}"]
        return []

    def _session_end(self, record: SessionEndLine) -> list[str]:
        lost = weighted(self.view, record.lost)
        noticed = lost > LOST_SHARE_MIN * record.tokens
        if noticed or not lost or record.reason.code in GOOD_ENDS:
            return []
        return [
            f"learner {record.session.name} lost {lost:,.0f} of the {record.tokens:,} tokens of its last session "
            f"({record.reason})"
        ]

    def _interval(self, now_ns: int) -> str:
        view = self.view
        mark = self._mark
        slots = self._settled
        self._settled = []
        self._mark = self._totals(now_ns)
        parts = [f"{100 * view.progress:3.0f}% done"]
        if mark and (known := view.loss_tokens - mark.loss_tokens):
            parts.append(f"loss {(view.loss_sum - mark.loss_sum) / known:.3f}")
        if mark and (new := view.tokens - mark.tokens):
            parts.append(f"{new / max(1, now_ns - mark.now_ns) * 1e9:,.0f} tokens/s")
        excluded = f", {len(view.fleet.excluded)} excluded" if view.fleet.excluded else ""
        parts.append(f"{len(view.ready())} of {count(view.learners, 'learner')} training{excluded}")
        if shares := [slot.share for slot in slots if slot.share is not None]:
            parts.append(f"each in {fmean(shares):.0%} of the merges")
        if view.progress < 1 and (remaining_s := left_s(view)) is not None:
            parts.append(f"{duration(remaining_s)} left")
        parts += [problem.cause for problem in view.problems[:1]]
        return " | ".join(parts)
