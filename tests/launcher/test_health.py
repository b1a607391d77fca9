"""A real syncer reports refused sites, a frozen worker and a loss spike, in its status and to probes."""

from __future__ import annotations

import re
import shlex
import urllib.error
import urllib.request
from pathlib import Path

import pytest

import atoll
from atoll.cli.main import main
from atoll.errors import JoinError
from atoll.monitor.analysis.status import status
from atoll.monitor.remote import run_watch
from atoll.monitor.remote.options_query import query_options
from atoll.monitor.view.reader import fold_run
from atoll.storage.tape.records import CheckpointLine
from atoll.syncer.machine.lifecycle.checkpoints import KEPT
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.joining import small_model
from tests.support.launched_runs import FAST, SCRIPT, merges, workers_of
from tests.support.real_runs import lines_of


def get(url: str) -> str:
    try:
        answer = urllib.request.urlopen(url, timeout=60)
    except urllib.error.HTTPError as error:
        answer = error
    with answer:
        return answer.read().decode()


def test_refused_sites_and_a_frozen_worker(start, start_atoll, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = tmp_path / "run"
    metrics = f"127.0.0.1:{free_port()}"
    settings = "--steps", "1000000", "--set", "shards=2", "--syncer-cores", "1", *FAST
    syncer = start_atoll(
        "syncer", "--run", "run", "--quiet", "--listen", "127.0.0.1:0", "--metrics", metrics, *settings
    )
    start("learner", {"ATOLL_JOIN": str(run)}, address=None, name="a", step_s=0.05)
    wait_for(lambda: merges(run), "a merge", of=syncer)

    def wait_for_warning(text: str) -> None:
        wait_for(lambda: text in " ".join(status(fold_run(run)).warnings), text, of=syncer)

    monkeypatch.setenv("ATOLL_JOIN", str(run))
    with pytest.raises(JoinError):
        atoll.join(*small_model(), name="other", timeout_s=60.0)
    wait_for_warning("learner other was refused")
    monkeypatch.setattr(run_watch, "PROTOCOL_VERSION", 1)
    assert query_options(str(run), 60.0).refusal is not None
    wait_for_warning(f"a learner was refused: the learner has Atoll {atoll.__version__} (protocol 1)")

    [worker] = workers_of(syncer.pid)
    worker.suspend()
    try:
        wait_for_warning("shard 0 does not respond")
        wait_for(lambda: "frozen" in get(f"http://{metrics}/readyz"), "the probe fails")
        assert 'atoll_problems{kind="syncer"' in get(f"http://{metrics}/metrics")
    finally:
        worker.resume()
    wait_for(lambda: get(f"http://{metrics}/readyz") == "ok\n", "the probe succeeds")


@pytest.mark.slow
def test_a_loss_spike__ends_with_the_rollback_that_its_alert_names(start_atoll, tmp_path: Path) -> None:
    run = tmp_path / "run"
    spike = tmp_path / "spike"
    script = str(SCRIPT), "--step-s", "0.02", "--spike", str(spike)
    process = start_atoll("run", "--run", "run", "--steps", "1000000", *FAST, *script)
    wait_for(lambda: len(merges(run)) > 40, "the first merges", of=process)
    spike.touch()
    wait_for(lambda: "spiked" in status(fold_run(run)).headline, "the alert", of=process)
    [remedy] = re.findall(r"`atoll (rollback .*?)`", " ".join(status(fold_run(run)).warnings))
    saved = len(lines_of(run, CheckpointLine))
    wait_for(lambda: len(lines_of(run, CheckpointLine)) > saved + 2 * KEPT, "newer checkpoints", of=process)
    assert main(["pause", str(run)]) == 0
    spike.unlink()
    assert main(shlex.split(remedy.replace("RUN", str(run)))) == 0
    assert main(["resume", str(run)]) == 0
    merged = len(merges(run))
    wait_for(lambda: len(merges(run)) > merged + 20, "more merges", of=process)
    assert main(["stop", str(run)]) == 0
    output = process.communicate(timeout=120)[0]
    assert "warning: the training loss of l1 spiked" in output
    assert "spiked" not in (run / "summary.json").read_text()
