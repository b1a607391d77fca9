"""Atoll's two factors on the script's learning rate: a warm-up for late learners, and a raise in short runs.

If N learners divide the epochs, each makes only 1/N of the recipe's steps. Dividing the gradient accumulation gives
some of them back (protocol/recipe.py), and the learning rate makes up for the rest:

    measured N = (sum of speeds)^2 / sum of speeds^2   over the learners that train now
    shortfall  = measured N / divisor                  the recipe's steps per step of the fleet
    power      = max(16 intervals, 192 steps) / steps  between 1/2 and 1
    factor     = min(2, shortfall ^ power) ^ fade      fade falls from 1 to 0 between 256 and 768 steps per learner

A power of 1/2 is Adam's rule for larger batches (arXiv 2205.10287), and the outer momentum adds the rest. A short
run ends before the momentum can do that, so the learning rate has to make up for the whole shortfall.
"""

from __future__ import annotations

from math import sqrt

WARMUP_STEPS = 10
ROUNDS_MIN = 16
"""With fewer rounds, a fleet that lacks steps clearly falls behind the recipe."""
STEPS_MIN = 192
"""With fewer steps, a recipe with a low learning rate can fall behind even at the shortest interval."""
FADE_FROM_STEPS = 256
FADE_TO_STEPS = 768
"""In a long run, the outer momentum makes up for the missing steps, and a raise would harm a tuned recipe."""


def warmup_factor(steps: int, progress_at_join: float) -> float:
    """Return the factor for a fresh optimizer that has made `steps` steps (R45).

    Adam's first steps move every weight by the whole learning rate. At the start of a run, the script's own schedule
    takes care of that.
    """
    return min(1.0, (steps + 1) / WARMUP_STEPS) if progress_at_join else 1.0


def lr_factor(shortfall: float, steps: float, interval: int, most: float) -> float:
    """Return the factor on the learning rate, by the formula at the top of this module.

    Args:
        shortfall: The recipe's steps, divided by `steps`.
        steps: The steps that each learner makes in the whole run.
        interval: The steps between two merges of the same fragment.
        most: The largest allowed factor.
    """
    enough_steps = max(ROUNDS_MIN * interval, STEPS_MIN)
    power = min(1.0, max(0.5, enough_steps / steps))
    full_factor = min(most, max(1.0, shortfall) ** power)
    fade = (FADE_TO_STEPS - steps) / (FADE_TO_STEPS - FADE_FROM_STEPS)
    fade = min(1.0, max(0.0, fade))
    return float(full_factor**fade)


def length_factor(shortfall: float, rounds: float, factor: float) -> float:
    """Estimate how many times longer a run must be to match a cautious recipe, if its learning rate is `factor` higher.

    The result never exceeds the shortfall, because each learner would then make all of the recipe's steps.
    """
    momentum_gain = max(1.0, sqrt(4 * rounds / ROUNDS_MIN))
    return min(shortfall, shortfall / factor / momentum_gain)
