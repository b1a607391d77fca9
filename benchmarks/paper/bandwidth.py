"""Computes the link rate that each training method needs."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import isinf
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from atoll.cli.tables import table
from atoll.common.options import option
from atoll.common.units import format_quantity, quantity
from atoll.errors import ConfigError
from atoll.protocol.config import STEPS_MAX, check_between
from benchmarks import charts
from benchmarks.cli import as_json, run_module
from benchmarks.paper import bandwidth_model as sim
from benchmarks.paper import bandwidth_table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

SHARES = (0.5, 0.8, 0.9, 0.95, 0.99)
TOLERANCE_STEPS = 1
"""Largest difference from a published figure that counts as a match, in steps of the grid."""
GBIT = 1e9 / 8


@dataclass(frozen=True, kw_only=True)
class Bandwidth:
    """Simulate compute and transfers layer by layer, and say from which rate on a job computes 50 to 99% of its time.

    --table compares it with the published figures.
    """

    parameters: str = option("Size of the model.", "10B")
    layers: int = 48
    step: str = option("Length of a training step at a site, without any exchange.", "0.8 s")
    interval: int = option("H of decoupled: steps in which the whole model is sent once.", 24)
    bits: float = option("Bits per value on the wire, for decoupled.", 16)
    link: str = option("Compare the methods on a link of this rate.", "")
    table: bool = option("The published table beside ours.", False)
    picture: Path | None = option(
        "With --table: share of the time that computes over the link's rate, for 10B parameters, as .svg or .png."
    )
    json: bool = option("One JSON object.", False)


def bandwidth(options: Bandwidth) -> int:
    """Print the results, and return the exit status."""
    if options.table:
        cells = bandwidth_table.cells()
        print(as_json({"cells": cells}) if options.json else "\n".join(_comparison_lines(cells)))
        if options.picture is not None:
            charts.save(_picture(cells), options.picture)
        return 0
    if options.picture is not None:
        raise ConfigError("picture needs --table: it shows the published points")
    check_between("interval", options.interval, 1, STEPS_MAX)
    if not 0 < options.bits <= 64:
        raise ConfigError(f"bits={options.bits:g} must be above 0 and at most 64")
    network = sim.Network(
        parameters=quantity(options.parameters, "count", "parameters"),
        layers=options.layers,
        step_s=quantity(options.step, "time", "step"),
    )
    results = _simulate(options, network)
    print(as_json(results) if options.json else _text(options, network, results))
    return 0


def _simulate(options: Bandwidth, network: sim.Network) -> dict[str, Any]:
    link = quantity(options.link, "rate", "link") / GBIT if options.link else None
    steady = sim.steady_gbit_per_s(network, options.interval, options.bits)
    results: dict[str, Any] = {"shares": SHARES, "gbit_per_s": {}, "decoupled_gbit_per_s": steady, "at_link": {}}
    for name, method in sim.methods(network.layers).items():
        results["gbit_per_s"][name] = sim.needed(network, method, SHARES)
        if link is not None:
            results["at_link"][name] = float(sim.utilization(network, method, np.array([link]))[0])
    if link is not None:
        results["decoupled_arrives"] = min(1.0, link / steady)
    return results


def _text(options: Bandwidth, network: sim.Network, results: dict[str, Any]) -> str:
    link_header = [f"at {options.link}"] if options.link else []
    rows = [["Gbit/s for a share of the time that computes", *(f"{share:.0%}" for share in SHARES), *link_header]]
    for name, rates in results["gbit_per_s"].items():
        link_cell = [f"{results['at_link'][name]:.1%}"] if link_header else []
        rows.append([name, *("more than 1000" if isinf(rate) else f"{rate:.1f}" for rate in rates), *link_cell])
    steady = results["decoupled_gbit_per_s"]
    lines = [
        table(rows),
        f"decoupled computes all the time, whatever the link carries. With H={options.interval} it sends "
        f"{steady:.3g} Gbit/s each way, evenly.",
        "Of a thinner link at most that share of the work arrives in time; the rest comes later.",
    ]
    if link_header:
        lines.append(f"At {options.link}: at most {results['decoupled_arrives']:.0%}.")
    size = format_quantity(network.parameters, "count")
    return "\n".join([f"{size} parameters, {network.layers} layers, steps of {options.step}", *lines])


def _comparison_lines(cells: list[bandwidth_table.Cell]) -> Iterator[str]:
    yield table(_rows(cells))
    close = sum(abs(cell.steps) <= TOLERANCE_STEPS for cell in cells)
    equal = sum(cell.steps == 0 for cell in cells)
    above = sum(cell.steps == 1 for cell in cells)
    yield (
        f"{close} of {len(cells)} cells are within one step of the published grid (a factor of 1.21): {equal} equal, "
        f"{above} one step above."
    )
    for cell in cells:
        if abs(cell.steps) > TOLERANCE_STEPS:
            yield (
                f"not: {cell.model} {cell.method} at {cell.share:.0%}: ours {cell.ours:.1f}, published "
                f"{cell.published:g} Gbit/s, {cell.steps:+d} steps"
            )


def _picture(cells: list[bandwidth_table.Cell]) -> Figure:
    curves = []
    network = sim.Network(parameters=1e10, layers=48, step_s=0.8)
    for name, method in sim.methods(network.layers).items():
        shares = 100 * sim.utilization(network, method, sim.GRID)
        points = [(cell.published, 100 * cell.share) for cell in cells if (cell.model, cell.method) == ("10B", name)]
        curves.append(charts.Curve(name, list(sim.GRID), list(shares), points))
    ticks = [(0.1, "0.1"), (1.0, "1"), (10.0, "10"), (100.0, "100"), (1000.0, "1000")]
    title = "Share of the time that computes, 10B parameters; circles: published"
    return charts.percentages(title, curves, ticks, "Gbit/s between two sites")


def _rows(cells: list[bandwidth_table.Cell]) -> Iterator[list[str]]:
    yield ["Gbit/s: ours (published)", *(f"{share:.0%}" for share in SHARES)]
    for start in range(0, len(cells), len(SHARES)):
        row = cells[start : start + len(SHARES)]
        yield [f"{row[0].model} {row[0].method}", *(f"{cell.ours:.1f} ({cell.published:g})" for cell in row)]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return run_module("benchmarks.paper.bandwidth", Bandwidth, bandwidth, argv)


if __name__ == "__main__":
    sys.exit(main())
