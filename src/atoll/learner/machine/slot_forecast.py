"""Predicts when slots close, from the pace that the syncer reports.

Learns from three errors: wrong predictions of closings, announcements that arrived after their slot had closed, and
bytes that arrived after collecting had ended. Each of the last two widens a margin at once, and every merge narrows it
again, because too much caution costs merges (docs/internals/design-decisions.md).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from atoll.common.state_machine import Average
from atoll.learner.machine.ledger import LearnerLedger
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Pace
from atoll.protocol.reasons import ReasonCode

CONTROL_DELAY_NS = 2_000_000
"""First guess of the round trip of a control message, until it is measured."""
ECHOES = 16
"""Number of recent round trips to keep. Only the shortest is used, because longer ones include queuing delays."""
LATE_MORE = 0.5
"""Growth of a margin after a miss: half a slot for announcements; for bytes half a step, or half the margin if that is
more."""
LATE_LESS = {ReasonCode.SLOT_CLOSED: 0.8, ReasonCode.BYTES_LATE: 0.85}
"""Factor applied to a margin after each merge."""
LATE_ROUNDS = 0.5
"""Largest margin, in rounds. Otherwise the many misses of an outage could make every slot look unreachable."""


@dataclass(frozen=True, slots=True)
class Horizon:
    """The planner's timing inputs at one boundary, in ns of the learner's clock."""

    now_ns: int
    step_ns: int
    """Moving average of the learner's own step."""
    closed: int
    """T: newest slot known to have closed, and when."""
    closed_at_ns: int
    slot_interval_ns: int
    """0 while unknown."""
    slack_ns: int
    """How much longer the newest slot would have waited for one more learner."""
    delay_ns: int
    """Round trip of a control message."""
    miss_ns: int
    """Moving average of the prediction error."""
    own_steps: int
    """Own steps since T closed, divided by the factor by which the syncer has lengthened the interval."""
    last_slot: int
    """Highest slot that may be named."""
    joined_at: int
    """T when this session became ready. Earlier slots were never its turn."""
    announce_late_ns: float = 0.0
    """Margin for announcements. Grows with each late one, shrinks with each merged contribution."""
    bytes_late_ns: float = 0.0
    """Margin for bytes, with the same behavior."""
    probe: bool = False
    """Nothing was unsettled for a round: the link may be better than its measured rate."""


class Forecast:
    """Learns from closings, round trips and outcomes. `horizon` returns what the planner needs.

    step_ns: duration of the learner's own steps.
    """

    def __init__(self, config: RunConfig, ledger: LearnerLedger, step_ns: Average) -> None:
        self._config = config
        self._ledger = ledger
        self._step_ns = step_ns
        self.closed = 0
        """T: newest slot known to have closed."""
        self.own_steps_at_closed = 0
        self._closed_at_ns = 0
        self._interval_ns = 0
        self._slack_ns = 0
        self._stretch = 1
        self._miss_ns = Average(config.average_rate)
        self._late_ns = {ReasonCode.SLOT_CLOSED: 0.0, ReasonCode.BYTES_LATE: 0.0}
        self._echoes: deque[int] = deque(maxlen=ECHOES)

    @property
    def interval_ns(self) -> int:
        """Time between two closings according to the syncer; 0 while unknown."""
        return self._interval_ns

    @property
    def round_ns(self) -> float:
        """Time between two merges of a fragment; judged by own steps until the syncer has reported it."""
        return self._config.fragments * self._interval_ns or self._config.interval * self._step_ns.get()

    @property
    def round_trip_ns(self) -> int:
        """Shortest recent round trip of a control message."""
        return min(self._echoes, default=CONTROL_DELAY_NS)

    def receive_slot(self, slot: int, interval_ns: int, at_ns: int) -> None:
        """Record that `slot` had closed at `at_ns`."""
        if self._interval_ns and slot > self.closed:
            expected_ns = self._closed_at_ns + (slot - self.closed) * self._interval_ns
            self._miss_ns.add_steady(abs(at_ns - expected_ns), self._step_ns.get())
        self._interval_ns = interval_ns
        if slot > self.closed or self._closed_at_ns == 0:
            self.closed = slot
            self._closed_at_ns = at_ns
            self.own_steps_at_closed = self._ledger.steps

    def receive_pace(self, pace: Pace, at_ns: int) -> None:
        """Record the slack of the slot and the round trip of the message."""
        self._slack_ns = pace.slack_ns
        self._stretch = max(1, pace.stretch)
        if pace.echo_ns:
            self._echoes.append(max(0, at_ns - pace.echo_ns - pace.echo_age_ns))

    def missed(self, reason: ReasonCode) -> None:
        """Widen the margin for announcements or for bytes, depending on which arrived late."""
        if reason not in self._late_ns:
            return
        margin_ns = self._late_ns[reason]
        most_ns = LATE_ROUNDS * self._config.fragments * self._interval_ns
        more_ns = max(self._step_ns.get(), margin_ns) if reason == ReasonCode.BYTES_LATE else self._interval_ns
        self._late_ns[reason] = min(margin_ns + LATE_MORE * more_ns, most_ns)

    def merged(self) -> None:
        """Narrow all margins: a contribution was in time."""
        for what in self._late_ns:
            self._late_ns[what] *= LATE_LESS[what]

    def horizon(self, *, now_ns: int, last: int, joined_at: int, copy_ns: float, probe: bool) -> Horizon:
        """Return the horizon at `now_ns`. copy_ns: delay between a capture and its announcement."""
        return Horizon(
            now_ns,
            int(self._step_ns.get()),
            self.closed,
            self._closed_at_ns,
            self._interval_ns,
            self._slack_ns,
            self.round_trip_ns,
            int(self._miss_ns.get()),
            (self._ledger.steps - self.own_steps_at_closed) // self._stretch,
            last,
            joined_at,
            self._late_ns[ReasonCode.SLOT_CLOSED] + copy_ns,
            self._late_ns[ReasonCode.BYTES_LATE] + copy_ns,
            probe,
        )
