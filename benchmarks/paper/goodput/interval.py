"""Means with confidence intervals."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

Array = np.ndarray[Any, Any]
Z95 = 1.959964
SAMPLES_MIN = 8
SAMPLES_MAX = 4096


@dataclass(frozen=True, slots=True)
class Mean:
    """A mean, and the half-width of its 95% confidence interval."""

    value: float
    within: float


def student95(degrees: int) -> float:
    """Approximate Student's t at 97.5%. The error is below 1% for 7 or more degrees of freedom.

    Abramowitz and Stegun, 26.7.5.
    """
    z = Z95
    return z + (z**3 + z) / (4 * degrees) + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * degrees**2)


def means(samples: Array) -> list[Mean]:
    """Return the mean of each column of `samples` [samples, figures], which needs at least two rows."""
    count = len(samples)
    within = student95(count - 1) * samples.std(axis=0, ddof=1) / np.sqrt(count)
    return [
        Mean(float(value), float(half_width)) for value, half_width in zip(samples.mean(axis=0), within, strict=True)
    ]


def sampled(draw: Callable[[int], Array], within: float, *, least: int = SAMPLES_MIN) -> list[Mean]:
    """Draw samples until the first figure is precise to `within`, and return the means.

    Checks only after each doubling of the samples, so that stopping at a lucky moment hardly shortens the interval.
    """
    rows = [draw(number) for number in range(max(least, 2))]
    while True:
        estimates = means(np.array(rows))
        if estimates[0].within <= within or len(rows) >= SAMPLES_MAX:
            return estimates
        rows += [draw(number) for number in range(len(rows), 2 * len(rows))]
