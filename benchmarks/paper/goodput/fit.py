"""Fits the stall after a failure to the published rows for data-parallel and M=2, and to no others.

With failures at rate r, a learner stalls for `down` after each and for `up` whenever repaired slices come back,
every `repair` at most. Events during a stall are free, so it works 1 / (1 + r*down + c*up) of the time, with
c = (1 - exp(-r*repair)) / repair. `benchmarks.paper.goodput.failures.Failures` has the result as its defaults.

    python -m benchmarks.paper.goodput.fit
"""

from __future__ import annotations

import argparse
from itertools import product

import numpy as np

from benchmarks.paper.goodput.compare import learners_of
from benchmarks.paper.goodput.failures import YEAR_S
from benchmarks.paper.published import table

ELASTIC = ("data-parallel-elastic", "decoupled-2")


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    published = table("goodput")
    chips = np.array(published["chips"], float)
    rates = np.concatenate([chips / learners_of(row) for row in ELASTIC]) / YEAR_S
    published_goodput = np.concatenate([published["rows"][row] for row in ELASTIC])
    fits = []
    for down_s, up_s, repair_s in product(range(8, 29), range(30), (30, 60, 120, 300, 600)):
        returns = (1 - np.exp(-rates * repair_s)) / repair_s
        goodput = 100 / (1 + rates * down_s + returns * up_s)
        fits.append((float(np.sqrt(np.mean((goodput - published_goodput) ** 2))), down_s, up_s, repair_s))
    for error, down_s, up_s, repair_s in sorted(fits)[:3]:
        print(f"elastic: down {down_s} s, up {up_s} s, repair {repair_s} s: {error:.2f} points off on average (rms)")
    restarted_goodput = np.array(published["rows"]["data-parallel"])
    errors = [
        (float(np.sqrt(np.mean((100 / (1 + chips / YEAR_S * s) - restarted_goodput) ** 2))), s) for s in range(40, 120)
    ]
    error, restart_s = min(errors)
    print(f"not elastic: restart {restart_s} s: {error:.2f} points off")


if __name__ == "__main__":
    main()
