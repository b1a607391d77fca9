"""Faulty sites in a real run with shards: named, excluded or shortened, merged again on request, and audited."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.storage.tape.records import FleetLine, SimilarityLine, SlotLine
from atoll.testing.waiting import wait_for
from tests.support.paths import SCRIPTS
from tests.support.real_runs import lines_of
from tests.support.tapes import audit

SCRIPT = SCRIPTS / "faulty_site.py"


@pytest.mark.slow
def test_faulty_sites__in_a_real_run(tmp_path: Path, capsys) -> None:
    run = tmp_path / "run"
    log = tmp_path / "log"
    options = "--learners 5 --set quorum=5 --steps 100000 --set interval=8 --set fragments=1"
    options += " --set merge=orthogonalize --set shards=2 --set mixed-hyperparameters=on --keep-contributions --plain"
    command = [sys.executable, "-m", "atoll", "run", "--run", str(run), *options.split(), str(SCRIPT)]

    def faults() -> dict[str, str]:
        lines = lines_of(run, SimilarityLine) if (run / "tape").exists() else []
        return {line.session.name: line.fault for line in lines if line.fault}

    def newest_merge() -> dict[str, float]:
        return {each.id.session.name: each.clip for each in lines_of(run, SlotLine)[-1].merged}

    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out) as launcher:
        try:
            wait_for(lambda: faults() == {"l3": "direction", "l4": "length"}, "both faults", of=launcher)
            wait_for(lambda: lines_of(run, FleetLine)[-1].excluded == ("l3",), "the exclusion", of=launcher)
            wait_for(lambda: newest_merge().get("l4", 1) < 0.5 and "l3" not in newest_merge(), "a merge", of=launcher)
            assert main(["set", str(run), "exclusion=maybe"]) == 2
            assert main(["set", str(run), "exclusion=off"]) == 0
            assert capsys.readouterr().out.endswith("on: exclusion=off\n")
            wait_for(lambda: "l3" in newest_merge(), "l3 in a merge", of=launcher)
            assert main(["stop", str(run)]) == 0
            assert launcher.wait(60) == 0, log.read_text()
        finally:
            launcher.kill()
    assert "learner l3 disagrees" in (run / "logs" / "l3.log").read_text()
    assert "0 bands were skipped" in audit(run)
