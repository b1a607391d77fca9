"""Quantities as people write them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.common.units import UNITS, format_quantity, quantity
from atoll.errors import ConfigError


@pytest.mark.parametrize(
    ("written", "kind", "value"),
    [
        ("1 Gbit/s", "rate", 125e6),
        ("1Gbps", "rate", 125e6),
        ("8 GB/s", "rate", 8e9),
        ("1.3B", "count", 1.3e9),
        (24, "count", 24),
        ("1_000k", "count", 1e6),
        ("1,500.5 MB", "size", 1500.5e6),
        ("4,194,304", "count", 4194304),
        ("1e9", "count", 1e9),
        ("80 GB", "size", 80e9),
        ("1 GiB", "size", 2**30),
        ("8G", "size", 8 * 2**30),
        ("20KB", "size", 20e3),
        ("20 ms", "time", 0.02),
        ("1 year", "time", 365 * 86_400),
        ("  .5 h ", "time", 1800),
    ],
)
def test_what_is_understood(written: object, kind: str, value: float) -> None:
    assert quantity(written, kind, "x") == pytest.approx(value)


@pytest.mark.parametrize(
    ("written", "kind", "message"),
    [
        ("8 GBps", "rate", "unit 'GBps' can mean bits or bytes; write '8 GB/s' or '8 Gbit/s'"),
        ("1 Gbits/s", "rate", "did you mean 'Gbit/s'?"),
        ("1 GB", "rate", "unit 'GB' is not a rate unit"),
        ("0 bit/s", "rate", "must be above 0"),
        ("-1 GB/s", "rate", "must be above 0"),
        (5, "rate", "a unit is missing; write it like '1 Gbit/s'"),
        ("20", "time", "a unit is missing"),
        ("fast", "rate", "must be a number with a unit"),
        (True, "count", "must be text like"),
        ([1], "count", "must be text like"),
        ("1e400", "count", "is too large"),
        ("1,5B", "count", "write a decimal fraction with a point"),
        ("0,500 h", "time", "write a decimal fraction with a point"),
        ("2,25 GB", "size", "write a decimal fraction with a point"),
        ("", "count", "must be a number"),
    ],
)
def test_what_is_refused(written: object, kind: str, message: str) -> None:
    with pytest.raises(ConfigError) as error:
        quantity(written, kind, "sites.x.link")
    assert message in str(error.value)
    assert str(error.value).startswith("sites.x.link=")


@given(st.sampled_from(["rate", "size", "count", "time"]), st.floats(1e-3, 1e14))
def test_what_is_spoken_is_understood(kind: str, value: float) -> None:
    """To the three digits that are said."""
    said = format_quantity(value, kind)
    assert quantity(said, kind, "x") == pytest.approx(value, rel=0.006)


def test_every_unit_is_spoken_of_its_kind() -> None:
    assert all(worth > 0 for units in UNITS.values() for worth in units.values())
