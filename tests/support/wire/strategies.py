"""Hypothesis strategies for every type on the wire, within the limits of that type."""

from __future__ import annotations

from dataclasses import is_dataclass
from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

from hypothesis import strategies as st
from msgspec import Meta

from atoll.common.limits import ONE_PER_FRAGMENT
from atoll.protocol.validation import NUMBER_MAX, TEXT_LENGTH_MAX

ENTRIES_MAX = 4
LENGTH_MAX = 60
LETTERS = st.characters(categories=["L", "N", "P", "Zs"], exclude_characters="\u1680").filter(str.isprintable)


def values_of(hint: Any, fragments: int) -> st.SearchStrategy[Any]:
    """Return a strategy for all valid values of a type, in a run with this many fragments."""
    limits = Meta()
    if get_origin(hint) is Annotated:
        hint, limits = get_args(hint)
    origin = get_origin(hint)
    if origin in (Union, UnionType):
        return st.one_of([values_of(inner_hint, fragments) for inner_hint in get_args(hint)])
    if origin is Literal:
        return st.sampled_from(get_args(hint))
    if origin is dict:
        keys, values = (values_of(inner_hint, fragments) for inner_hint in get_args(hint))
        return st.dictionaries(keys, values, max_size=ENTRIES_MAX)
    if origin is tuple:
        return _tuples(get_args(hint), limits, fragments)
    if is_dataclass(hint) or hasattr(hint, "_fields"):
        hints = get_type_hints(hint, include_extras=True)
        return st.builds(hint, **{name: values_of(inner_hint, fragments) for name, inner_hint in hints.items()})
    return _plain(hint, limits, fragments)


def _tuples(hints: tuple[Any, ...], limits: Meta, fragments: int) -> st.SearchStrategy[Any]:
    if hints[-1] is not ...:
        return st.tuples(*[values_of(inner_hint, fragments) for inner_hint in hints])
    entries = values_of(hints[0], fragments)
    if limits == ONE_PER_FRAGMENT:
        return st.just(()) | st.tuples(*[entries] * fragments)
    assert limits.max_length, f"a tuple of {hints[0]} has no limit"
    return st.lists(entries, max_size=min(limits.max_length, ENTRIES_MAX)).map(tuple)


def _plain(hint: Any, limits: Meta, fragments: int) -> st.SearchStrategy[Any]:
    if hint is str and limits.pattern:
        return st.from_regex(limits.pattern, fullmatch=True)
    if isinstance(hint, type) and issubclass(hint, Enum):
        return st.sampled_from(hint)
    length = min(limits.max_length or TEXT_LENGTH_MAX, LENGTH_MAX)
    highest = fragments - 1 if limits.title == "fragment" else limits.le or NUMBER_MAX
    strategies: dict[Any, st.SearchStrategy[Any]] = {
        bool: st.booleans(),
        NoneType: st.none(),
        int: st.integers(limits.ge or 0, highest),
        float: st.floats(limits.ge, limits.le, allow_nan=False, allow_infinity=False),
        str: st.text(LETTERS, max_size=length).map(lambda text: " ".join(text.split())),
        bytes: st.binary(max_size=length),
        memoryview: st.binary(max_size=length).map(memoryview),
    }
    return strategies[hint]
