"""The published bandwidth table beside ours."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from benchmarks.paper.bandwidth_model import STEP_OF_GRID, Network, methods, needed
from benchmarks.paper.published import table


@dataclass(frozen=True, slots=True)
class Cell:
    """One figure of the published table, in Gbit/s."""

    model: str
    method: str
    share: float
    published: float
    ours: float

    @property
    def steps(self) -> int:
        """How many steps of the grid ours is above the published value."""
        return round(float(np.log(self.ours / self.published)) / STEP_OF_GRID)


def cells() -> list[Cell]:
    """The whole published table."""
    published = table("bandwidth")
    shares = published["compute_utilisation"]
    found = []
    for model, row in published["models"].items():
        network = Network(parameters=float(model.rstrip("B")) * 1e9, layers=row["layers"], step_s=row["step_s"])
        for name, method in methods(network.layers).items():
            ours = needed(network, method, shares)
            found += [Cell(model, name, *three) for three in zip(shares, row[name], ours, strict=True)]
    return found
