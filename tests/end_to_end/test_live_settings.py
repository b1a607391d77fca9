"""`atoll set` with a real syncer that is killed afterwards: the change holds, and the audit passes."""

from __future__ import annotations

import pytest

from atoll.cli.main import main
from atoll.storage.directory.operator_requests import REQUEST_FILE, pending_request
from atoll.storage.tape import records
from atoll.testing.waiting import wait_for
from tests.support.real_runs import FAST, lines_of, merged_slots
from tests.support.tapes import audit


@pytest.mark.slow
def test_set__a_live_run__outlives_its_syncer__and_its_merges_are_audited(start, tmp_path, capsys) -> None:
    settings = {**FAST, "steps": 1200, "learners": 1, "fragments": 4}
    run = tmp_path / "run"
    syncer = start("syncer", settings=settings)
    port = syncer.expect("listening")["port"]
    learner = start("learner", address=f"127.0.0.1:{port}", name="a")
    wait_for(lambda: (run / "tape").exists() and len(merged_slots(run)) >= 4, "4 slots", of=syncer.popen)
    assert main(["set", str(run), "outer-lr=0.25", "outer-momentum=0"]) == 0
    assert capsys.readouterr().out.endswith("on: outer-lr=0.25, outer-momentum=0.0\n")
    assert main(["set", str(run), "outer-lr=0.25"]) == 2
    assert "outer-lr=0.25 is already in effect" in capsys.readouterr().err
    wait_for(lambda: not (run / REQUEST_FILE).exists(), "its removal")  # or the next syncer would answer it again
    syncer.kill()
    syncer = start("syncer", settings=settings, port=port, resume=True)
    learner.expect("done")
    assert (learner.wait(), syncer.wait()) == (0, 0)
    [line] = lines_of(run, records.SettingsLine)
    assert {each.slot < line.slot for each in merged_slots(run)} == {True, False}
    audit(run)
    assert main(["set", str(run), "outer-lr=0.5"]) == 0
    assert lines_of(run, records.SettingsLine)[-1].changes == (("outer_lr", 0.5),)
    audit(run)


def test_request__that_nobody_can_read__is_removed(tmp_path) -> None:
    (tmp_path / REQUEST_FILE).write_text('{"name": "x", "changes": {"outer_lr": "much"}}')
    assert pending_request(tmp_path) is None
    assert not (tmp_path / REQUEST_FILE).exists()
