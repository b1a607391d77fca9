"""Carries out the orders of rank 0 on one rank's blocks. Rank 0 has such an executor too."""

import threading
from collections.abc import Callable, Sequence
from functools import partial

from atoll.errors import RunError
from atoll.learner.exchange.action_executor import (
    CONSTANTS_FRAGMENT,
    ActionExecutor,
    PendingConstants,
    PendingCopy,
    no_constants,
)
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.machine.events import Capture, ModelAction
from atoll.learner.ranks.messages import CaptureStored, EndUpdates, ReplicaSamples, Turn
from atoll.learner.ranks.model import RankModel
from atoll.learner.ranks.replica_check import ReplicaSampler
from atoll.learner.ranks.shared_buffers import ReplicaLinks

Order = ModelAction | EndUpdates
WaitForCapture = Callable[[], CaptureStored]
"""Waits, on any thread, until a rank's blocks of a capture are in the agent's memory."""
NO_TURN = -1
HAS_LEFT = "this rank has left its learner"


class RankExecutor(ActionExecutor):
    """Carries out orders on this rank's blocks, and samples its replicated blocks at each capture.

    Orders come from two threads: most at step boundaries, and updates at any time. Their `Turn` gives all ranks the
    same sequence. Once an update is ready, it no longer uses the agent's inbox, so rank 0 need not wait for its end.

    Args:
        local: This rank's part of the model.
        rank: Its number.
        replicas: Its links to the replicas on its machine, if there are any.
        timers: Receives the time that the training thread spends.
        report_capture: Receives each capture that has begun, and reports its end in the background.
    """

    def __init__(
        self,
        local: RankModel,
        rank: int,
        replicas: ReplicaLinks | None,
        timers: Timers,
        report_capture: Callable[[WaitForCapture], None],
    ) -> None:
        super().__init__(local.begin, timers, async_copies=True, read_constants=local.read_constants)
        self.sampler = ReplicaSampler(local, rank)
        self._replicas = replicas
        self._report_capture = report_capture
        self._turn_changed = threading.Condition()
        self._next_turn = 0
        self._interruption: Exception | None = None
        """Why no further turn can be awaited."""

    def execute(self, turn: Turn, orders: Sequence[Order]) -> None:
        """Carry out orders after those of all earlier turns. Raises the error of `interrupt` if these never come."""
        with self._turn_changed:
            while self._next_turn != turn.number:
                if self._interruption is not None:
                    raise self._interruption
                self._turn_changed.wait()
            try:
                for order in orders:
                    self._execute(order)
            except Exception as error:
                self.interrupt(error)
                raise
            self._next_turn += 1
            self._turn_changed.notify_all()

    def interrupt(self, error: Exception) -> None:
        """End all waits for a turn, because an order has failed, or one of their two sources has ended."""
        with self._turn_changed:
            self._interruption = error
            self._turn_changed.notify_all()

    @property
    def ready_updates(self) -> int:
        with self._turn_changed:
            return self.updates.ready

    def drop_copies(self) -> None:
        """Wait until no copy uses the buffers, and take no more orders."""
        with self._turn_changed:
            self._next_turn = NO_TURN
            self.interrupt(RunError(HAS_LEFT))
        if self._replicas is not None:
            self._replicas.close()  # An update may be waiting for a replica that hangs.
        super().drop_copies()

    def _execute(self, order: Order) -> None:
        if isinstance(order, EndUpdates):
            self.end_updates(order.count)
        elif isinstance(order, Capture):
            self._start_capture(order)
        else:
            self.start(order)

    def _start_capture(self, order: Capture) -> None:
        with self._timers.timed("capture"):
            has_constants = order.announce.fragment == CONSTANTS_FRAGMENT
            get_constants = self._read_constants() if has_constants else no_constants
            copy = self._begin(order)
            get_samples = self.sampler.take(order.announce.fragment)
        self.captures.end(self.captures.ready)
        self.captures.add(order.announce.fragment, copy)
        self._report_capture(partial(_wait_for_capture, copy, get_samples, get_constants))


def _wait_for_capture(
    copy: PendingCopy, get_samples: Callable[[], list[ReplicaSamples]], get_constants: PendingConstants
) -> CaptureStored:
    copy.wait()
    return CaptureStored(get_samples(), get_constants())
