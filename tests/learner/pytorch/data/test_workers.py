"""The workers of a DataLoader, when SIGTERM reaches all processes of a job."""

from __future__ import annotations

import signal

from torch.utils.data._utils import signal_handling

from atoll.learner.pytorch.data.workers import protect_workers

SCRIPT = """
import os, signal, subprocess, torch
from atoll.learner.pytorch.data.workers import protect_workers
protect_workers()
os.setpgid(0, 0)
batches = iter(torch.utils.data.DataLoader(range(999), num_workers=1))
next(batches)
signal.signal(signal.SIGTERM, signal.SIG_IGN)
subprocess.run(["sh", "-c", "kill -TERM 0"])
for _ in range(20):
    last = next(batches)
print("last row:", int(last))
"""


def test_workers__outlive_the_signal__but_end_with_their_script(start_python) -> None:
    script = start_python("-c", SCRIPT)
    output, _ = script.communicate(timeout=120)
    assert (script.returncode, output) == (0, "last row: 20\n")


def test_on_macos__workers_stay_as_they_are(monkeypatch) -> None:
    monkeypatch.delattr(signal, "sigwaitinfo")
    before = signal_handling._set_worker_signal_handlers
    protect_workers.__wrapped__()
    assert signal_handling._set_worker_signal_handlers is before
