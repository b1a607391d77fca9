"""Translates a recipe that was tuned for a large batch to a learner that has 1/k of that batch (R46).

    learning rate    x k^(-1/3)
    weight decay     x k^(1/3)       so that lr * weight_decay stays
    Adam's beta2     ^ (1/k)         so that its memory in tokens stays
    Muon's momentum  at most 0.8     from k = 1.5 on

A smaller batch has noisier gradients, and the outer step lengthens each update, so the recipe's own learning rate is
too high. With Muon, the merge does not orthogonalize, so Adam's groups lack that gain, and keep their own rate and
decay. The limit for Muon was found by trial (docs/internals/design-decisions.md).
"""

from typing import NamedTuple

from atoll.method.token_units import SIMILAR_FACTOR

LR_EXPONENT = 1 / 3
MUON_MOMENTUM_MAX = 0.8
FAR_FACTOR = 1.75
"""A fleet's total batch is far from the recipe's beyond this factor, as with twice or half the expected sites."""
BATCH_RATIO_MAX = 128.0
"""Limit on k. Above it, the learners more likely count rows than tokens."""


class Translation(NamedTuple):
    """How a learner's hyperparameters differ from the recipe's. By default, they are equal."""

    batch_ratio: float = 1.0
    """k: the recipe's batch, divided by the learner's."""
    lr_scale: float = 1.0
    """An operator's factor on the learning rate, from `atoll set` or `atoll rollback`."""
    keeps_adam_rate: bool = False
    """Whether `lr_factor` and `decay_factor` are only for Muon's groups."""

    @property
    def lr_factor(self) -> float:
        """Factor on the learning rate."""
        return float(self.batch_ratio**-LR_EXPONENT) * self.lr_scale

    @property
    def decay_factor(self) -> float:
        """Factor on decoupled weight decay."""
        return float(self.batch_ratio**LR_EXPONENT)

    def beta2(self, beta2: float) -> float:
        """Return Adam's beta2, given the recipe's."""
        return float(beta2 ** (1 / self.batch_ratio))

    def muon_momentum(self, momentum: float) -> float:
        """Return Muon's momentum, given the recipe's."""
        return min(momentum, MUON_MOMENTUM_MAX) if self.batch_ratio >= SIMILAR_FACTOR else momentum

    def describe(self, *, has_muon: bool, has_adam: bool, scales_decay: bool) -> str:
        """Return the changes that apply to an optimizer with these traits, as a clause for the console."""
        if (self.batch_ratio, self.lr_scale) == (1, 1):
            return "Atoll leaves the optimizer unchanged"
        if self.batch_ratio == 1:
            return f"Atoll multiplies the learning rate by {self.lr_scale:g} (lr-scale)"
        rate = "Muon's learning rate" if self.keeps_adam_rate else "the learning rate"
        text = f"Atoll multiplies {rate} by {self.lr_factor:.2g}"
        if self.lr_scale != 1:
            text += f" (including lr-scale={self.lr_scale:g})"
        if scales_decay:
            text += f" and {'its' if self.keeps_adam_rate else 'the'} decoupled weight decay by {self.decay_factor:.2g}"
        if has_adam:
            text += f", and raises Adam's beta2 to the power of 1/{self.batch_ratio:g}"
        if has_muon and self.batch_ratio >= SIMILAR_FACTOR:
            text += f" (Muon's momentum: at most {MUON_MOMENTUM_MAX:g})"
        return text


UNTRANSLATED = Translation()


def batch_ratio_of(recipe_batch_tokens: int, batch_tokens: float) -> float:
    """Return k, from 1 to its limit. It has two digits, because padding makes a measured batch vary."""
    ratio = recipe_batch_tokens / batch_tokens
    rounded = float(f"{ratio:.2g}")
    return min(max(1.0, rounded), BATCH_RATIO_MAX)
