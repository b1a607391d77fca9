"""A syncer that returns at another IP address, under the same name."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges, sessions

WITH_OWN_HOSTS = ("unshare", "-rm", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh")


def test_a_site__follows_the_name_of_its_syncer__without_a_restart(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    hosts = tmp_path / "hosts"
    log = tmp_path / "site.log"
    hosts.write_text("127.0.0.2 syncer.test\n")
    if subprocess.run(["env", *WITH_OWN_HOSTS, sys.executable, "-V"], cwd=tmp_path, check=False).returncode:
        pytest.skip("needs a mount namespace")
    port = free_port()
    command = ("syncer", "--run", "run", "--steps", "1000000", *FAST, "--address", f"syncer.test:{port}", "--quiet")
    syncer = start_atoll(*command, "--listen", f"127.0.0.2:{port}")
    wait_for((run / "listening.json").exists, "the syncer", of=syncer)
    ticket = (run / "ticket").read_text().strip()
    environ = os.environ | {"ATOLL_JOIN": ticket, "ATOLL_NAME": "a", "no_proxy": "syncer.test"}
    training = [*WITH_OWN_HOSTS, sys.executable, SCRIPT, "--step-s", "0.05"]
    with log.open("w") as errors, subprocess.Popen(training, cwd=tmp_path, env=environ, stderr=errors) as site:
        try:
            wait_for(lambda: merges(run), "a merge")
            hosts.write_text("")
            syncer.kill()
            wait_for(lambda: "offline" in log.read_text(), "the outage")
            merged = len(merges(run))
            syncer = start_atoll(*command, "--listen", f"127.0.0.3:{port}")
            hosts.write_text("127.0.0.3 syncer.test\n")
            wait_for(lambda: len(merges(run)) > merged + 2, "merges at the new address", of=syncer)
        finally:
            site.kill()
    assert sessions(run, "a") == 1
