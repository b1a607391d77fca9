"""When something is worth a notice, and what a notice recommends."""

from __future__ import annotations

from collections.abc import Sequence

from atoll.protocol.reasons import ReasonCode

LOST_SHARE_MIN = 0.01
"""Smallest share of lost work that causes a notice. Sessions lose a little at the end of any run."""
FROZEN_DISTANCE = 0.1
"""The same weights in fp16 and in bf16 differ by less than 0.03, other ones by about 1."""


def is_power_of_two(count: int) -> bool:
    """Whether a repeated event is worth a notice: at the first time and whenever their number has doubled."""
    return count > 0 and count & (count - 1) == 0


def other_weights(one: Sequence[float], other: Sequence[float]) -> bool:
    """Whether the frozen parameters of two learners differ by more than rounding, given their `Report.frozen`.

    The first value identifies the parameters in use; learners that use different ones cannot be compared. Pairs of a
    signature and its tolerance for quantization follow.
    """
    pairs = zip(one[1::2], one[2::2], other[1::2], other[2::2], strict=False)
    return one[:1] == other[:1] and any(abs(a - b) > FROZEN_DISTANCE + u + v for a, u, b, v in pairs)


def fault_text(name: str, fault: str, similarity: float, expected: float | None, length: float, excluded: bool) -> str:
    """Describe a learner's persistent fault, with its likely causes and what the syncer does about it."""
    if fault == "length":
        return (
            f"learner {name} changes the model {length:.1f} times as much as the other sites do; check that it "
            "has their learning rate, schedule, optimizer and batch size"
        )
    figures = f"similarity {similarity:.2f}" + ("" if expected is None else f", expected {expected:.2f}")
    action = "is not merged until it agrees again (`atoll set RUN exclusion=off` merges it anyway)"
    return (
        f"learner {name} disagrees with the other sites ({figures}), and its work "
        f"{action if excluded else 'may harm the model'}; {ReasonCode.DISAGREES.remedy}"
    )
