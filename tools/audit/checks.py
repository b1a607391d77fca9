"""How the audit reports a difference."""

import math
from typing import Any


class DiffersError(Exception):
    """A recomputed value differs from the recorded one."""


class NotAuditableError(Exception):
    """The run lacks what an audit needs."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise DiffersError(message)


def require_close(recounted: Any, recorded: Any, what: str) -> None:
    """Require two values to be equal, apart from the rounding of floats."""
    if recounted == recorded:
        return
    are_numbers = isinstance(recounted, int | float) and recorded is not None
    is_close = are_numbers and math.isclose(recounted, recorded, rel_tol=1e-9, abs_tol=1e-9)
    require(is_close, f"{what} recounted {recounted}, recorded {recorded}")


def compare(recounted: dict[str, Any], recorded: dict[str, Any], where: str = "summary") -> None:
    """Require every figure of a nested dictionary to be recorded with the same value."""
    for name, value in recounted.items():
        require(name in recorded, f"{where} lacks {name}")
        if isinstance(value, dict):
            compare(value, recorded[name], f"{where}.{name}")
        else:
            require_close(value, recorded[name], f"{where}.{name}")
