"""The owner of a simulated run, who edits its recipe and forks it (R53, R54)."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from math import ceil
from typing import TYPE_CHECKING

from atoll.protocol.config import Length, with_changes
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.stages import StageRequest
from atoll.storage.checkpoints.reopening import Reopening
from atoll.storage.tape.records import Checkpoint, Record
from simulator.specs import MS, LearnerSpec

if TYPE_CHECKING:
    from tests.simulation.world import World

RESTART_GAP_NS = 700 * MS
"""Time between the restarts of two learners, so that an unchanged one trains for a while."""


def for_training(checkpoint: Checkpoint) -> Checkpoint:
    """Return the checkpoint as `CheckpointReader.for_training` does."""
    return replace(checkpoint, fragments=tuple(row._replace(exact=False) for row in checkpoint.fragments))


class Owner:
    """Gives the commands, and restarts the learners with their edited scripts."""

    def __init__(self, world: World, chance: random.Random) -> None:
        self._world = world
        self._chance = chance

    def permit_new_recipe(self, newest: Checkpoint, for_ns: int, *, is_killed: bool) -> bool:
        """Return False if the syncer cannot end now."""
        request = StageRequest(learners=self._chance.randint(1, len(self._world.learners)))

        def lines_of(reopening: Reopening) -> list[Record]:
            lines = reopening.permit_new_recipe(request)
            return lines[: self._chance.randrange(len(lines))] if is_killed else lines

        if not self._world.syncer.reopen(for_training(newest), lines_of, for_ns):
            return False
        self._world.checkers.keep_only_values()
        if not is_killed:
            self._restart_learners(newest, for_ns, first_is_edited=False)
        return True

    def fork(self, target: Checkpoint, for_ns: int) -> bool:
        """Return False if the syncer cannot end now."""
        self._world.checkers.read_tape()
        written = self._world.syncer.disk.read("tape")
        if not self._world.syncer.continue_as_fork(for_training(target), for_ns):
            return False
        for record in written:  # A fork also sees lines whose commit has not returned yet.
            self._world.checkers.values.read(record)
        self._world.checkers.keep_only_values()
        for agent in self._world.processes:
            agent.die()
            if agent.learner is not None:
                agent.learner.die()
        self._restart_learners(target, for_ns, first_is_edited=True)
        return True

    def _restart_learners(self, start: Checkpoint, after_ns: int, *, first_is_edited: bool) -> None:
        specs = self._edited_specs(self._edited_length(start))
        if not first_is_edited:
            specs[0] = self._world.learners[0]
        for number, spec in enumerate(specs):
            self._world.clock.call_after(after_ns + number * RESTART_GAP_NS, partial(self._world.join, spec))

    def _edited_specs(self, length: Length) -> list[LearnerSpec]:
        """Return the learners with another length and, in a run by tokens without a fixed batch, another batch."""
        specs = [replace(spec, length=length) for spec in self._world.learners]
        if not length.tokens or self._world.config.recipe_batch_tokens:
            return specs
        factor = self._chance.choice((0.5, 1, 2))
        shares = [ceil(factor * spec.tokens) for spec in specs]
        return [
            replace(spec, tokens=share, recipe=DeclaredRecipe(length.tokens, sum(shares), share))
            for spec, share in zip(specs, shares, strict=True)
        ]

    def _edited_length(self, start: Checkpoint) -> Length:
        """Return a shorter or a longer length, beyond the checkpoint. An unchanged learner may still pass it first."""
        state = self._world.syncer.snapshot().run_state()
        steps, tokens, epochs = with_changes(self._world.config, state.changes).length
        left = self._chance.choice((0.01, 0.2, 0.5, 1.0))
        # Progress stops at 1, but a checkpoint's tokens and epochs can exceed the length.
        if tokens:
            return Length(tokens=ceil(start.tokens + left * tokens))
        if epochs:
            return Length(epochs=start.epochs + left * epochs)
        return Length(steps=ceil((start.progress + left) * steps))
