"""Adapts the hyperparameters to the fleet, and explains how the recipe has changed. See protocol/recipe.py."""

from __future__ import annotations

from dataclasses import replace
from math import ceil, hypot

from atoll.method.inner_lr import length_factor, lr_factor
from atoll.protocol.messages import Advice
from atoll.storage.tape.records import HARM, TrafficLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Roster

LONGER_MIN = 1.3
"""A notice recommends a longer run if it would need at least this many times its length to match one machine."""


class Adaptation:
    """Raises the learning rate if several learners divide a fixed number of epochs, and so take fewer steps."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._explained_learners = 0 if ctx.config.batch_divisor > 1 else 1
        """Largest number of learners for which the changes to the recipe need no further notice."""
        self._warned = False

    def _speeds(self) -> list[float]:
        """Return the recent speeds of the learners that divide the epochs now."""
        config = self._ctx.live_config
        if not config.epochs or config.locked or config.recipe_batch_tokens or self._ctx.fleet.private:
            return []
        speeds = [member.passes_per_ns for member in self._roster.ready()]
        return [speed for speed in speeds if speed]

    def _shortfall(self, speeds: list[float]) -> float:
        """Return how many times more steps the recipe takes on one machine than in this run."""
        if not speeds:
            return 1.0
        # This is sum(speeds)^2 / sum(speed^2), which is N for N equal learners. hypot avoids an underflow of the
        # squares if a learner reports a tiny speed.
        effective_learners = (sum(speeds) / hypot(*speeds)) ** 2
        return effective_learners / self._ctx.live_config.batch_divisor

    def with_lr_factor(self, line: TrafficLine, run_steps: float) -> TrafficLine:
        """Return the line with the current factor on the learning rate.

        The factor grows with the effective number of learners. Losing the fastest learner can raise that number,
        because the others' speeds are more even. So while a learner is missing, the full fleet's factor is the limit.
        """
        config = self._ctx.config
        speeds = self._speeds()
        full_size, limit = line.full_fleet
        if config.lr_factor_max == 1:
            return line
        interval = config.interval * line.stretch
        factor = round(lr_factor(self._shortfall(speeds), run_steps, interval, config.lr_factor_max), 1)
        if len(speeds) < full_size:
            return replace(line, lr_factor=min(factor, limit))
        return replace(line, lr_factor=factor, full_fleet=(len(speeds), factor))

    def explain(self, run_steps: float) -> None:
        """Log the recipe's changes when the fleet reaches a new peak size. Warn once if the run is too short."""
        config = self._ctx.live_config
        traffic = self._ctx.traffic
        speeds = self._speeds()
        if len(speeds) < max(1, len(self._roster.ready())):
            return
        interval = config.interval * traffic.stretch
        if len(speeds) > self._explained_learners and not config.keep_recipe:
            self._explained_learners = len(speeds)
            self._announce(self._describe_changes(len(speeds), run_steps, interval))
        length_needed = length_factor(self._shortfall(speeds), run_steps / interval, traffic.lr_factor)
        if length_needed >= LONGER_MIN and not self._warned:
            self._warned = True
            # The exponent is below 1, because more epochs also bring more rounds, which narrow the gap too.
            epochs = ceil(10 * length_needed ** (2 / 3) * config.epochs) / 10
            cause = f", and {traffic.stretch_reason}" if traffic.stretch_reason else ""
            self._announce(
                f"expect a worse model than from one machine: this run is short for {len(speeds)} learners{cause}; "
                f"train for about {epochs:g} epochs to close the gap (atoll set RUN epochs={epochs:g})",
                HARM,
            )

    def _describe_changes(self, learners: int, run_steps: float, interval: int) -> str:
        changes = []
        if self._ctx.live_config.batch_divisor > 1:
            changes.append(f"divides the gradient accumulation by {self._ctx.live_config.batch_divisor}")
        if self._ctx.traffic.lr_factor > 1:
            changes.append(f"multiplies the learning rate by {self._ctx.traffic.lr_factor:g}")
        actions = f"merges every {interval} steps"
        if changes:
            actions = f"{', '.join(changes)} and {actions}"
        fleet = f"{learners} learners" if learners > 1 else "one learner"
        return (
            f"with {fleet}, the run takes about {run_steps:,.0f} steps. To match your recipe's result, Atoll {actions} "
            "(--keep-recipe turns this off)"
        )

    def _announce(self, text: str, about: str = "") -> None:
        self._ctx.notice(text, about)
        for member in self._roster.present():
            self._ctx.send(member.stream, Advice(text))
