"""docs/internals/wire-format.md is enough: a peer that knows nothing else takes part in a real run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from atoll.protocol.messages import SessionId
from atoll.storage.directory.operator_requests import ask_to_stop
from atoll.storage.tape import records
from atoll.storage.tape.files import read_tape
from tests.support.paths import SCRIPTS
from tests.support.processes.child import Start

PEER = SCRIPTS / "wire_peer.py"
SETTINGS = {"steps": 100_000, "interval": 4, "fragments": 1, "learners": 1, "payload": "fp32"}
LIMIT_S = 90.0
LINES_MAX = 60


def test_peer__without_atoll__hands_in_work_that_is_merged(start: Start, tmp_path: Path) -> None:
    code = [line for line in PEER.read_text().splitlines() if line.strip()]
    assert len(code) <= LINES_MAX
    assert not [line for line in code if "import" in line and "atoll" in line]
    syncer = start("syncer", settings=SETTINGS)
    command = [sys.executable, str(PEER), "127.0.0.1", str(syncer.expect("listening")["port"])]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    ask_to_stop(tmp_path / "run")
    assert syncer.wait() == 0
    tape = [entry.record for entry in read_tape(tmp_path / "run" / "tape")]
    slots = [line for line in tape if isinstance(line, records.SlotLine) and line.merged]
    assert [len(line.merged) for line in slots] == [1]
    [end] = [line for line in tape if isinstance(line, records.SessionEndLine)]
    assert end.session == SessionId("peer", 2**32 + 1)
    assert end.merged[0] >= 400
