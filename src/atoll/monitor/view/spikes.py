"""Detects spikes of the training loss in the learners' reports.

Each session is compared with its own recent losses, because a join, a restart or other data can change their level.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median

from atoll.monitor.view.states import ObservedState

SMOOTHED_REPORTS = 3
"""The loss is the median of this many reports, so that one bad batch is no spike."""
USUAL_REPORTS = 8
"""The usual loss is the median of this many earlier reports."""
NOISE_REPORTS = 64
NOISE_FACTOR = 3
"""A spike exceeds the largest earlier rise from one report to the next by this factor."""
RISE_SHARE_MIN = 0.5
RISE_MIN = 0.5
"""A spike exceeds the usual loss by at least this share of it, and by at least this much."""
CALM_SHARE = 0.25
"""A spike begins where the loss has exceeded the usual one by this share of the allowed rise."""
SPIKES_MAX = 16


@dataclass(slots=True)
class Spike:
    """A sudden rise of one learner's loss."""

    learner: str
    start_ns: int
    calm_slot: int
    """Newest closed slot at the learner's last usual loss."""
    usual_loss: float
    peak_loss: float
    recovered_loss: float
    """The spike is over once the loss is below this."""
    is_over: bool = False


@dataclass(slots=True)
class LossTrend:
    """The recent losses of one session on the same data."""

    newest: list[float] = field(default_factory=list)
    earlier: list[float] = field(default_factory=list)
    """The losses before `newest`, without those of a spike."""
    calm_slot: int = 0

    def add(self, loss: float) -> None:
        if len(self.newest) == SMOOTHED_REPORTS:
            is_kept = not self.is_spiking
            oldest = self.newest.pop(0)
            if is_kept:
                self.earlier = [*self.earlier, oldest][-NOISE_REPORTS:]
        self.newest.append(loss)

    @property
    def loss(self) -> float:
        return median(self.newest)

    @property
    def usual_loss(self) -> float:
        return min(median(self.earlier), median(self.earlier[-USUAL_REPORTS:]))

    @property
    def allowed_rise(self) -> float:
        noise = max(after - before for before, after in pairwise(self.earlier))
        return max(RISE_MIN, RISE_SHARE_MIN * abs(self.usual_loss), NOISE_FACTOR * noise)

    def has_risen(self, loss: float, share: float = 1.0) -> bool:
        """Return whether a loss exceeds the usual one by this share of the allowed rise."""
        if len(self.earlier) < USUAL_REPORTS:
            return False
        rise = loss - self.usual_loss
        return rise > share * RISE_MIN and rise > share * self.allowed_rise

    @property
    def is_spiking(self) -> bool:
        return self.has_risen(self.loss)


@dataclass(slots=True)
class LossSpikes:
    """The spikes that are part of the present model, oldest first. Only the newest may still last."""

    spikes: list[Spike] = field(default_factory=list)
    trends: dict[str, LossTrend] = field(default_factory=dict)

    def add_loss(self, name: str, loss: float, now_ns: int, slot: int) -> None:
        """Add the mean loss of a learner's newest report. `slot` is the newest closed one."""
        trend = self.trends.setdefault(name, LossTrend())
        trend.add(loss)
        if not trend.has_risen(loss, CALM_SHARE):
            trend.calm_slot = slot
        if self.spikes and not self.spikes[-1].is_over:
            self._follow(self.spikes[-1], name, trend)
        elif trend.is_spiking:
            recovered_loss = trend.usual_loss + trend.allowed_rise / 2
            self.spikes.append(Spike(name, now_ns, trend.calm_slot, trend.usual_loss, trend.loss, recovered_loss))
            del self.spikes[:-SPIKES_MAX]

    def _follow(self, spike: Spike, name: str, trend: LossTrend) -> None:
        """Update a spike by its learner's loss, or by any other once that learner has left."""
        if name != spike.learner and spike.learner in self.trends:
            return
        spike.peak_loss = max(spike.peak_loss, trend.loss)
        spike.is_over = trend.loss < spike.recovered_loss

    def on_state(self, name: str, state: ObservedState) -> None:
        """Forget a learner's losses at the ends of its session. If it is offline, others must follow its spike."""
        has_spike = any(spike.learner == name and not spike.is_over for spike in self.spikes)
        if state in (ObservedState.JOINING, ObservedState.ENDED) or (has_spike and state is ObservedState.AWAY):
            self.forget_losses(name)

    def forget_losses(self, name: str) -> None:
        """Begin a learner's trend again, because it has left or reads other data."""
        self.trends.pop(name, None)

    def on_rollback(self, slot: int) -> None:
        """Forget the spikes after the checkpoint of this slot."""
        self.spikes = [spike for spike in self.spikes if spike.calm_slot < slot]
        self.trends = {}
