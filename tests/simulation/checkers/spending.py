"""Outages and pauses change neither the budget nor what is saved (R33, R50). This counts what learners really did."""

from __future__ import annotations

from typing import TYPE_CHECKING

from atoll.storage.tape.records import SlotLine

if TYPE_CHECKING:
    from tests.simulation.world import World

TOLERANCE = 0.02


def check_spending(world: World) -> None:
    """The model has the run's tokens, which are also its one epoch."""
    spec = world.learners[0]
    budget = world.length.tokens or spec.tokens * spec.batches
    merged = [(line, each) for line in world.records(SlotLine) for each in line.merged]
    kept = sum(each.c_tokens for line, each in merged if line.adopted in (None, each.id.session))
    share = kept / world.config.fragments / budget
    assert share <= 1 + TOLERANCE, f"the model has {share:.1%} of the run's tokens (R33)"
    dead = [each for each in world.sessions if not each.machine.over]
    lost = sum(fragment.pending for each in dead for fragment in each.machine.ledger.fragments)
    lost_share = lost / world.config.fragments / budget
    assert share + lost_share >= 1 - TOLERANCE, f"the model has {share:.1%}, and {lost_share:.1%} died (R33)"


def check_pause(world: World) -> None:
    """A pause has saved every step, so that it costs nothing to end a site."""
    trained = sum(each.machine.ledger.tokens for each in world.sessions)
    saved = world.syncer.snapshot().committed.ancestors()[-1].tokens
    assert saved == trained, f"the pause has saved {saved} of {trained} tokens (R50)"
