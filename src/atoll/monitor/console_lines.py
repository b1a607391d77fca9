"""Plain progress lines."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.monitor.counters import Settled
from atoll.monitor.history import PRESENT
from atoll.monitor.run_view import RunView
from atoll.monitor.summary import weighted
from atoll.protocol.notice_rules import LOST_SHARE_MIN
from atoll.protocol.reasons import GOOD_ENDS, ReasonCode
from atoll.storage.records import (
    MemberLine,
    NoticeLine,
    PhaseLine,
    Record,
    SeedLine,
    SessionEndLine,
    StartLine,
    TrafficLine,
)

LEGEND = (
    "(loss: mean since the previous line; participation: share of the ready learners that was merged; merged: share of "
    "all tokens so far; grace: wait for slower learners; merge: time from closing a slot to publishing its result)"
)


def count(number: int, noun: str) -> str:
    """Return `1 learner`, `2 learners`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


@dataclass(slots=True)
class Mark:
    """Totals at the last interval line."""

    now_ns: int
    tokens: int
    loss_sum: float
    loss_tokens: int


class ConsoleLines:
    """Turns tape lines into progress lines for the console. Feed it all lines in order."""

    def __init__(self, view: RunView | None = None, *, intervals: bool = True) -> None:
        """intervals: also print one line per round of slots."""
        self.view = view or RunView(live=True)
        self._intervals = intervals
        self._mark: Mark | None = None
        self._settled: list[Settled] = []
        self._joined: set[str] = set()
        self._no_learners = False

    def feed(self, record: Record) -> list[str]:
        """Process one tape line and return the lines to print."""
        if self._mark is None and self.view.tokens:  # the run began before this console
            self._mark = Mark(record.now_ns, self.view.tokens, self.view.loss_sum, self.view.loss_tokens)
        settled = self.view.settled_slots
        self.view.feed(record)
        out = self._describe(record)
        if self.view.settled_slots != settled and self.view.last_settled is not None:
            self._settled.append(self.view.last_settled)
            if self._intervals and len(self._settled) >= self.view.fragments:
                out.append(self._interval(record.now_ns))
        return out

    def _describe(self, record: Record) -> list[str]:
        if isinstance(record, NoticeLine):
            return [f"notice: {record.text}"]
        if isinstance(record, TrafficLine):
            return [f"from slot {record.slot} on: {self.view.exchange}"]
        if isinstance(record, MemberLine):
            return self._member(record)
        if isinstance(record, SessionEndLine):
            return self._session_end(record)
        if isinstance(record, SeedLine):
            change = "the model continues with values" if record.version.n else "version 0 of the model comes"
            return [f"{change} from {record.source}"]
        if isinstance(record, StartLine):
            self._mark = Mark(record.now_ns, self.view.tokens, self.view.loss_sum, self.view.loss_tokens)
            ready, expected = len(record.ready), self.view.config.learners if self.view.config else 0
            shortfall = f" of {expected} ({record.reason})" if ready < expected else ""
            lines = [f"slots begin with {count(ready, 'learner')} ready{shortfall}"]
            return [*lines, LEGEND] if self._intervals else lines
        if isinstance(record, PhaseLine):
            return self._phase(record)
        return []

    def _phase(self, record: PhaseLine) -> list[str]:
        if record.phase == "draining":
            return [f"the last slot, {record.slot}, has closed ({record.reason}); learners upload their remaining work"]
        return []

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
        if record.state == "idle" and record.before == "ready":
            return [f"learner {name} is idle: {record.reason}"]
        if record.state == "ready":
            return [f"learner {name} is back ({record.reason})"]
        if record.state == "ended" and record.reason.code not in (*GOOD_ENDS, ReasonCode.REPLACED):
            return [f"learner {name} has left ({record.reason}){self._missing()}"]
        return []

    def _session_end(self, record: SessionEndLine) -> list[str]:
        lost = weighted(self.view, record.lost)
        noticed = lost > LOST_SHARE_MIN * record.tokens
        if noticed or not record.tokens or record.reason.code in GOOD_ENDS:
            return []
        return [
            f"learner {record.session.name} reported {count(record.steps, 'step')} in this session ({record.reason}); "
            f"{lost:,.0f} of their {record.tokens:,} tokens are lost"
        ]

    def _interval(self, now_ns: int) -> str:
        view, mark, slots = self.view, self._mark, self._settled
        self._settled = []
        self._mark = Mark(now_ns, view.tokens, view.loss_sum, view.loss_tokens)
        assert view.config is not None
        new = view.tokens - mark.tokens if mark else 0
        work = "no new steps"
        if mark and new:
            speed = new / max(1, now_ns - mark.now_ns) * 1e9
            known = view.loss_tokens - mark.loss_tokens
            loss = f"{(view.loss_sum - mark.loss_sum) / known:.3f}" if known else "-"
            work = f"loss {loss}  {speed:,.0f} tokens/s"
        shares = [slot.share for slot in slots if slot.share is not None]
        part = f"{100 * sum(shares) / len(shares):.0f}%" if shares else "none"
        # merges may be recorded before the reports of their steps
        merged_share = min(1.0, view.merged_fragments / max(1, view.fragments * view.tokens))
        position = f"{slots[-1].slot}/{view.slots}" if view.slots else slots[-1].slot
        waits = ", ".join(
            f"{name} {sum(values) / len(values) / 1e6:.0f} ms"
            for name, values in (
                ("grace", [slot.grace_ns for slot in slots]),
                ("merge", [slot.sync_ns for slot in slots]),
            )
        )
        ready = f"{len(view.ready())} of {view.learners}"
        return (
            f"{100 * view.progress:3.0f}%  slot {position}  {work}  ready {ready}  "
            f"participation {part}  merged {100 * merged_share:.0f}%  {waits}"
        )
