"""Quantities as people write them: 1 Gbit/s, 1.3B, 20 ms."""

from __future__ import annotations

import re
from difflib import get_close_matches
from math import isfinite
from typing import Any

from atoll.errors import ConfigError, nearest, shown

COUNTS = {"": 1.0, "k": 1e3, "M": 1e6, "B": 1e9, "G": 1e9, "T": 1e12}
PREFIXES = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}
BINARY = {"Ki": 2.0**10, "Mi": 2.0**20, "Gi": 2.0**30, "Ti": 2.0**40}
SIZES = {f"{p}B": k for p, k in (PREFIXES | BINARY | {"K": 1e3}).items()} | {p[0]: k for p, k in BINARY.items()}
"""GB is 1e9 bytes and GiB is 2**30. A bare G is 2**30 too, as in Slurm, Docker and systemd."""
RATES = {"bit/s": 1 / 8, "bps": 1 / 8, "B/s": 1.0}
UNITS: dict[str, dict[str, float]] = {
    "count": COUNTS,
    "rate": {f"{p}{unit}": k * factor for p, k in PREFIXES.items() for unit, factor in RATES.items()},
    "size": SIZES,
    "time": {"ms": 1e-3, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86_400.0, "day": 86_400.0,
             "days": 86_400.0, "years": 365 * 86_400.0, "year": 365 * 86_400.0},
}  # fmt: skip
"""Units of each kind with their factors. Rates convert to bytes/s, sizes to bytes, times to seconds."""
EXAMPLES = {"count": "1.3B", "rate": "1 Gbit/s", "size": "80 GB", "time": "30 s"}
INTERVAL_MAX_S = 366 * 86_400.0
AMBIGUOUS = "Bps"
"""Used for both bits and bytes, so the user must be explicit."""
NUMBER = re.compile(r"\s*([+-]?[0-9][0-9_,]*(?:\.[0-9]*)?(?:[eE][+-]?[0-9]+)?|[+-]?\.[0-9]+)\s*(.*?)\s*")


def quantity(value: Any, kind: str, name: str, *, zero: bool = False) -> float:
    """Convert a value from a file or command line to the base unit of `kind`. ConfigError refers to it as `name`.

    zero: whether 0 is allowed. Only counts and 0 need no unit.
    """
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise ConfigError(f"{name}={shown(value)} must be text like {EXAMPLES[kind]!r}")
    found = NUMBER.fullmatch(value if isinstance(value, str) else repr(value))
    if found is None:
        raise ConfigError(f"{name}={shown(value)} must be a number with a unit, like {EXAMPLES[kind]!r}")
    number = float(found[1].replace("_", "").replace(",", ""))
    unit = found[2]
    factor = UNITS[kind].get(unit)
    if factor is None and not (number == 0 and not unit):
        raise ConfigError(f"{name}={shown(value)}: {_remedy(found[1], unit, kind)}")
    result = number * (factor or 0.0)
    if not isfinite(result):
        raise ConfigError(f"{name}={shown(value)} is too large")
    if result < 0 or (result == 0 and not zero):
        raise ConfigError(f"{name}={shown(value)} must be {'0 or more' if zero else 'above 0'}")
    return result


def interval_s(name: str, text: str, *, least_s: float = 1.0) -> float:
    """Convert the time between two actions, such as 10m, to seconds. ConfigError refers to it as `name`."""
    seconds = quantity(text, "time", name, zero=True)
    if not least_s <= seconds <= INTERVAL_MAX_S:
        raise ConfigError(f"{name}={shown(text)} must be from {least_s:g}s to {INTERVAL_MAX_S / 86_400:g}d")
    return seconds


def _remedy(number: str, unit: str, kind: str) -> str:
    units = UNITS[kind]
    if not unit:
        return f"a unit is missing; write it like {EXAMPLES[kind]!r}"
    prefix = unit.removesuffix(AMBIGUOUS)
    if kind == "rate" and unit.endswith(AMBIGUOUS) and prefix in PREFIXES:
        return f"unit {unit!r} can mean bits or bytes; write '{number} {prefix}B/s' or '{number} {prefix}bit/s'"
    alike = [u for u in units if u[:1].lower() == unit[:1].lower() and get_close_matches(unit, [u])]
    return f"unit {unit!r} is not a {kind} unit; {nearest(unit, alike or [u for u in units if u])}"


def format_quantity(value: float, kind: str) -> str:
    """Format a quantity with three digits and a unit. Rates are in bit/s, as links are sold."""
    if kind == "time":
        return _time(value)
    if kind == "rate":
        return f"{_prefixed(value * 8)}bit/s"
    if kind == "size":
        return f"{_prefixed(value)}B"
    number, prefix = _scaled(value)
    return f"{number}{prefix.replace('G', 'B')}"


def _prefixed(value: float) -> str:
    number, prefix = _scaled(value)
    return f"{number} {prefix}"


def _scaled(value: float) -> tuple[str, str]:
    for prefix in ("T", "G", "M", "k"):
        if value >= 0.9995 * PREFIXES[prefix]:
            return f"{value / PREFIXES[prefix]:.3g}", prefix
    return f"{value:.3g}", ""


def _time(value_s: float) -> str:
    for unit, above in (("years", 2.0), ("days", 2.0), ("h", 2.0), ("min", 2.0), ("s", 1.0)):
        if value_s >= above * UNITS["time"][unit]:
            return f"{value_s / UNITS['time'][unit]:.3g} {unit}"
    return f"{value_s * 1e3:.3g} ms"


def duration(seconds: float) -> str:
    """Return `0.4 s`, `12 s`, `4 min 05 s` or `3 h 20 min`."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} min {whole % 60:02d} s"
    return f"{whole // 3600} h {whole % 3600 // 60:02d} min"


def count(number: int, noun: str) -> str:
    """Return `1 learner`, `2 learners`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
