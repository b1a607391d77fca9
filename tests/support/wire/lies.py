"""Well-formed messages in which fields have extreme values."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import msgspec

from atoll.protocol import messages as core
from atoll.protocol.reasons import Reason, ReasonCode

EXTREMES: dict[type, tuple[Any, ...]] = {
    bool: (False, True),
    int: (0, 1, 10**6, 2**40, 2**53, 2**63 - 1),
    float: (0.0, 5e-324, 1e-9, 1e18, sys.float_info.max, -1.0, -sys.float_info.max),
    str: ("", "x" * 32, "[/é{}%s" * 285),
    bytes: (b"", b"\xff" * 16, b"\xff" * 100_000),
    list: ([],),
}
PAIRS = ([0, 10**6], [10**6, 0])
"""Extremes of a pair of numbers, such as a version, that a comparison of tuples may overlook."""
TIMINGS = core.Timings((("apply", 1000),), 1000, 1000, 1000)
TOKENS = 100
"""Tokens in each step of an honest learner."""


class Lie(NamedTuple):
    """An extreme value at a path of keys and indices, in the messages of one kind."""

    kind: str
    path: tuple[str | int, ...]
    value: Any

    def __repr__(self) -> str:
        return f"{self.kind}.{'.'.join(map(str, self.path))}={self.value!r:.30}"


def lies_about(message: Any) -> Iterator[Lie]:
    """Yield every extreme value for every field of a message."""

    def below(value: Any, path: tuple[str | int, ...]) -> Iterator[Lie]:
        is_pair = isinstance(value, list) and list(map(type, value)) == [int, int]
        extremes = EXTREMES.get(type(value), ()) + (PAIRS if is_pair else ())
        yield from (Lie(type(message).__name__, path, extreme) for extreme in extremes)
        if isinstance(value, dict | list):
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                yield from below(item, (*path, key))

    return below(_plain(message), ())


def encode(message: Any, lies: Iterable[Lie]) -> bytes:
    """Encode a message with those of the lies that are about its kind.

    A lie about the counters applies to every kind, or the contradiction alone would get its sender evicted.
    """
    body = _plain(message)
    # The deepest path goes first, because another lie may empty the list that it leads through.
    for lie in sorted(lies, key=lambda lie: -len(lie.path)):
        if lie.kind == type(message).__name__ or (lie.path[0] == "counters" and "counters" in body):
            parent = body
            for key in lie.path[:-1]:
                parent = parent and parent[key]
            if parent:  # A Request has only an upload or a download.
                parent[lie.path[-1]] = lie.value
    return msgspec.msgpack.encode(body)


def _plain(message: Any) -> Any:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message))


def counters(steps: int, fragments: int, *, private: bool = False) -> core.Counters:
    zeros = (0,) * fragments
    return core.Counters(steps, steps * TOKENS, steps * 250.0, zeros, zeros, private, float(private))


def report(counted: core.Counters) -> core.Report:
    """Return a plausible report in which no field is empty."""
    link = core.LinkSpeed(10**8, 10**8, 10**6)
    return core.Report(counted, TIMINGS, 1, (("lr", 0.1),), link, counted.steps / 100)


def leave(counted: core.Counters) -> core.Leave:
    return core.Leave(Reason(ReasonCode.LEFT, "done"), counted, TIMINGS)
