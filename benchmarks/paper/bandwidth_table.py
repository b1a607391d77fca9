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
        """Steps of the grid by which our rate exceeds the published one."""
        return round(float(np.log(self.ours / self.published)) / STEP_OF_GRID)


def cells() -> list[Cell]:
    """Simulate every cell of the published table."""
    published = table("bandwidth")
    shares = published["compute_utilisation"]
    table_cells = []
    for model, row in published["models"].items():
        network = Network(parameters=float(model.rstrip("B")) * 1e9, layers=row["layers"], step_s=row["step_s"])
        for name, method in methods(network.layers).items():
            ours = needed(network, method, shares)
            table_cells += [Cell(model, name, *values) for values in zip(shares, row[name], ours, strict=True)]
    return table_cells
