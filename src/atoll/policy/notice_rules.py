"""When something is worth a notice, and what a notice recommends."""

from atoll.protocol.reasons import ReasonCode

LOST_SHARE_MIN = 0.01
"""Smallest share of lost work that causes a notice. Sessions lose a little at the end of any run."""
HARMFUL_OUTAGE_SHARE = 0.01
"""Share of the run from which an outage is an alert, and from which the sum of shorter ones stays in the summary."""
SKIPS_REMEDY = (
    "if its gradients overflow, use bf16 or check its GPUs; otherwise check the tokens that it passes to step()"
)


def is_power_of_two(count: int) -> bool:
    """Return whether `count` is 1, 2, 4, 8 and so on. A repeated event causes a notice only at these counts."""
    return count > 0 and count.bit_count() == 1


def fault_text(name: str, fault: str, similarity: float, expected: float | None, length: float, excluded: bool) -> str:
    """Describe a learner's persistent fault, with its likely causes and what the syncer does about it."""
    if fault == "length":
        return (
            f"learner {name} changes the model {length:.1f} times as much as the other sites do; check that it "
            "has their learning rate, schedule, optimizer and batch size"
        )
    evidence = f"similarity {similarity:.2f}"
    if expected is not None:
        evidence += f", expected {expected:.2f}"
    if excluded:
        effect = "is not merged until it agrees again (`atoll set RUN exclusion=off` merges it anyway)"
    else:
        effect = "may harm the model"
    remedy = ReasonCode.DISAGREES.remedy
    return f"learner {name} disagrees with the other sites ({evidence}), and its work {effect}; {remedy}"
