"""How much of its unmerged work a learner keeps when an update arrives (R7).

    late = (unmerged steps - 1) / steps per round
    kept = 1 - 0.25 * rise * fall        rise = late^2 / (late^2 + 0.1^2)        fall = 1 / (1 + (late / 4)^2)

The unmerged steps are those that the update lacks: the steps of the delay, and after a missed slot, also those of the
missed contribution. They began from the old anchor, so they partly repeat what the update brings, and the sum would
overshoot. A few steps repeat little. After many rounds, as in an outage, most of them are new work.

    late    0     0.04   0.2    0.5    1.2    4      40
    kept    1     0.97   0.80   0.76   0.77   0.88   1

The loss depends only weakly on these constants (docs/internals/design-decisions.md).
"""

DROPPED_SHARE_MAX = 0.25
"""Pretraining gains little from dropping more, and fine-tuning at a low learning rate loses."""
RISE_ROUNDS = 0.1
"""Lateness at which the dropped share has risen to half of its maximum."""
FALL_ROUNDS = 4.0
"""Lateness at which it has fallen to half again."""


def kept_share(unmerged_steps: int, round_steps: float) -> float:
    """Return the factor on a learner's unmerged change, between 0.75 and 1.

    Args:
        unmerged_steps: The learner's steps that the update lacks. Even an instant update lacks one.
        round_steps: Its steps in one round, so that slow and fast learners with the same delay in seconds agree.
    """
    late_rounds = max(0, unmerged_steps - 1) / round_steps
    rise = late_rounds**2 / (late_rounds**2 + RISE_ROUNDS**2)
    fall = 1 / (1 + (late_rounds / FALL_ROUNDS) ** 2)
    return 1 - DROPPED_SHARE_MAX * rise * fall
