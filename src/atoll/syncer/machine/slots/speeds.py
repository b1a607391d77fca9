"""Computes how much one step of a learner adds to the run's progress, by itself and together with the fleet (R33)."""

from collections.abc import Sequence

from atoll.protocol.config import Length
from atoll.syncer.machine.learners.members import Member


def _timed_step_ns(member: Member) -> float:
    """Return a learner's long-term step time; 0 while only its first steps are timed, which include compilation."""
    return max(1.0, member.pace.mean_step_ns.get()) if member.pace.recent_steps_ns else 0.0


def _passes_per_step(member: Member) -> float:
    return member.position.passes / max(1, member.pace.reported_steps)


class FleetSpeed:
    """The speed of the ready learners. One that is not timed yet, as after a restart, counts as the fastest."""

    def __init__(self, ready: Sequence[Member], length: Length, *, has_private_data: bool) -> None:
        self._length = length
        self._has_private_data = has_private_data
        self._untimed_step_ns = min(filter(None, map(_timed_step_ns, ready)), default=1.0)
        self._tokens_per_ns = sum(member.batch_tokens / self._step_ns(member) for member in ready)
        reading_speeds = [_passes_per_step(member) / self._step_ns(member) for member in ready]
        # With private data, an epoch ends when the slowest learner has read its own. Shared data is read jointly.
        self._epochs_per_ns = min(reading_speeds, default=0.0) if has_private_data else sum(reading_speeds)

    def _step_ns(self, member: Member) -> float:
        return _timed_step_ns(member) or self._untimed_step_ns

    def fleet_per_step(self, member: Member) -> float:
        """Return the run's progress during one step of this learner, while all train."""
        if self._length.steps:
            return 1 / (self._length.steps * member.position.stride)
        step_ns = self._step_ns(member)
        fleet_steps = self._length.in_steps(step_ns * self._tokens_per_ns, step_ns * self._epochs_per_ns)
        return max(1 / fleet_steps, self.own_per_step(member))

    def own_per_step(self, member: Member) -> float:
        """Return the progress of one step if the run keeps only this learner's work."""
        if not self._length.steps:
            own_passes = 0.0 if self._has_private_data else _passes_per_step(member)
            return 1 / self._length.in_steps(member.batch_tokens, own_passes)
        fleet_tokens = self._step_ns(member) * self._tokens_per_ns
        own_share = member.batch_tokens / fleet_tokens if fleet_tokens > member.batch_tokens > 0 else 1.0
        return own_share * self.fleet_per_step(member)
