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
    """value, plus or minus `within` at 95%."""

    value: float
    within: float


def student95(free: int) -> float:
    """Student's t at 97.5% for so many degrees of freedom, expanded around the normal law (below 1% off from 7 on).

    Abramowitz and Stegun, 26.7.5.
    """
    z = Z95
    return z + (z**3 + z) / (4 * free) + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * free**2)


def means(samples: Array) -> list[Mean]:
    """Of each column of `samples`, [samples, figures]; at least two rows."""
    count = len(samples)
    within = student95(count - 1) * samples.std(axis=0, ddof=1) / np.sqrt(count)
    return [Mean(float(value), float(near)) for value, near in zip(samples.mean(axis=0), within, strict=True)]


def sampled(draw: Callable[[int], Array], within: float, *, least: int = SAMPLES_MIN) -> list[Mean]:
    """Draw rows of figures, number after number, until the first figure is known to `within`.

    Looked at each time that the samples have doubled, so that stopping at a lucky moment hardly shortens the interval.
    """
    rows = [draw(number) for number in range(max(least, 2))]
    while True:
        found = means(np.array(rows))
        if found[0].within <= within or len(rows) >= SAMPLES_MAX:
            return found
        rows += [draw(number) for number in range(len(rows), 2 * len(rows))]
