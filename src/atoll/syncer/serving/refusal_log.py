"""Records refused sites on the tape, so that the status shows them until they have joined.

Only callers with a ticket of the run get this far, so strangers can neither fill the tape nor raise an alert.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from atoll.protocol.config import SECOND_NS
from atoll.protocol.validation import one_line
from atoll.storage.tape.records import RefusalLine
from atoll.syncer.serving.throttled_log import ThrottledLog

REPEAT_NS = 600 * SECOND_NS
RECENT_MAX = 64
"""Refusals that are recorded within REPEAT_NS."""


class RefusalLog:
    """Writes one line per learner and REPEAT_NS, because refused learners may retry."""

    def __init__(self, write: Callable[[RefusalLine], None], now_ns: Callable[[], int], log: ThrottledLog) -> None:
        self._log = log
        self._write = write
        self._now_ns = now_ns
        self._has_tape = False
        self._recent: dict[tuple[str, str], RefusalLine] = {}
        """The newest refusal of each site and name."""

    def report(self, site: str, text: str) -> None:
        """Show and record the refusal of a learner whose name is unknown, as with another version of Atoll."""
        self._log.write(site, f"a learner with the ticket of {site} was refused: {text}")
        self.record(site, text)

    def record(self, site: str, text: str, name: str = "") -> None:
        """Record a refusal. The arguments are the fields of `RefusalLine`."""
        now_ns = self._now_ns()
        self._recent = {key: line for key, line in self._recent.items() if now_ns < line.now_ns + REPEAT_NS}
        if (site, name) in self._recent or len(self._recent) >= RECENT_MAX:
            return
        line = RefusalLine(now_ns, site, name, one_line(text))
        self._recent[site, name] = line
        if self._has_tape:
            self._write(line)

    def forget(self, site: str, name: str) -> None:
        """Treat the next refusal of a learner that has joined as a new one."""
        self._recent.pop((site, name), None)
        self._recent.pop((site, ""), None)

    def begin(self) -> None:
        """Write the refusals from before the run had a tape."""
        self._has_tape = True
        for line in self._recent.values():
            self._write(replace(line, now_ns=self._now_ns()))
