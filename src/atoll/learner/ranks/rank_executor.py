"""Carries out the orders of rank 0 on one rank's blocks. Rank 0 has such an executor too."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.learner.action_executor import ActionExecutor, Completion, PendingCopy
from atoll.learner.machine.events import Capture, ModelAction
from atoll.learner.ranks.messages import CopyProgress, EndCopies
from atoll.learner.ranks.model import PendingSamples, RankModel
from atoll.learner.ranks.replica_check import ReplicaSampler
from atoll.learner.step_timers import Timers

Order = ModelAction | EndCopies


@dataclass(frozen=True, slots=True)
class _SampledCapture:
    """The completion of both a capture and the sample for the replica check that was taken with it."""

    capture: Completion | None
    sample: PendingSamples

    def query(self) -> bool:
        return self.sample.ready() and (self.capture is None or self.capture.query())

    def synchronize(self) -> None:
        self.sample.get()
        if self.capture is not None:
            self.capture.synchronize()


class RankExecutor(ActionExecutor):
    """Carries out orders on this rank's blocks, and samples its replicated blocks at each capture.

    Once a copy is ready, it no longer uses the agent's memory. So rank 0 need not wait until the ranks have ended it.
    """

    def __init__(self, local: RankModel, rank: int, timers: Timers) -> None:
        super().__init__(self._begin_sampled, timers, async_copies=True)
        self._local = local
        self.sampler = ReplicaSampler(local, rank)

    def execute(self, order: Order) -> None:
        """Carry out one order."""
        if isinstance(order, EndCopies):
            self.end(order.count)
        else:
            self.start(order)

    def progress(self) -> CopyProgress:
        """Return how many copies are ready, and all samples that have reached the host."""
        with self._timers.timed("capture"):
            return CopyProgress(self.ready, self.sampler.take_arrived())

    def _begin_sampled(self, action: ModelAction) -> PendingCopy:
        copy = self._local.begin(action)
        sample = self.sampler.take(action.announce.fragment) if isinstance(action, Capture) else None
        return copy if sample is None else PendingCopy(_SampledCapture(copy.event, sample), copy.end)
