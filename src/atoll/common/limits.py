"""Limits as marks on types: `Annotated[int, UpTo(7)]`.

The marks are plain data that `protocol/validation.py` enforces. Types without a mark have default limits: integers from
0 to 2^63 - 1, finite floats, and strings of one printable line. Tuples of variable length must have a mark.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, TypeVar

T = TypeVar("T")
NAME_PATTERN = r"[A-Za-z0-9._-]{1,64}"
SITE_PATTERN = r"[a-z0-9][a-z0-9._-]{0,31}"
SITE_RULE = "1 to 32 lowercase letters, digits, '.', '_' or '-' (first a letter or digit)"
HASH_PATTERN = r"([0-9a-f]{32})?"
METRIC_PATTERN, METRIC_RULE = r"[A-Za-z0-9._/-]{1,64}", "1 to 64 letters, digits, '.', '_', '/' or '-'"


@dataclass(frozen=True, slots=True)
class UpTo:
    """Largest value of an integer."""

    highest: int


@dataclass(frozen=True, slots=True)
class Longest:
    """Largest length of a string, of bytes, or of a tuple."""

    length: int


@dataclass(frozen=True, slots=True)
class Matching:
    """A string that must match this pattern completely. what: the pattern in words."""

    pattern: str
    what: str


@dataclass(frozen=True, slots=True)
class OfFragments:
    """For an integer: the index of one of the run's P fragments. For a tuple: P entries, or none."""


COUNT_MAX = 2**53
"""Largest number of tokens or steps: above it, floats are not exact. No run gets there."""

Count = Annotated[int, UpTo(COUNT_MAX)]
Word = Annotated[str, Longest(32)]
Name = Annotated[str, Matching(NAME_PATTERN, "1 to 64 letters, digits, '.', '_' or '-'")]
"""Name of a run."""
LearnerName = Annotated[
    str, Matching(f"{NAME_PATTERN}(@{SITE_PATTERN})?", "1 to 64 letters, digits, '.', '_' or '-', and optionally @SITE")
]
MetricName = Annotated[str, Matching(METRIC_PATTERN, METRIC_RULE)]
Hash = Annotated[str, Matching(HASH_PATTERN, "32 hex digits")]
"""A hash; empty if unknown."""
Hashes = Annotated[str, Matching(r"(?:[0-9a-f]{32})*", "32 hex digits for each range")]
"""Digests of all ranges in one shard's part, concatenated."""
FragmentIndex = Annotated[int, OfFragments()]
PerFragment = Annotated[tuple[T, ...], OfFragments()]
