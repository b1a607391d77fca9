"""Turns the actions of rank 0's state machine into orders for all ranks, and tracks their copies."""

import contextlib
import itertools
from collections import deque
from concurrent.futures import Future
from functools import partial
from typing import Any

from atoll.common.thread_pool import BackgroundQueue, resolve
from atoll.errors import RunError
from atoll.learner.exchange.action_executor import DONE, ActionExecutor, PendingCopy
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.machine.events import ApplyUpdate, Capture, CaptureSeed, CopyOut, ModelAction
from atoll.learner.ranks.block_copies import TransferEvent
from atoll.learner.ranks.group import RankGroup, combine
from atoll.learner.ranks.messages import LONG_WAIT_S, CaptureStored, EndUpdates, ReportUpdates, Turn
from atoll.learner.ranks.model import RankModel
from atoll.learner.ranks.rank_executor import HAS_LEFT, Order, RankExecutor, WaitForCapture
from atoll.learner.ranks.replica_check import check_replicas
from atoll.learner.ranks.shared_buffers import ReplicaLinks
from atoll.protocol.messages import ConstantPart
from atoll.tensors.bits import PLAIN


class GroupExecutor(ActionExecutor):
    """Collects the orders of a boundary, and sends those for updates at once. `own` carries them out on rank 0.

    Args:
        group: The other ranks, at step boundaries.
        background: The other ranks, at any time.
        local: The part of the model that rank 0 holds.
        replicas: Its links to the replicas on its machine, if there are any.
        timers: Receives the time that the training thread spends.
    """

    def __init__(
        self, group: RankGroup, background: RankGroup, local: RankModel, replicas: ReplicaLinks | None, timers: Timers
    ) -> None:
        super().__init__(self._collect, timers, async_copies=True, read_constants=lambda: self._stored_constants)
        self._constants: tuple[ConstantPart, ...] = ()
        self.own = RankExecutor(local, 0, replicas, timers, self._collect_when_stored)
        self.is_quantized = False
        """Whether the newest contribution is quantized."""
        self._group = group
        self._background = background
        self._orders: list[Order] = []
        self._turns = map(Turn, itertools.count())
        self._ready_updates = 0
        self._unsent_captures = deque[Future[None]]()
        """For each capture among the collected orders, the future that completes when all ranks have stored it."""
        self._capture_collector = BackgroundQueue("atoll-captures")

    def _collect(self, action: ModelAction) -> PendingCopy:
        if isinstance(action, ApplyUpdate) and not self._orders:
            self._execute_everywhere(self._background, [action])
            return DONE
        self._orders.append(action)
        if not isinstance(action, Capture):
            return DONE
        self.is_quantized = action.announce.bits != PLAIN
        stored = Future[None]()
        self._unsent_captures.append(stored)
        return PendingCopy(TransferEvent(stored), lambda: None)

    def start(self, action: ModelAction) -> None:
        super().start(action)
        if isinstance(action, CaptureSeed | CopyOut):  # The agent reads the result at once.
            self.synchronize()

    # ------------------------------------------------------------ orders

    def send_orders(self, last: Any) -> None:
        """Send the collected orders, followed by `last`, and carry them out on this rank."""
        orders = self._orders
        self._orders = []
        if orders:
            self._execute_everywhere(self._group, orders, last)
        else:
            self._group.send(last)

    def _execute_everywhere(self, group: RankGroup, orders: list[Order], *trailer: Any) -> None:
        turn = next(self._turns)
        group.send(turn, *orders, *trailer)
        self.own.execute(turn, orders)

    def synchronize(self) -> None:
        """Send the collected orders, and wait until all ranks have carried them out."""
        self.send_orders(ReportUpdates())
        with self._timers.timed("ranks"):
            others = self._group.answer()
        self.record_ready(others.count)

    # ------------------------------------------------------------ updates

    def record_ready(self, others_ready_updates: int) -> None:
        """Record how many updates all other ranks can end."""
        self._ready_updates = min(self.own.ready_updates, others_ready_updates)

    @property
    def ready_updates(self) -> int:
        return self._ready_updates

    def end_updates(self, count: int) -> list[int]:
        """End the `count` oldest updates on all ranks. Waits for the ranks only if some are not ready."""
        if count:
            self._orders.append(EndUpdates(count))
        if count > self._ready_updates:
            self.synchronize()
        else:
            self._ready_updates -= count
        return super().end_updates(count)

    # ------------------------------------------------------------ captures

    def end_captures(self, count: int) -> list[int]:
        if count > self.captures.ready:  # Their orders may not have left yet.
            self.synchronize()
        return super().end_captures(count)

    def _collect_when_stored(self, wait_for_own: WaitForCapture) -> None:
        stored = self._unsent_captures.popleft()
        self._capture_collector.submit(partial(resolve, stored, partial(self._wait_for_capture, wait_for_own)))

    def _wait_for_capture(self, wait_for_own: WaitForCapture) -> None:
        """Wait until all ranks have stored the oldest capture. Raises ConfigError if replicas differ."""
        own = wait_for_own()
        others = self._wait_for_others()
        check_replicas([*own.samples, *others.samples])
        self._constants = combine([own, others]).constants or self._constants

    def _stored_constants(self) -> tuple[ConstantPart, ...]:
        """Return the changed integer tensors of all ranks. A capture is announced only after all have stored it."""
        return self._constants

    def _wait_for_others(self) -> CaptureStored:
        while True:
            with contextlib.suppress(TimeoutError):  # Whoever needs the capture logs a long wait.
                stored: CaptureStored = self._background.answer(LONG_WAIT_S)
                return stored

    def drop_copies(self) -> None:
        self.own.drop_copies()
        while self._unsent_captures:
            self._unsent_captures.pop().set_exception(RunError(HAS_LEFT))
        self._capture_collector.close()
        self._background.close()
