"""Once faults end, merging resumes without an operator (R51)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from atoll.storage.tape.states import MemberState, Phase
from simulator.shard import SAVE_MERGES
from simulator.specs import LearnerSpec, S, Site

if TYPE_CHECKING:
    from tests.simulation.faults import FaultWorld

RESTART_NS = 60 * S
"""Time for a launcher to start a learner, and for agents to reconnect after their longest delay."""
TIMEOUTS = 4
"""Liveness timeouts that a recovery may need, one after the other."""
ALL_LOST_TIMEOUTS = 60
"""Further timeouts for which a syncer waits for a learner with the model, before it returns to a checkpoint."""
ROUNDS = 8
"""Rounds in which learners find a margin at which their uploads arrive in time."""


class Healing:
    """Limits the time without a merge after the last fault. It needs no history, so it also holds after rollbacks.

    That a run ends in time is not enough, because its slots may close without merging anything.
    """

    def __init__(self, world: FaultWorld) -> None:
        self._world = world
        self._merged_ns = 0
        self.spoiled_ns = 0
        """Time of the newest faulty contribution. Plans inject these to the end, and they must not be merged."""
        self._has_lost_values = False
        self.stride_max = 1
        """The factor by which small learners have slowed the run at worst."""

    def merged(self) -> None:
        self.stride_max = max(self.stride_max, self._stride())
        self._has_lost_values = False
        self._merged_ns = self._world.clock.now_ns

    def check(self) -> None:
        world = self._world
        self._has_lost_values |= bool(world.syncer.core.fragments.lost)
        if not world.plan.heal_at_ns or world.syncer.core.finish.phase not in (Phase.WAITING, Phase.RUNNING):
            return
        since_ns = max(self._merged_ns, self.spoiled_ns, world.plan.heal_at_ns, *world.disturbed.values())
        waited_ns = world.clock.now_ns - since_ns
        assert waited_ns <= RESTART_NS or waited_ns <= self._limit_ns() or world.has_lost_model(), (
            f"nothing was merged for {waited_ns / S:.0f} s after the last fault (R51): {world.why_pending()}"
        )

    def _stride(self) -> int:
        """Once the learners with the run's batch have ended, a step of the run takes many steps of the others (R32)."""
        roster = self._world.syncer.core.roster
        ready = [member for member in roster if member.state == MemberState.READY]
        idle = [member for member in roster if member.state == MemberState.IDLE]
        return min((member.position.stride for member in ready or idle), default=1)

    def _limit_ns(self) -> float:
        world = self._world
        config = world.config
        links: list[LearnerSpec | Site] = [*world.plan.learners, *world.plan.sites]
        rates = [rate for link in links for rate in (link.up_bytes_per_s, link.down_bytes_per_s) if rate]
        transfer_ns = sum(world.fragment_bytes) / min(rates) * S if rates else 0
        step_ns = max(spec.step_ns for spec in world.plan.learners)
        round_ns = world.syncer.core.traffic.stretch * config.interval * self._stride() * step_ns
        first_save_ns = SAVE_MERGES * world.plan.merge_ns * max(world.merge_spread)  # Nobody trains before it ends.
        start_ns = config.start_wait_ns + first_save_ns if not self._merged_ns else 0
        timeouts = TIMEOUTS + ALL_LOST_TIMEOUTS if self._has_lost_values else TIMEOUTS
        return RESTART_NS + start_ns + timeouts * config.liveness_timeout_ns + ROUNDS * max(round_ns, transfer_ns)
