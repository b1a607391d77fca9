"""docs/internals/wire-format.md shows the messages as their classes describe them. Arrays must name their fields."""

from __future__ import annotations

from typing import Any, get_args, get_type_hints

import pytest

from atoll.protocol.versions import PROTOCOL_VERSION
from tests.support.paths import ROOT
from tests.support.wire.samples import EXAMPLES

PAGE = (ROOT / "docs/internals/wire-format.md").read_text("utf-8")


def arrays_in(hint: Any) -> set[type]:
    """The arrays that a value of this type may hold, itself included."""
    inner = get_type_hints(hint).values() if hasattr(hint, "__annotations__") else get_args(hint)
    found = {hint} if hasattr(hint, "_fields") else set()
    return found.union(*map(arrays_in, inner))


@pytest.mark.parametrize(
    "array", sorted(set().union(*(arrays_in(type(each)) for each in EXAMPLES)), key=str), ids=lambda kind: kind.__name__
)
def test_every_array__names_its_fields_in_order(array: Any) -> None:
    assert " ".join(array.__doc__.split()).startswith(f"[{', '.join(array._fields)}]")


def test_page__is_of_this_protocol() -> None:
    assert f"This is protocol {PROTOCOL_VERSION}." in PAGE
