"""Whether the launcher restarts a script that has given up on its syncer."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.launcher.child import Child
from atoll.launcher.local_run import LocalRun
from atoll.launcher.options import RunOptions
from atoll.launcher.processes import Processes
from atoll.learner.machine.offline import OfflineProgress
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Progress

HOUR_NS = 3600 * 10**9


@pytest.mark.parametrize("timeout_ns", [1, 24 * HOUR_NS])
@pytest.mark.parametrize(("steps", "is_remote", "restarts"), [(8, True, False), (7, True, True), (8, False, True)])
def test_only_a_remote_site_at_the_end__is_not_restarted(
    tmp_path: Path, monkeypatch, timeout_ns: int, steps: int, is_remote: bool, restarts: bool
) -> None:
    offline = OfflineProgress(RunConfig(run_id="r", steps=8, fragments=1, interval=4), wait_ns=timeout_ns)
    offline.receive(Progress(per_step=1 / 8), 0, 0)
    offline.lost(0)
    offline.look(steps, 0)
    reason = offline.gave_up(HOUR_NS) or offline.gave_up(timeout_ns)
    monkeypatch.setattr(Child, "code", 1)
    monkeypatch.setattr(Child, "last_error", lambda _: f"atoll.errors.SyncerLostError: {reason}")
    processes, shown = Processes(run_dir=tmp_path, environ={}), []
    [script], syncer = processes.scripts(["true"], ["a"], 1), None if is_remote else processes.syncer(RunOptions(), 1)
    run = LocalRun(run_dir=tmp_path, scripts=[script], syncer=syncer, shutdown_timeout_s=1, show=shown.append)
    monkeypatch.setattr(run, "_end_orphans", lambda: None)
    run._look_after_script(script)
    assert script.done != restarts
    assert ("may have finished without it" in shown[-1]) == (steps == 8)
