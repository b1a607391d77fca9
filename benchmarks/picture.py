"""SVG charts for the docs.

They stand in the docs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from html import escape
from math import log10
from pathlib import Path

from atoll.errors import ConfigError

WIDTH, HEIGHT = 720, 400
LEFT, RIGHT, TOP, BOTTOM = 52, 16, 44, 46
GAP = 13.0
"""Between two names at the end of their curves."""
NAMES = 178
ROW = 26
"""Height of a named value."""
LETTER = 7
"""Width of a letter, about."""
COLOURS = ("#4895ef", "#f4a261", "#2a9d8f", "#b56fd8", "#e63946", "#8d99ae")
STYLE = """text{font-family:system-ui,sans-serif;font-size:13px;fill:#24292f}.grid{stroke:#d0d7de;stroke-width:1}
.point{fill:#fff;stroke-width:2}.title{font-weight:600}path{fill:none;stroke-width:2.5}
@media(prefers-color-scheme:dark){text{fill:#e6edf3}.grid{stroke:#30363d}.point{fill:#0d1117}}"""


@dataclass(frozen=True, slots=True)
class Curve:
    """What was simulated, and what is published at some of its places."""

    name: str
    xs: Sequence[float]
    ys: Sequence[float]
    points: Sequence[tuple[float, float]] = ()


@dataclass(frozen=True, slots=True)
class Dot:
    """A value, and how far it differs between repetitions."""

    name: str
    value: float
    deviation: float = 0.0


def write(path: Path, picture: str) -> None:
    """ConfigError where it cannot be written. Call it after the figures are printed: it must not cost them."""
    try:
        path.write_text(picture, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"picture={str(path)!r} cannot be written: {error.strerror}") from None


def draw(title: str, curves: Sequence[Curve], ticks: Sequence[tuple[float, str]], what: str, most: int = 100) -> str:
    """Percent, from 0 to `most`, over a logarithmic axis. ticks: (value, label) of that axis; what: its name."""
    low, high = log10(ticks[0][0]), log10(ticks[-1][0])
    wide = WIDTH - LEFT - RIGHT - NAMES

    def x(value: float) -> float:
        return LEFT + wide * (log10(value) - low) / (high - low)

    def y(value: float) -> float:
        return TOP + (HEIGHT - TOP - BOTTOM) * (1 - value / most)

    parts = head(title, HEIGHT, LEFT)
    for share in range(0, most + 1, max(1, most // 5)):
        parts.append(f'<line class="grid" x1="{LEFT}" x2="{LEFT + wide}" y1="{y(share):.1f}" y2="{y(share):.1f}"/>')
        parts.append(f'<text x="{LEFT - 8}" y="{y(share) + 4:.1f}" text-anchor="end">{share}%</text>')
    for value, label in ticks:
        parts.append(f'<text x="{x(value):.1f}" y="{HEIGHT - BOTTOM + 20}" text-anchor="middle">{escape(label)}</text>')
    parts.append(f'<text x="{LEFT + wide / 2}" y="{HEIGHT - 8}" text-anchor="middle">{escape(what)}</text>')
    for colour, curve in zip(COLOURS, curves, strict=False):
        places = " L".join(f"{x(a):.1f} {y(b):.1f}" for a, b in zip(curve.xs, curve.ys, strict=True))
        parts.append(f'<path d="M{places}" stroke="{colour}"/>')
        parts += [f'<circle class="point" cx="{x(a):.1f}" cy="{y(b):.1f}" r="4" stroke="{colour}"/>'
                  for a, b in curve.points]  # fmt: skip
    names = label_heights([y(curve.ys[-1]) for curve in curves], HEIGHT - BOTTOM)
    for colour, curve, at in zip(COLOURS, curves, names, strict=False):
        parts.append(f'<text x="{LEFT + wide + 10}" y="{at + 4:.1f}" style="fill:{colour}">{escape(curve.name)}</text>')
    return "\n".join([*parts, "</svg>\n"])


def dots(title: str, rows: Sequence[Dot]) -> str:
    """One below the other, on an axis that begins near the smallest."""
    low = min(row.value - row.deviation for row in rows)
    high = max(row.value + row.deviation for row in rows)
    left = RIGHT + 14 + LETTER * max(len(row.name) for row in rows)
    wide, height = WIDTH - left - LEFT, TOP + ROW * len(rows) + 12

    def x(value: float) -> float:
        return left + wide * (value - low) / (high - low or 1)

    parts = head(title, height, RIGHT)
    for number, row in enumerate(rows):
        y, colour = TOP + ROW * (number + 0.5), COLOURS[0]
        low_x, high_x = x(row.value - row.deviation), x(row.value + row.deviation)
        parts += [
            f'<line class="grid" x1="{left}" x2="{left + wide}" y1="{y}" y2="{y}"/>',
            f'<text x="{left - 14}" y="{y + 4}" text-anchor="end">{escape(row.name)}</text>',
            f'<path d="M{low_x:.1f} {y} H{high_x:.1f}" stroke="{colour}"/>',
            f'<circle class="point" cx="{x(row.value):.1f}" cy="{y}" r="4" stroke="{colour}"/>',
            f'<text x="{left + wide + 12}" y="{y + 4}">{row.value:.2f}</text>',
        ]
    return "\n".join([*parts, "</svg>\n"])


def head(title: str, height: int, left: int) -> list[str]:
    """The opening tag, the style and the title of a chart."""
    return [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img">',
        f"<title>{escape(title)}</title><style>{STYLE}</style>",
        f'<text x="{left}" y="20" class="title">{escape(title)}</text>',
    ]


def label_heights(wanted: list[float], bottom: float) -> Iterator[float]:
    """Heights of labels that do not overlap, each as near to its curve's end as those above it allow."""
    order = sorted(range(len(wanted)), key=wanted.__getitem__)
    placed, last = {}, 0.0
    for index in order:
        last = placed[index] = max(wanted[index], last + GAP + 3)
    over = max(0.0, last - bottom)
    yield from (placed[index] - over for index in range(len(wanted)))
