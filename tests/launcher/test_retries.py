"""Sites that outlast a fault of more than three starts, and what ends their retries."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges

NO_DATA = "echo 'ConnectionError: the bucket is down'; exit 1"
RUN = ("--run", "run", "--listen", "127.0.0.1:0", "--steps", "1000000", *FAST)
BREAKS = """
import os, sys
sys.path.append({folder!r})
assert not os.path.exists("fault")
{training}
"""


def wait_for_patience(site: subprocess.Popen[str]) -> None:
    """Return once the site's script has failed three times in a row, and is still restarted."""
    lines = []
    for line in site.stdout:
        if "without a merge" in line:
            return
        lines.append(line)
    pytest.fail("".join(lines))


def test_retries__last_until_a_repair__a_signal__a_revocation__or_the_end(start_atoll, tmp_path: Path, capsys) -> None:
    run = tmp_path / "run"
    training = SCRIPT.read_text().replace("steps += 1", "steps += 1; assert not os.path.exists('fault')")
    (tmp_path / "breaks.py").write_text(BREAKS.format(folder=str(SCRIPT.parent), training=training))
    first = start_atoll("run", *RUN, "breaks.py", "--step-s", "0.05")
    wait_for(lambda: merges(run) and "Merged" in (run / "logs/l1.events").read_text(), "a merge", of=first)
    (tmp_path / "fault").touch()
    sites = {}
    for name in ("signaled", "revoked", "late"):
        main(["ticket", "add", str(run), name])
        ticket = capsys.readouterr().out.strip()
        sites[name] = start_atoll("run", "--run", name, "--", "sh", "-c", NO_DATA, ATOLL_JOIN=ticket)
    wait_for_patience(first)
    merged = len(merges(run))
    (tmp_path / "fault").unlink()
    for site in sites.values():
        wait_for_patience(site)

    sites["signaled"].terminate()
    assert sites["signaled"].wait(60) == 128 + signal.SIGTERM
    main(["ticket", "revoke", str(run), "revoked"])
    assert "was revoked" in sites["revoked"].communicate(timeout=60)[0]
    wait_for(lambda: len(merges(run)) > merged + 2, "merges after the repair", of=first)
    main(["stop", str(run)])
    assert "the run is over" in sites["late"].communicate(timeout=60)[0]
    assert (first.wait(60), sites["revoked"].returncode, sites["late"].returncode) == (0, 1, 1)


@pytest.mark.slow
def test_unreachable_data__in_a_run_that_has_never_trained__is_given_up(start_atoll) -> None:
    process = start_atoll("run", *RUN, "--", "sh", "-c", NO_DATA)
    assert "is not restarted anymore" in process.communicate(timeout=120)[0]


@pytest.mark.slow
def test_two_nodes_and_a_borrowed_machine__retry_until_the_run_ends(start_atoll, tmp_path: Path) -> None:
    """Only one of the nodes lacks its data. The other fails because of that."""
    run = tmp_path / "run"
    first = start_atoll("run", *RUN, str(SCRIPT), "--step-s", "0.05")
    wait_for(lambda: merges(run), "a merge", of=first)
    ticket = (run / "ticket").read_text().strip()
    idle = ("--when-idle", "--idle-test", "true", "--idle-after", "0")
    sites = [start_atoll("run", "--run", "idle", *idle, "--", "sh", "-c", NO_DATA, ATOLL_JOIN=ticket)]
    nodes = {"PET_NNODES": "2", "PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": str(free_port())}
    for rank, script in enumerate(["exit 1", NO_DATA]):
        command = ("run", "--run", f"node{rank}", "--", "sh", "-c", script)
        sites.append(start_atoll(*command, ATOLL_JOIN=ticket, ATOLL_NAME="pair", PET_NODE_RANK=str(rank), **nodes))
    for site in sites:
        wait_for_patience(site)
    main(["stop", str(run)])
    idle_output, *node_outputs = [site.communicate(timeout=60)[0] for site in sites]
    assert "the run is over" in idle_output
    assert "the run is over" in "".join(node_outputs), "the first node to notice ends the other"
