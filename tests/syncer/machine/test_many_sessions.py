"""A thousand learners come and go, and the syncer's memory does not grow."""

from __future__ import annotations

import dataclasses
from collections import deque
from typing import Any

import pytest

from atoll.protocol.messages import Leave, Timings
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape import records
from atoll.syncer.machine.events import StreamClosed
from atoll.syncer.machine.learners import members
from atoll.syncer.machine.lifecycle.checkpoints import KEPT
from tests.support.syncer_bench import MS, Bench, S

SESSIONS = 1000
CONTAINERS = (list, tuple, set, frozenset, dict, deque)


def sizes(root: Any) -> dict[str, int]:
    """Path -> length of everything that the machine holds, found by walking its attributes."""
    found: dict[str, int] = {}
    seen: set[int] = set()

    def walk(thing: Any, path: str) -> None:
        if id(thing) in seen or path.count(".") > 12:
            return
        seen.add(id(thing))
        if path.endswith(".committed.checkpoints"):  # they share a varying number of objects
            found[path] = max(len(thing), KEPT)
        elif isinstance(thing, CONTAINERS):
            found[path] = found.get(path, 0) + len(thing)
            for inner in [*thing.values(), *thing.keys()] if isinstance(thing, dict) else list(thing):
                walk(inner, f"{path}[]")
        elif type(thing).__module__.startswith("atoll."):
            names = getattr(thing, "__dict__", None) or {
                f.name: None for f in (dataclasses.fields(thing) if dataclasses.is_dataclass(thing) else ())
            }
            for name in names:
                walk(getattr(thing, name, None), f"{path}.{name}")

    walk(root, "core")
    return found


def one_session(bench: Bench, name: str, how: str) -> None:
    """It joins, something of it is merged, and something is on its way when it ends."""
    bench.join(name)
    slot = bench.core.slots.reached + 1
    first = bench.announce(name, 1, slot, steps=2, anchor=bench.core.fragments.version(slot % 2))
    bench.arrive(name, first)
    bench.report(name, 2)
    bench.pass_ns(100 * MS)
    if how == "leaves":
        bench.receive_from(name, Leave(Reason(ReasonCode.LEFT), bench.counters(2), Timings()))
    elif how == "breaks":
        bench.report(name, 1)  # counters run backwards
    bench.feed(StreamClosed(bench.streams[name]))
    if how == "dies":
        bench.pass_ns(10 * S)


@pytest.mark.parametrize("how", ["leaves", "dies", "breaks"])
@pytest.mark.parametrize("names", [7, 1, SESSIONS])
@pytest.mark.slow
def test_thousand_sessions__leave_nothing_in_the_machine(names: int, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(members, "NAMES_MAX", 20)
    bench = Bench(steps=10**6, liveness_timeout_ns=5 * S, learners_max=20)
    bench.join("stays")
    marks = []
    merged = 0
    for index in range(SESSIONS):
        one_session(bench, f"n{index % names}", how)
        bench.beat("stays", 0)
        merged += sum(any(end.merged) for end in bench.written(records.SessionEndLine))
        bench.actions.clear()
        if index in (SESSIONS // 2, SESSIONS - 1):
            marks.append(sizes(bench.core))
    middle, last = marks
    grown = {path: (middle.get(path, 0), size) for path, size in last.items() if size > 1.2 * middle.get(path, 0) + 8}
    assert not grown
    assert merged > SESSIONS / 2, "it was work that was merged"


@pytest.mark.slow
def test_thousands_of_slots__leave_nothing_in_the_machine() -> None:
    bench = Bench(steps=10**6, liveness_timeout_ns=5 * S)
    marks = []
    bench.join("a")
    for slot in range(1, 3001):
        bench.now_ns += 100 * MS
        seq = (slot + 1) // 2
        version = bench.core.fragments.version(slot % 2)
        bench.arrive("a", bench.announce("a", seq, slot, steps=2 * slot, anchor=version))
        bench.report("a", 2 * slot)
        bench.actions.clear()
        bench.sent.clear()
        if slot in (1500, 3000):
            marks.append(sizes(bench.core))
    assert bench.core.slots.closed == 3000
    assert marks[0] == marks[1]


def test_sizes__sees_what_grows() -> None:
    bench = Bench()
    before = sizes(bench.core)
    bench.join("a")
    after = sizes(bench.core)
    assert sum(after.values()) > sum(before.values())
