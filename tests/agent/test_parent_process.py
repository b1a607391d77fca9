"""An agent ends with its training process, even where the system does not report that end."""

from __future__ import annotations

import os
import subprocess
from types import SimpleNamespace

import pytest

from atoll.agent.process_watch import ProcessWatch


def test_parent__without_pidfd__is_looked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused(pid: int) -> int:
        raise PermissionError

    later: list[object] = []
    ended: list[int] = []
    monkeypatch.setattr(os, "pidfd_open", refused, raising=False)
    monkeypatch.setattr(os, "_exit", ended.append)
    loop = SimpleNamespace(call_later=lambda seconds, poll, pid: later.append(pid))
    watch = ProcessWatch(loop, os.getppid())
    watch.exit_with(os.getppid())
    assert (later, ended) == ([os.getppid()], [])
    watch._parent_pid = 0
    watch._poll(0)
    assert ended == [0]

    watch._may_outlive_parent = True  # after a yield, the agent follows the launcher instead
    for pid in (0, os.getpid(), 2**22 + 1):
        watch.exit_with(pid)
    assert ended == [0, 0]

    with subprocess.Popen(["true"]) as uncollected:
        os.waitid(os.P_PID, uncollected.pid, os.WEXITED | os.WNOWAIT)
        watch.exit_with(uncollected.pid)
    assert ended == [0, 0, 0]
