"""Decides how each learner translates the recipe, and announces it (R46).

A learner's factors depend only on its own batch, so they are the same in any fleet and any order of arrival.
"""

from __future__ import annotations

from math import isclose

from atoll.method.translation import BATCH_RATIO_MAX, Translation, batch_ratio_of
from atoll.protocol.config import RunConfig
from atoll.protocol.declared_recipe import describe_recipe
from atoll.protocol.messages import Advice
from atoll.protocol.recipe import Recipe
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member

RATIO_TOLERANCE = 0.15
"""Smaller relative changes of k are not announced, because padding causes them. They move the learning rate by 5%."""


def batch_ratio_for(ctx: Context, member: Member) -> float:
    """Return k, the recipe's batch divided by this learner's."""
    config = ctx.live_config
    if not config.tuned_batch_tokens:
        return 1.0
    own_tokens = own_batch_tokens(config, member)
    if own_tokens is None:  # Until the learner's first report, the run's batch is the best guess.
        own_tokens = ctx.batch_tokens
    return batch_ratio_of(config.tuned_batch_tokens, own_tokens)


def own_batch_tokens(config: RunConfig, member: Member) -> float | None:
    """Return the batch that a learner has declared, or else the operator's, or else the mean of its reports."""
    declared = member.setup.recipe.declared
    if declared is not None:
        return declared.own_batch_tokens
    if config.batch_tokens:
        return config.batch_tokens
    return member.batch_tokens if member.account.received.steps else None


class TranslationNotices:
    """Sends each learner one line with the recipe, its batch and its factors. The console shows each k once."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._shown_ratios: list[float] = []

    def announce(self, member: Member) -> bool:
        """Announce a learner's translation if it is new or has changed, and return whether it was."""
        config = self._ctx.live_config
        own_tokens = own_batch_tokens(config, member)
        if not config.tuned_batch_tokens or own_tokens is None:
            return False
        ratio = batch_ratio_for(self._ctx, member)
        if member.warnings.announced_ratio is not None and _is_similar(ratio, member.warnings.announced_ratio):
            return False
        member.warnings.announced_ratio = ratio
        text = _describe(config, member.setup.recipe, own_tokens, ratio)
        self._ctx.send(member.stream, Advice(text))
        if not any(_is_similar(ratio, shown) for shown in self._shown_ratios):
            self._shown_ratios.append(ratio)
            self._ctx.notice(text)
        return True


def _is_similar(ratio: float, other: float) -> bool:
    return isclose(ratio, other, rel_tol=RATIO_TOLERANCE)


def _describe(config: RunConfig, script: Recipe, own_tokens: float, ratio: float) -> str:
    changes = Translation(ratio).describe(
        has_muon=script.has_muon, has_adam=script.has_adam, scales_decay=script.scales_decay
    )
    if config.declared_tokens:
        recipe = describe_recipe(config.declared_tokens, config.tuned_batch_tokens)
        return f"the recipe has {recipe}; for a site with {own_tokens:,.0f} tokens per step, {changes}"
    batches = f"the recipe's batch is {config.tuned_batch_tokens:,} tokens and a learner's {own_tokens:,.0f}"
    text = f"{batches}, so {changes}"
    if ratio == 1 and config.learners > 1:
        text += "; to get a share of that batch, a loop must pass batch_tokens= and micro_batch_tokens= to atoll.join"
    if ratio == BATCH_RATIO_MAX:
        text += "; check that all scripts pass tokens to step(), not rows"
    return text
