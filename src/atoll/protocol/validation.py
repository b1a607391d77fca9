"""Checks a decoded message for what its types cannot express (`common/limits.py` has the rest).

Integers are between 0 and 2^63 - 1, floats are finite, and strings are one printable line. Fragments exist, and values
per fragment are complete.
"""

from __future__ import annotations

from dataclasses import is_dataclass, replace
from functools import cache
from math import isfinite
from typing import Any, get_args, get_type_hints

from atoll.common.limits import ONE_PER_FRAGMENT, FragmentIndex
from atoll.errors import AtollError

NUMBER_MAX = 2**63 - 1
TEXT_LENGTH_MAX = 2000


class WireError(AtollError):
    """The other side sent something that the protocol does not allow."""


def check(value: Any, fragments: int = 0, name: str = "value") -> None:
    """Raise WireError if anything in `value` is invalid. fragments: number of the run's fragments; 0: unknown."""
    if isinstance(value, int):
        if not 0 <= value <= NUMBER_MAX:
            raise WireError(f"{name}={value} must be between 0 and {NUMBER_MAX}")
    elif isinstance(value, float):
        if not isfinite(value):
            raise WireError(f"{name}={value} must be finite")
    elif isinstance(value, str):
        if not value.isprintable():
            raise WireError(f"{name}={value[:80]!r} must be one printable line")
    elif fields := _fields(value.__class__):
        for field, hint in fields.items():
            _check_field(getattr(value, field), fragments, field, hint)
    elif isinstance(value, tuple | dict):
        for item in value.items() if isinstance(value, dict) else value:
            check(item, fragments, name)


def _check_field(value: Any, fragments: int, name: str, hint: Any) -> None:
    if hint is str and len(value) > TEXT_LENGTH_MAX:
        raise WireError(f"{name} has {len(value)} characters; at most {TEXT_LENGTH_MAX} are allowed")
    if hint is FragmentIndex and 0 < fragments <= value:
        raise WireError(f"{name}={value} must be between 0 and {fragments - 1}")
    if type(value) is tuple and fragments and len(value) not in (0, fragments) and ONE_PER_FRAGMENT in get_args(hint):
        raise WireError(f"{name} has {len(value)} entries; the run has {fragments} fragments")
    check(value, fragments, name)


@cache
def _fields(kind: type) -> dict[str, Any]:
    """Return the type of each field of a dataclass or NamedTuple; nothing for other classes."""
    return get_type_hints(kind, include_extras=True) if is_dataclass(kind) or hasattr(kind, "_fields") else {}


def one_line(text: str) -> str:
    """Return `text` as one printable line that passes the checks, so that this side never breaks its own rules."""
    line = " ".join(text.split())
    line = "".join(char if char.isprintable() else "?" for char in line)
    return line[:TEXT_LENGTH_MAX]


def tidy(message: Any) -> Any:
    """Return `message` with each of its texts on one line."""
    texts = {name: getattr(message, name) for name, hint in _fields(message.__class__).items() if hint is str}
    return replace(message, **{name: one_line(text) for name, text in texts.items()}) if texts else message
