"""An agent ends with its training process, even where the system does not report that end."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from atoll.agent.driver import AgentDriver


def test_parent__without_pidfd__is_looked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(pid: int) -> int:
        raise PermissionError

    later: list[object] = []
    ended: list[int] = []
    monkeypatch.setattr(os, "pidfd_open", refused, raising=False)
    monkeypatch.setattr(os, "_exit", ended.append)
    agent = AgentDriver.__new__(AgentDriver)
    agent._loop = SimpleNamespace(call_later=lambda seconds, look, pid: later.append(pid))  # type: ignore[assignment]
    agent._parent_pid = os.getppid()
    agent._pidfd = -1
    agent._detached = False
    agent._end_with(os.getppid())
    assert (later, ended) == ([os.getppid()], [])
    agent._parent_pid = 0
    agent._look_for_parent(0)
    assert ended == [0]

    agent._detached = True  # after a yield, the agent follows the launcher instead
    for pid in (0, os.getpid(), 2**22 + 1):
        agent._end_with(pid)
    assert ended == [0, 0]
