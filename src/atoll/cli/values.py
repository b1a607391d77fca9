"""Parses the values on a command line: numbers such as 4M, durations such as 2m, and paths."""

import math
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from pathlib import Path
from typing import Any

import click

from atoll.common.files.bucket import location_of
from atoll.common.options import dashed
from atoll.common.units import COUNTS, NUMBER, THOUSANDS, check_point, quantity
from atoll.errors import check_local


def parse_number(text: str) -> float:
    """Parse a number such as 0.5, 3e-4 or 4M. Raises ValueError."""
    if text.count(",") == 1:  # 1,500 may be a decimal fraction.
        raise ValueError(f"{text!r} is ambiguous")
    with suppress(ValueError):
        return float(text)
    return float(_parse_exactly(text))


def parse_whole_number(text: str) -> int:
    """Parse a whole number such as 500, 1e6, 1,000,000 or 1.5M. Raises ValueError, or ConfigError for 1.000."""
    check_point(repr(text), text.strip())
    number = _parse_exactly(text)
    if number != number.to_integral_value():
        raise ValueError(f"{text!r} has a fraction")
    return int(number)


def _parse_exactly(text: str) -> Decimal:
    """Parse a number with an optional suffix. In floating point, 4.1M would not be a whole number."""
    match = NUMBER.fullmatch(text)
    if match is None or match[2] not in COUNTS:
        raise ValueError(f"{text!r} is not a number")
    digits, suffix = match.groups()
    if THOUSANDS.fullmatch(digits):
        digits = digits.replace(",", "")
    magnitude = float(digits)
    if not math.isfinite(magnitude):
        raise ValueError(f"{text!r} is too large")
    if magnitude == 0:
        return Decimal(0)  # The exponent may be too long for a Decimal.
    return Decimal(digits) * int(COUNTS[suffix])


class NumberType(click.ParamType[float]):
    """A number that `parse` accepts. `expected` describes it in an error."""

    def __init__(self, name: str, parse: Callable[[str], float], expected: str) -> None:
        self.name = name
        self._parse = parse
        self._expected = expected

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            return self._parse(str(value))
        except ValueError:
            self.fail(f"{value!r:.60} is not {self._expected}.", param, ctx)


class SecondsType(click.ParamType[float]):
    """A number of seconds, or a duration with a unit such as 2m."""

    name = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        with suppress(ValueError):
            return parse_number(str(value))
        return quantity(value, "time", _spelling_of(param), zero=True)


class LocalPathType(click.Path):
    """A path on this machine, which the shell completes. `Path` would turn a URL into a folder named `s3:`."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if param is not None and self.type is Path:
            check_local(_spelling_of(param), value)
        return super().convert(value, param, ctx)


class LocationType(click.Path):
    """A directory or a bucket."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        is_completing = ctx is not None and ctx.resilient_parsing
        if is_completing or not isinstance(value, str):
            return value
        return location_of(value)


def _spelling_of(param: click.Parameter | None) -> str:
    return "value" if param is None else dashed(param.opts[0])
