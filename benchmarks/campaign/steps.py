"""Counts tokens and repeated documents from the sites' own logs, independently of Atoll's counts."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from benchmarks.campaign.records import Repeats

KILL_WINDOW_S = 120.0
"""A repeat counts as the cost of a kill only if the killed site read the document within this time before."""


class Step(NamedTuple):
    time_s: float
    tokens: int
    documents: list[str]
    killed_at_s: float = math.inf
    """When the job that made this step was killed."""


def read_steps(log: Path, killed_at_s: float) -> list[Step]:
    """Return the steps of one job, without a last line that a kill has cut off."""
    *lines, _ = log.read_text().split("\n")
    return [Step(**json.loads(line), killed_at_s=killed_at_s) for line in lines]


def count_repeats(steps: Iterable[Step]) -> Repeats:
    """Count the documents of these steps, and those that an earlier one of them had too."""
    last_read: dict[str, Step] = {}
    documents = 0
    after_kills = 0
    for step in sorted(steps):
        for document in step.documents:
            documents += 1
            earlier = last_read.get(document)
            if earlier is not None and earlier.killed_at_s < min(step.time_s, earlier.time_s + KILL_WINDOW_S):
                after_kills += 1
            last_read[document] = step
    return Repeats(documents, after_kills, others=documents - len(last_read) - after_kills)
