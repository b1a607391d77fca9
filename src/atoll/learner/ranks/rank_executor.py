"""Carries out the orders of rank 0 on one rank's blocks. Rank 0 has such an executor too."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.learner.action_executor import ActionExecutor, Event, PendingCopy
from atoll.learner.machine.events import Capture, ModelAction
from atoll.learner.ranks.messages import EndCopies, Progress
from atoll.learner.ranks.model import PendingSamples, RankModel
from atoll.learner.ranks.replica_check import ReplicaSampler
from atoll.learner.step_timers import Timers

Order = ModelAction | EndCopies


@dataclass(frozen=True, slots=True)
class _SampledCapture:
    """The event of a capture whose sample of the replicas must have arrived too."""

    capture: Event | None
    sample: PendingSamples

    def query(self) -> bool:
        return self.sample.ready() and (self.capture is None or self.capture.query())

    def synchronize(self) -> None:
        self.sample.get()
        if self.capture is not None:
            self.capture.synchronize()


class RankExecutor(ActionExecutor):
    """A copy that is ready no longer needs the agent's memory, so rank 0 does not wait for the ranks to end it."""

    def __init__(self, local: RankModel, timers: Timers) -> None:
        super().__init__(self._begin_sampled, timers, async_copies=True)
        self._local = local
        self.sampler = ReplicaSampler(local)

    def execute(self, order: Order) -> None:
        """Carry out one order."""
        if isinstance(order, EndCopies):
            self.end(order.count)
        else:
            self.do(order)

    def progress(self) -> Progress:
        """Return which copies are ready, with the samples of at least those."""
        with self._timers.timed("capture"):
            return Progress(self.ready, self.sampler.arrived())

    def _begin_sampled(self, action: ModelAction) -> PendingCopy:
        copy = self._local.begin(action)
        sample = self.sampler.take(action.announce.fragment) if isinstance(action, Capture) else None
        return copy if sample is None else PendingCopy(_SampledCapture(copy.event, sample), copy.end)
