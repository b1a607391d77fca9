"""Prints the published gaps to synchronous training by model size, and the availability at which decoupling wins.

    python -m benchmarks.speedup.published

Gaps: arXiv 2503.09799, tables 4 and 5: AdamW, a round every 30 steps, 20 tokens per parameter, each method at its own
best batch and rates. The slope of the loss: Chinchilla's law (arXiv 2203.15556) at 20 tokens per parameter.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator

LEARNERS = (2, 4, 8)
GAPS: dict[str, tuple[float, tuple[float | None, ...]]] = {
    "90M": (90e6, (0.005, 0.015, 0.031)),
    "1.3B": (1.3e9, (0.002, 0.005, 0.013)),
    "10B": (10e9, (-0.002, 0.003, None)),
}
"""Parameters, and the gap with 2, 4 and 8 learners."""
TOKENS_PER_PARAMETER = 20
FLOOR = 1.69
SIZE_TERM = (406.4, 0.34)
TOKENS_TERM = (410.7, 0.28)


def slope(parameters: float) -> float:
    """Return -dlnL/dlnD, the percentage by which 1% more tokens reduce the loss."""
    by_size: float = SIZE_TERM[0] / parameters ** SIZE_TERM[1]
    by_tokens: float = TOKENS_TERM[0] / (TOKENS_PER_PARAMETER * parameters) ** TOKENS_TERM[1]
    return TOKENS_TERM[1] * by_tokens / (FLOOR + by_size + by_tokens)


def break_even(gap: float, learners: int, falls: float) -> float:
    """Return the availability of one learner below which decoupled training is ahead at equal time.

    A synchronous job runs while all M are there, a^M of the time; decoupled learners train a of it each. So they see
    a^(1-M) times the tokens, which takes a^((M-1) falls) off the loss; this is where it makes up for the gap.
    """
    return float(min(1.0, (1 + gap) ** (-1 / ((learners - 1) * falls))))


def table() -> Iterator[str]:
    """Yield the lines of the table in Markdown."""
    yield f"| parameters | {' | '.join(f'gap, M = {m}' for m in LEARNERS)} | break-even uptime |"
    yield "|---|---|---|---|---|"
    for name, (parameters, gaps) in GAPS.items():
        cells = ["-" if gap is None else f"{100 * gap:+.1f}%" for gap in gaps]
        gap = gaps[LEARNERS.index(4)]
        assert gap is not None
        yield f"| {name} | {' | '.join(cells)} | {100 * break_even(gap, 4, slope(parameters)):.0f}% |"


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    print("\n".join(table()))
