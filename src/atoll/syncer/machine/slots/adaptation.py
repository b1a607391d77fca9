"""Adapts the hyperparameters to the fleet, and explains how the recipe has changed. See protocol/recipe.py."""

from __future__ import annotations

from dataclasses import replace
from math import ceil, hypot, isclose

from atoll.method.inner_lr import length_factor, lr_factor
from atoll.method.translation import Translation, batch_ratio_of
from atoll.protocol.messages import Advice
from atoll.storage.tape.records import TrafficLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Roster

LONGER_MIN = 1.3
"""Least estimated factor on the length that is worth a notice."""
ELECTION_ROUNDS = 2
"""Rounds in which the translation follows the run's batch. The first learners elect their lead in that time."""
RATIO_TOLERANCE = 0.15
"""Smaller changes of k are put down to padding, and ignored. They would change the learning rate by about 5%."""


class Adaptation:
    """Translates the recipe if the user has stated its batch. Otherwise acts only if learners divide the epochs."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._explained_learners = 0 if ctx.config.batch_divisor > 1 else 1
        self._warned = False

    def _speeds(self) -> list[float]:
        """Return the recent speeds of the learners that divide the epochs now."""
        config = self._ctx.config
        if not config.epochs or config.locked or config.recipe_batch_tokens or self._ctx.fleet.private:
            return []
        return [speed for m in self._roster.ready() if (speed := m.passes_per_ns)]

    def _shortfall(self, speeds: list[float]) -> float:
        """Return the effective number of learners, which jitter barely affects, divided by the batch divisor."""
        # Unlike the squares in `effective_learners`, hypot cannot underflow if a learner reports a tiny speed.
        return (sum(speeds) / hypot(*speeds)) ** 2 / self._ctx.config.batch_divisor if speeds else 1.0

    def with_lr_factor(self, line: TrafficLine, run_steps: float) -> TrafficLine:
        """Return the line with the factor on the learning rate.

        Without its fastest learner, a fleet looks more even, and so larger. Losing a learner must not raise the rate,
        so the full fleet's factor is the limit while any learner is missing.
        """
        config = self._ctx.config
        speeds = self._speeds()
        (size, limit) = line.full_fleet
        if config.lr_factor_max == 1:
            return line
        interval = config.interval * line.stretch
        factor = round(lr_factor(self._shortfall(speeds), run_steps, interval, config.lr_factor_max), 1)
        if len(speeds) < size:
            return replace(line, lr_factor=min(factor, limit))
        return replace(line, lr_factor=factor, full_fleet=(len(speeds), factor))

    def with_batch_ratio(self, line: TrafficLine, slot: int) -> TrafficLine:
        """Return the line with the k of the translation, and announce it if it is new (R46).

        After the first rounds, only the operator can change it. A new lead does not.
        """
        config = self._ctx.tuned
        batch_tokens = self._ctx.batch_tokens
        is_fixed = line.batch_ratio and slot > ELECTION_ROUNDS * config.fragments and not config.batch_tokens
        if is_fixed or not (config.recipe_batch_tokens and batch_tokens):
            return line
        ratio = batch_ratio_of(config.recipe_batch_tokens, batch_tokens)
        if isclose(ratio, line.batch_ratio, rel_tol=0 if config.batch_tokens else RATIO_TOLERANCE):
            return line
        batches = f"the recipe's batch is {config.recipe_batch_tokens:,} tokens and a learner's {batch_tokens:,.0f}"
        self._announce(f"{batches}, so {Translation(ratio).describe()}")
        return replace(line, batch_ratio=ratio)

    def explain(self, run_steps: float) -> None:
        """Log the recipe's changes when the fleet reaches a new peak size. Warn once if the run is too short."""
        config = self._ctx.tuned
        traffic = self._ctx.traffic
        sharing = self._speeds()
        if len(sharing) < max(1, len(self._roster.ready())):
            return
        interval = config.interval * traffic.stretch
        if len(sharing) > self._explained_learners and not config.keep_recipe:
            self._explained_learners = len(sharing)
            changes = [f"divides the gradient accumulation by {config.batch_divisor}"] * (config.batch_divisor > 1)
            changes += [f"multiplies the learning rate by {traffic.lr_factor:g}"] * (traffic.lr_factor > 1)
            fleet = f"{len(sharing)} learners" if sharing[1:] else "one learner"
            self._announce(
                f"with {fleet}, the run takes about {run_steps:,.0f} steps. To match your "
                f"recipe's result, Atoll {', '.join(changes)}{' and ' * bool(changes)}merges every {interval} steps "
                "(--keep-recipe turns this off)"
            )
        longer = length_factor(self._shortfall(sharing), run_steps / interval, traffic.lr_factor)
        if longer >= LONGER_MIN and not self._warned:
            # More epochs also bring more rounds, whose square root counts too.
            self._warned = True
            epochs = ceil(10 * longer ** (2 / 3) * config.epochs) / 10
            cause = f", and {traffic.stretch_reason}" if traffic.stretch_reason else ""
            self._announce(
                f"expect a worse model than from one machine: this run is short for {len(sharing)} learners{cause}; "
                f"train for about {epochs:g} epochs to close the gap (atoll set RUN epochs={epochs:g})"
            )

    def _announce(self, text: str) -> None:
        self._ctx.notice(text)
        for member in self._roster.present():
            self._ctx.send(member.stream, Advice(text))
