"""Values of every type that travels, drawn from the limits of that type."""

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
    """All that may come of this type in a run of `fragments` fragments."""
    mark = Meta()
    if get_origin(hint) is Annotated:
        hint, mark = get_args(hint)
    origin = get_origin(hint)
    if origin in (Union, UnionType):
        return st.one_of([values_of(one, fragments) for one in get_args(hint)])
    if origin is Literal:
        return st.sampled_from(get_args(hint))
    if origin is dict:
        keys, values = (values_of(one, fragments) for one in get_args(hint))
        return st.dictionaries(keys, values, max_size=ENTRIES_MAX)
    if origin is tuple:
        return _tuples(get_args(hint), mark, fragments)
    if is_dataclass(hint) or hasattr(hint, "_fields"):
        hints = get_type_hints(hint, include_extras=True)
        return st.builds(hint, **{name: values_of(one, fragments) for name, one in hints.items()})
    return _plain(hint, mark, fragments)


def _tuples(hints: tuple[Any, ...], mark: Meta, fragments: int) -> st.SearchStrategy[Any]:
    if hints[-1] is not ...:
        return st.tuples(*[values_of(one, fragments) for one in hints])
    entries = values_of(hints[0], fragments)
    if mark == ONE_PER_FRAGMENT:
        return st.just(()) | st.tuples(*[entries] * fragments)
    assert mark.max_length, f"a tuple of {hints[0]} has no limit"
    return st.lists(entries, max_size=min(mark.max_length, ENTRIES_MAX)).map(tuple)


def _plain(hint: Any, mark: Meta, fragments: int) -> st.SearchStrategy[Any]:
    if hint is str and mark.pattern:
        return st.from_regex(mark.pattern, fullmatch=True)
    if isinstance(hint, type) and issubclass(hint, Enum):
        return st.sampled_from(hint)
    length = min(mark.max_length or TEXT_LENGTH_MAX, LENGTH_MAX)
    highest = fragments - 1 if mark.title == "fragment" else mark.le or NUMBER_MAX
    strategies: dict[Any, st.SearchStrategy[Any]] = {
        bool: st.booleans(),
        NoneType: st.none(),
        int: st.integers(mark.ge or 0, highest),
        float: st.floats(mark.ge, mark.le, allow_nan=False, allow_infinity=False),
        str: st.text(LETTERS, max_size=length).map(lambda text: " ".join(text.split())),
        bytes: st.binary(max_size=length),
        memoryview: st.binary(max_size=length).map(memoryview),
    }
    return strategies[hint]
