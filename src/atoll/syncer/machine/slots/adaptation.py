"""Follows the fleet with the learning rate, and explains how the recipe has changed. See protocol/recipe.py."""

from __future__ import annotations

from math import ceil, inf

from atoll.protocol.messages import Advice
from atoll.protocol.recipe import length_factor, rate_factor
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.fleet import elect
from atoll.syncer.machine.learners.members import Member, Roster

RATE_CHANGE_MIN = 0.15
"""Smaller changes of the rate's factor come from jitter."""
LONGER_MIN = 1.3
"""Least estimated factor on the length that is worth a notice."""


class Adaptation:
    """Acts only in runs whose learners divide the epochs of shared data."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx, self._roster = ctx, roster
        self._explained_learners = 0 if ctx.config.batch_divisor > 1 else 1
        self._warned = False

    def sharing(self) -> list[Member]:
        """Return the learners that divide the epochs. One that evaluates or saves for a while still counts."""
        config = self._ctx.config
        if not config.epochs or config.locked or self._ctx.fleet.private:
            return []
        return [m for m in self._roster.present() if m.passes_per_ns and not self._roster.is_excluded(m)]

    def _shortfall(self) -> float:
        speeds = [m.passes_per_ns for m in self.sharing()] or [1.0]
        return sum(speeds) / max(speeds) / self._ctx.config.batch_divisor

    def _run_steps(self) -> float:
        """Return the length of the run in steps of the strongest learner; inf while it is unknown."""
        if not (sharing := self.sharing()):
            return inf
        step_ns = max(1.0, elect(sharing).mean_step_ns.get())
        expected = self._ctx.tuned.epochs / sum(m.passes_per_ns for m in sharing) / step_ns
        # Learners that join near the end do not make a long run a short one.
        return max(1.0, expected, *(m.reported_steps / m.stride for m in sharing))

    def next_rate_factor(self, interval: int) -> float:
        """Return the factor on all learners' rates, given the stretched interval."""
        most, current = self._ctx.config.rate_factor_max, self._ctx.traffic.rate_factor
        wanted = round(rate_factor(self._shortfall(), self._run_steps(), interval, most), 1)
        return wanted if abs(wanted - current) > RATE_CHANGE_MIN or wanted in (1, most) else current

    def explain(self) -> None:
        """Log the recipe's changes when the fleet reaches a new peak size. Warn once if the run is too short."""
        config, traffic, sharing = self._ctx.tuned, self._ctx.traffic, self.sharing()
        # The first report of each learner includes compilation and warm-up.
        if sum(m.mean_step_ns.count > 1 for m in sharing) < max(1, len(self._roster.ready())):
            return
        run_steps, interval = self._run_steps(), config.interval * traffic.stretch
        if len(sharing) > self._explained_learners and not config.keep_recipe:
            self._explained_learners = len(sharing)
            changes = [f"divides the gradient accumulation by {config.batch_divisor}"] * (config.batch_divisor > 1)
            changes += [f"multiplies the learning rate by {traffic.rate_factor:g}"] * (traffic.rate_factor > 1)
            fleet = f"{len(sharing)} learners" if sharing[1:] else "one learner"
            self._announce(
                f"with {fleet}, the run takes about {run_steps:,.0f} steps. To match your "
                f"recipe's result, Atoll {', '.join(changes)}{' and ' * bool(changes)}merges every {interval} steps "
                "(--keep-recipe turns this off)"
            )
        longer = length_factor(self._shortfall(), run_steps / interval, traffic.rate_factor)
        if longer >= LONGER_MIN and not self._warned:
            # More epochs also bring more rounds, whose square root counts too.
            self._warned, epochs = True, ceil(10 * longer ** (2 / 3) * config.epochs) / 10
            cause = f", and {traffic.stretch_reason}" if traffic.stretch_reason else ""
            self._announce(
                f"expect a worse model than from one machine: this run is short for {len(sharing)} learners{cause}; "
                f"train for about {epochs:g} epochs to close the gap (atoll set RUN epochs={epochs:g})"
            )

    def _announce(self, text: str) -> None:
        self._ctx.notice(text)
        for member in self._roster.present():
            self._ctx.send(member.stream, Advice(text))
