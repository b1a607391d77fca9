"""Charts for the docs, drawn with matplotlib. It is imported on first use, so printing a table does not need it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from atoll.errors import ConfigError

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WIDTH_INCHES = 8.0


@dataclass(frozen=True, slots=True)
class Curve:
    """A line, and the published points to compare it with."""

    name: str
    xs: Sequence[float]
    ys: Sequence[float]
    points: Sequence[tuple[float, float]] = ()


def percentages(title: str, curves: Sequence[Curve], ticks: Sequence[tuple[float, str]], xlabel: str) -> Figure:
    """Plot percentages over a logarithmic axis, whose ticks are given as (value, label)."""
    figure = new_figure(title, 4.2)
    axes = figure.subplots()
    for curve in curves:
        [line] = axes.plot(curve.xs, curve.ys, label=curve.name)
        xs = [x for x, _ in curve.points]
        ys = [y for _, y in curve.points]
        axes.plot(xs, ys, "o", color=line.get_color(), markerfacecolor="white", markersize=5, clip_on=False)
    axes.set(xscale="log", xlabel=xlabel, ylim=(0, 102))
    axes.set_xticks([value for value, _ in ticks], [label for _, label in ticks])
    axes.minorticks_off()
    axes.yaxis.set_major_formatter("{x:.0f}%")
    axes.grid(alpha=0.3)
    figure.legend(loc="outside right center", frameon=False)
    return figure


def save(figure: Figure, path: Path) -> None:
    """Write a chart in the format of the file's suffix. The same chart always gives the same SVG file.

    Raises:
        ConfigError: The file cannot be written. Print the results first, so that they are not lost.
    """
    import matplotlib

    try:
        with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "atoll"}):
            figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)
    except (OSError, ValueError) as error:
        raise ConfigError(f"picture={str(path)!r} cannot be written: {error}") from None


def new_figure(title: str, height_inches: float) -> Figure:
    """Return an empty figure with the width of the docs' charts."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH_INCHES, height_inches), layout="constrained")
    figure.suptitle(title)
    return figure
