"""The time that copies between a simulated model and its agent take."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from atoll.learner.action_executor import PendingCopy
from atoll.learner.machine.events import ApplyUpdate
from atoll.learner.ranks.block_copies import ArrivingUpdate
from atoll.protocol.messages import Announce
from atoll.tensors.bits import PLAIN
from simulator.clock import Clock
from simulator.environment import Environment
from simulator.specs import LearnerSpec


class CopyEvent(NamedTuple):
    """The end of one stage of a copy."""

    clock: Clock
    at_ns: int

    def query(self) -> bool:
        return self.clock.now_ns >= self.at_ns

    def synchronize(self) -> None:
        """Take no time. The core waits for an unfinished copy only when its session is replaced."""


class SimCopies:
    """The copies of one session. With several ranks, they have the stages of `BlockFragments`.

    `on_stage_end` is called whenever a stage ends.
    """

    def __init__(
        self, world: Environment, spec: LearnerSpec, chance: random.Random, on_stage_end: Callable[[], None]
    ) -> None:
        self._world = world
        self._spec = spec
        self._chance = chance
        self._on_stage_end = on_stage_end
        self._is_quantized: dict[int, bool] = {}
        self._threads_idle_at_ns = 0

    def capture(self, announce: Announce, end: Callable[[], None]) -> PendingCopy:
        """Copy a fragment from the device, and then from the ranks to the agent."""
        self._is_quantized[announce.fragment] = announce.bits != PLAIN
        copy = self._copy_on_device(end)
        if not self._spec.rank_bytes_per_s:
            return copy
        assert isinstance(copy.event, CopyEvent)
        return PendingCopy(self._move_blocks(announce.size_bytes, after_ns=copy.event.at_ns), end)

    def apply(self, action: ApplyUpdate, end: Callable[[], None]) -> PendingCopy:
        """Copy an update from the agent to the ranks, and then to the device."""
        if not self._spec.rank_bytes_per_s:
            return self._copy_on_device(end)
        fetches = 2 if action.subtract_sent and self._is_quantized.get(action.fragment) else 1
        size_bytes = fetches * self._world.wire_bytes(action.fragment, PLAIN)
        fetched = self._move_blocks(size_bytes, after_ns=self._world.clock.now_ns)
        update = ArrivingUpdate(fetched, partial(self._copy_on_device, end))
        return PendingCopy(update, lambda: update.copy().end())

    def _copy_on_device(self, end: Callable[[], None]) -> PendingCopy:
        if not self._spec.copy_ns:
            return PendingCopy(None, end)
        duration_ns = int(self._chance.uniform(0.5, 1.5) * self._spec.copy_ns)
        return PendingCopy(self._event_at(self._world.clock.now_ns + duration_ns), end)

    def _move_blocks(self, size_bytes: int, *, after_ns: int) -> CopyEvent:
        """Move blocks between the ranks and the agent, behind all earlier transfers."""
        start_ns = max(after_ns, self._threads_idle_at_ns)
        self._threads_idle_at_ns = start_ns + int(size_bytes / self._spec.rank_bytes_per_s * 1e9)
        return self._event_at(self._threads_idle_at_ns)

    def _event_at(self, at_ns: int) -> CopyEvent:
        self._world.clock.call_at(at_ns, self._on_stage_end)
        return CopyEvent(self._world.clock, at_ns)
