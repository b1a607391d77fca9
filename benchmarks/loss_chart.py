"""SVG chart of held-out loss over tokens."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape

from benchmarks.picture import BOTTOM, COLOURS, LEFT, NAMES, RIGHT, TOP, WIDTH, Curve, head, label_heights

PANEL, PANEL_TITLE = 210, 30
HIDDEN = 0.25
"""Share of the tokens left out at the start, where the loss falls so fast that differences would look flat later."""
PLOT_WIDTH = WIDTH - LEFT - RIGHT - NAMES


@dataclass(frozen=True, slots=True)
class Axis:
    """Maps values from `low` to `high` to positions from `start` to `stop`."""

    low: float
    high: float
    start: float
    stop: float

    def __call__(self, value: float) -> float:
        """Position of a value."""
        return self.start + (self.stop - self.start) * (value - self.low) / (self.high - self.low)

    def ticks(self) -> list[float]:
        """Two to five round values."""
        span = self.high - self.low
        power = 10.0 ** math.floor(math.log10(span))
        step = next(power * part for part in (0.2, 0.5, 1, 2) if span / (power * part) <= 5)
        return [step * number for number in range(math.ceil(self.low / step), math.floor(self.high / step) + 1)]


def draw(title: str, panels: Mapping[str, Sequence[Curve]]) -> str:
    """Panels below each other, each with its own range of losses. A curve has the same color in all of them."""
    colors = dict(zip(sorted({curve.name for panel in panels.values() for curve in panel}), COLOURS, strict=False))
    tokens = max((x for panel in panels.values() for curve in panel for x in curve.xs), default=1.0)
    x = Axis(HIDDEN * tokens, tokens, LEFT, LEFT + PLOT_WIDTH)
    height = TOP + PANEL * len(panels) + BOTTOM
    parts = head(title, height, LEFT)
    for number, (name, panel) in enumerate(panels.items()):
        top = TOP + PANEL * number
        parts.append(f'<text x="{LEFT}" y="{top + PANEL_TITLE - 8}">{escape(name)}</text>')
        parts += _panel(x, top + PANEL_TITLE, top + PANEL, [_shown(curve, x.low) for curve in panel], colors)
    for tick in x.ticks():
        parts.append(f'<text x="{x(tick):.1f}" y="{height - BOTTOM + 20}" text-anchor="middle">{_count(tick)}</text>')
    parts.append(f'<text x="{LEFT + PLOT_WIDTH / 2}" y="{height - 6}" text-anchor="middle">tokens</text>')
    return "\n".join([*parts, "</svg>\n"])


def _shown(curve: Curve, start: float) -> Curve:
    """The part of a curve from `start` on."""
    points = [(x, y) for x, y in zip(curve.xs, curve.ys, strict=True) if x >= start]
    return Curve(curve.name, [x for x, _ in points], [y for _, y in points])


def _panel(x: Axis, top: float, bottom: float, curves: Sequence[Curve], colors: Mapping[str, str]) -> Iterator[str]:
    """Grid and curves, each with its last value and name."""
    curves = [curve for curve in curves if curve.ys]
    losses = [loss for curve in curves for loss in curve.ys]
    if not losses:
        return
    margin = 0.05 * (max(losses) - min(losses)) or 0.01
    y = Axis(min(losses) - margin, max(losses) + margin, bottom, top)
    for tick in y.ticks():
        yield f'<line class="grid" x1="{LEFT}" x2="{LEFT + PLOT_WIDTH}" y1="{y(tick):.1f}" y2="{y(tick):.1f}"/>'
        yield f'<text x="{LEFT - 8}" y="{y(tick) + 4:.1f}" text-anchor="end">{tick:.2f}</text>'
    heights = label_heights([y(curve.ys[-1]) for curve in curves], bottom)
    for curve, label in zip(curves, heights, strict=True):
        points = " L".join(f"{x(a):.1f} {y(b):.1f}" for a, b in zip(curve.xs, curve.ys, strict=True))
        text = escape(f"{curve.ys[-1]:.3f} {curve.name}")
        yield f'<path d="M{points}" stroke="{colors[curve.name]}"/>'
        yield f'<text x="{LEFT + PLOT_WIDTH + 10}" y="{label + 4:.1f}" style="fill:{colors[curve.name]}">{text}</text>'


def _count(tokens: float) -> str:
    """`1.5M`, `20k`."""
    unit, name = (1e6, "M") if tokens >= 1e6 else (1e3, "k")
    return f"{tokens / unit:.3g}{name}"
