"""A site of two nodes that share no folder. Each runs torchrun under its own `atoll run`."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from tests.ports import free_port
from tests.waiting import wait_for

SCRIPT = Path(__file__).parent.parent / "scripts/two_nodes.py"
MERGED_STEPS = 60


@pytest.mark.slow
def test_a_site__survives_more_crashes_than_a_broken_script_may_have(start_atoll, tmp_path: Path) -> None:
    syncer = start_atoll("syncer", "--run", "run", "--listen", "127.0.0.1:0", "--steps", "1000000", "--interval", "8")
    assert any("ATOLL_JOIN=" in line for line in syncer.stdout)
    ticket, port, nodes = (tmp_path / "run/ticket").read_text().strip(), free_port(), []
    for node in "01":
        (tmp_path / node).mkdir()
        torchrun = f"-m torch.distributed.run --nnodes 2 --node-rank {node} --master-port {port}"
        command = "env", "--chdir", str(tmp_path / node), sys.executable, *torchrun.split(), str(SCRIPT)
        environ = {"ATOLL_JOIN": ticket, "ATOLL_NAME": "paris", "ATOLL_MACHINE": node}
        nodes.append(start_atoll("run", "--run", str(tmp_path / node / "site"), "--", *command, **environ))
    killed: list[str] = []

    def new_steps(node: int) -> list[str]:
        file = tmp_path / f"{node}/steps"
        return [pid for pid in (file.read_text().split("\n")[:-1] if file.exists() else ()) if pid not in killed]

    for _ in range(3):
        wait_for(lambda: len(new_steps(0)) > MERGED_STEPS, "merged steps", of=nodes[1])
        killed.append(new_steps(0)[0])
        os.kill(int(killed[-1]), signal.SIGKILL)
    wait_for(lambda: len(new_steps(0)) > MERGED_STEPS, "the third restart", of=nodes[1])
    assert start_atoll("stop", "run").wait(90) == 0
    for node in nodes:
        output = node.communicate(timeout=90)[0]
        assert (node.returncode, "the run is over" in output) == (0, True), output
