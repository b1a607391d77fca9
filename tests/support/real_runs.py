"""Settings and checks for runs with a real syncer and real learners."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc
import pytest
import torch

import atoll
from atoll.errors import JoinError
from atoll.network.endpoint import Endpoint
from atoll.protocol.channel import BULK_OPTIONS
from atoll.protocol.messages import Version
from atoll.storage.tape import records
from atoll.storage.tape.files import read_tape

SECOND_NS = 1_000_000_000
FAST = {"heartbeat_interval_ns": SECOND_NS // 10, "liveness_timeout_ns": SECOND_NS, "interval": 4, "overlap": 1}


def address_of(syncer: Any) -> str:
    return f"127.0.0.1:{syncer.expect('listening')['port']}"


def lines_of(run: Path, kind: type) -> list[Any]:
    return [entry.record for entry in read_tape(run / "tape") if isinstance(entry.record, kind)]


def assert_counts_add_up(run: Path) -> None:
    """Assert that each session's tokens were all merged, overwritten or lost."""
    for end in lines_of(run, records.SessionEndLine):
        rows = zip(end.merged, end.overwritten, end.lost, strict=True)
        assert all(sum(row) == end.tokens for row in rows)


def merged_slots(run: Path) -> list[records.SlotLine]:
    return [line for line in lines_of(run, records.SlotLine) if line.merged]


def assert_nothing_counts_twice(run: Path) -> None:
    """Assert that each fragment's versions are consecutive, and that no contribution is merged twice."""
    newest: dict[int, Version] = {}
    seen = set()
    for line in lines_of(run, records.SlotLine | records.RecoveredLine | records.ReopenedLine):
        if isinstance(line, records.ReopenedLine):
            newest.clear()
            continue
        if isinstance(line, records.RecoveredLine):
            newest[line.fragment] = line.continues.version
            continue
        base = newest.get(line.fragment)
        newest[line.fragment] = line.version
        if not line.merged:
            continue
        assert base in (None, line.base)
        assert line.version.n == line.base.n + 1
        ids = {work.id for work in line.merged}
        assert not ids & seen
        seen |= ids


def join_error(address: str, timeout_s: float) -> str:
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(JoinError) as caught:
        atoll.join(model, optimizer, address=address, name="a", timeout_s=timeout_s)
    return str(caught.value)


def first_answer(endpoint: Endpoint, method: str, message: bytes) -> bytes | grpc.StatusCode:
    with endpoint.blocking_channel(BULK_OPTIONS) as channel:
        try:
            return next(channel.unary_stream(f"/atoll.{method}")(message, metadata=endpoint.metadata, timeout=60))
        except grpc.RpcError as error:
            return error.code()
